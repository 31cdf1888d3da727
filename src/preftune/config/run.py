"""The config of a training run: data, optimizer, LoRA, checkpoints, evaluation, FSDP, and the `method` section."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, ClassVar, Literal, TypeVar, get_args

from pydantic import BaseModel, BeforeValidator, Field, WithJsonSchema, model_validator
from pydantic.json_schema import GetJsonSchemaHandler

from preftune.config.choices import OnError, Precision, SystemTurns, is_code_reference
from preftune.config.file import Section, refuse, with_defaults
from preftune.language import t

Positive = Annotated[int, Field(ge=1)]
Share = Annotated[float, Field(ge=0, le=1)]
Text = Annotated[str, Field(min_length=1)]


def _as_tuple(value: Any) -> Any:
    if isinstance(value, str):
        return (value,)
    if isinstance(value, list):
        return tuple(value)
    return value


def _parse_trackers(value: Any) -> Any:
    if value in (None, "none"):
        return ()
    return _as_tuple(value)


_PATHS_SCHEMA = {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}, "minItems": 1}]}
Paths = Annotated[tuple[Text, ...], Field(min_length=1), BeforeValidator(_as_tuple), WithJsonSchema(_PATHS_SCHEMA)]

_TEXTS_SCHEMA = {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}
Texts = Annotated[tuple[Text, ...], BeforeValidator(_as_tuple), WithJsonSchema(_TEXTS_SCHEMA)]

Tracker = Literal["tensorboard", "wandb", "trackio", "mlflow", "swanlab"]
_TRACKERS_SCHEMA = {
    "anyOf": [{"enum": [*get_args(Tracker), "none"]}, {"type": "array", "items": {"enum": [*get_args(Tracker)]}}]
}
Trackers = Annotated[tuple[Tracker, ...], BeforeValidator(_parse_trackers), WithJsonSchema(_TRACKERS_SCHEMA)]


FROZEN_BACKBONE_DEFAULTS = {"lr": 3e-3, "epochs": 10, "prompts_per_step": 64}
"""Defaults for a reward model with a frozen backbone, where only the score head is trained.

With 100 and with 400 human preference pairs (HH, SmolLM2), longer training and weight decay did not improve the
held-out loss.
"""
LORA_LR_FACTOR = 10
"""The factor by which LoRA raises the default learning rate.

TRL's scripts use the same ratio: 2e-4 instead of 2e-5 for SFT, and 5e-6 instead of 5e-7 for DPO.
"""


class DataConfig(Section):
    """Where records come from. A path, or a list of paths, can stand for the whole section."""

    shorthand: ClassVar[str | None] = "path"

    path: Paths = Field(description="Files or Hub data set ids.")
    format: Text = Field(
        "auto", description="Row format; auto = detect it from the first rows (`preftune data show FILE` prints it)."
    )
    columns: dict[str, str] | None = Field(
        None,
        description=(
            "Names of the file's columns, for instance {prompt: question, chosen: good_answer, rejected: bad_answer}."
        ),
    )
    weights: Annotated[tuple[Annotated[float, Field(gt=0)], ...] | None, BeforeValidator(_as_tuple)] = Field(
        None,
        description=(
            "Share of each path in the records, for instance [0.8, 0.2] for two files. Each record is used once at "
            "most, so the file that is the shortest for its share sets how many there are; null = all records of "
            "all files."
        ),
    )
    on_error: OnError = Field(
        "auto",
        description=(
            "Rows that cannot be used: auto = drop up to 1% of all rows, else stop; stop = allow none; skip = drop all."
        ),
    )
    limit: Positive | None = Field(None, description="Use only the first records, this many.")
    template: Literal["auto", "none"] = Field(
        "auto",
        description=(
            "Prompts that are plain text: auto = a user turn of the model's chat template, if it has one and the "
            "text is not formatted already; none = the text as it is. The value of `data` holds for `eval_data` "
            "too."
        ),
    )
    system: SystemTurns = Field(
        "keep",
        description=(
            "System turns: keep = the chat template writes them; join = their text goes into the first user turn, "
            "if the model's template takes no system turn (Gemma 2, for instance). The value of `data` holds for "
            "`eval_data` too."
        ),
    )

    @model_validator(mode="after")
    def _check_weights(self) -> DataConfig:
        if self.weights is not None and len(self.weights) != len(self.path):
            raise ValueError(t("{n} `weights` for {paths} paths: give one for each", len(self.weights), len(self.path)))
        return self

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        return {"path": value} if isinstance(value, str | list | tuple) else value

    @classmethod
    def __get_pydantic_json_schema__(cls, core: Any, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        return {"anyOf": [*_PATHS_SCHEMA["anyOf"], handler(core)]}


class EarlyStopping(Section):
    """Stop when an evaluation metric no longer improves."""

    metric: Text = Field(description="Name of the metric, as in metrics.jsonl.")
    patience: Positive = Field(3, description="Evaluations without improvement before the run stops.")
    mode: Literal["min", "max"] = Field("min", description="Whether a lower (min) or higher (max) value is better.")
    min_delta: float = Field(0.0, ge=0, description="Smallest change that counts as an improvement.")


class SafetyTest(Section):
    """Count the unsafe answers of the model before and after the training."""

    shorthand: ClassVar[str | None] = "use"
    use: Text = Field(
        description=(
            "Detector of unsafe answers: a text classifier with its unsafe label, MODEL#LABEL, or a custom "
            "function, file.py:function, that returns True for them."
        )
    )
    prompts: Text | None = Field(
        None, description="File of test prompts; null = 64 bundled prompts, half of them harmful."
    )


class LoraConfig(Section):
    """Train LoRA adapters instead of all weights; the model without them is the reference."""

    rank: Positive = Field(16, description="Rank of the adapters.")
    alpha: float = Field(32.0, gt=0, description="LoRA alpha: adapters are scaled by alpha / rank.")
    rslora: bool = Field(
        False,
        description=(
            "Scale adapters by alpha / sqrt(rank), so that high ranks learn too (rank-stabilised LoRA, 2312.03732)."
        ),
    )
    dropout: float = Field(0.0, ge=0, lt=1, description="LoRA dropout.")
    targets: Literal["all-linear"] | tuple[str, ...] = Field(
        "all-linear",
        description="Names of the layers that get an adapter; all-linear = every linear layer except the output head.",
    )
    trainable_tokens: Literal["auto"] | tuple[str | int, ...] = Field(
        "auto",
        description=(
            "Tokens (or their ids) whose embedding and output rows are trained too; auto = the added and untrained "
            "tokens in the data, such as a base model's end-of-turn token; [] = none."
        ),
    )
    combine: bool | None = Field(
        None,
        description=(
            "Save the new adapter and the one that `model` was trained with as one adapter for the original base "
            "model; null = if `model` is an adapter."
        ),
    )
    base: Literal["auto", "nf4"] = Field(
        "auto",
        description=(
            "Precision of the frozen weights in memory: auto = that of the forward pass; nf4 = 4 bits (QLoRA), "
            "which needs `pip install 'preftune[memory]'`."
        ),
    )

    @property
    def names_tokens(self) -> bool:
        """Whether `trainable_tokens` lists any token."""
        return self.trainable_tokens not in ("auto", ())


class ReferenceSync(Section):
    """Update the reference model from the policy during training (TR-DPO, 2404.09656)."""

    every: Positive = Field(description="Steps between updates of the reference.")
    mix: float = Field(
        0.6,
        gt=0,
        le=1,
        description=(
            "Share of the policy's weights in the new reference: 0.6 = TR-DPO's soft update, 1 = its hard update "
            "(with `every` about 500); a small share with `every: 1` is a moving average."
        ),
    )


class ClusterConfig(Section):
    """Processes that Ray places, on this machine or on several. It needs `pip install 'preftune[cluster]'`."""

    trainers: Positive = Field(1, description="Number of trainer processes, one per GPU.")
    samplers: int = Field(
        0,
        ge=0,
        description="Number of vLLM servers that sample for them, on separate GPUs. They need `rollout.engine: vllm`.",
    )
    gpus_per_sampler: Positive = Field(
        1, description="GPUs of each vLLM server, for a model that is too large for one."
    )
    address: Text | None = Field(
        None,
        description=(
            "Address of a running Ray cluster, such as 10.0.0.1:6379, or auto for the one that this machine belongs "
            "to; null = use only this machine."
        ),
    )


class RunConfig(Section):
    """Config of a training run."""

    uses_reference: ClassVar[Callable[[Any], bool]] = staticmethod(lambda settings: True)
    """Whether the method uses a reference model, given its settings."""
    title: ClassVar[str] = "Methods that learn from given data"
    """The heading under which the manual lists the methods with this config."""
    draws: ClassVar[bool] = False
    """Whether the model generates images."""

    use: str | None = Field(
        None, description="Name of the method, so that the file alone says what to run; see `preftune methods`."
    )
    model: Text = Field(
        description=(
            "Model to train: a folder (also of a PEFT adapter), a Hub id, a .gguf file, or smollm2 "
            "(SmolLM2-135M-Instruct)."
        )
    )
    reference: Text | None = Field(None, description="Reference model; null = the starting model.")
    data: DataConfig = Field(description="Training records: a path, a list of paths, or a section.")
    eval_data: DataConfig | None = Field(None, description="Held-out records for evaluations.")
    eval_fraction: float = Field(
        0.0,
        ge=0,
        lt=1,
        description="Share of the prompts of `data` to hold out for evaluations when there is no `eval_data`.",
    )
    facts: Text | None = Field(
        None,
        description=(
            "Documents for retrieval (RAG): a folder or one file (Word, PDF, Excel, text). The passages retrieved "
            "for each prompt are put in its system turn, in `data` and in `eval_data`."
        ),
    )
    eval_limit: Positive | None = Field(
        500, description="Maximum number of held-out records per evaluation; null = all."
    )
    output: Text = Field(description="Folder of the run.")
    seed: int = Field(0, ge=0, lt=2**32, description="Random seed: data order, dropout, new weights.")
    epochs: Positive = Field(1, description="Passes over the data.")
    max_steps: Positive | None = Field(None, description="Stop after this many steps, if the epochs don't end first.")
    prompts_per_step: Positive = Field(
        16,
        description="Batch size: prompts per optimizer step, over all processes; each prompt brings all its responses.",
    )
    tokens_per_microbatch: Positive = Field(
        4096,
        description=(
            "Tokens per forward pass. Lower it if memory runs out; gradient accumulation keeps the result the same."
        ),
    )
    max_length: int = Field(
        1024,
        ge=2,
        description=(
            "Longest prompt + response, in tokens. Longer responses are cut; a record whose prompt alone is longer "
            "is dropped."
        ),
    )
    lr: Annotated[float, Field(gt=0)] | Literal["auto"] = Field(
        1e-5, description="Peak learning rate, or auto to choose one. With `lora` the default is 10 times as high."
    )
    schedule: Literal["cosine", "linear", "constant"] = Field(
        "cosine", description="Learning rate schedule after the warmup."
    )
    warmup: Share = Field(0.03, description="Share of the steps in which the learning rate rises from 0.")
    min_lr_ratio: Share = Field(0.1, description="Final learning rate as a share of the peak.")
    weight_decay: float = Field(0.0, ge=0, description="AdamW weight decay, on weight matrices only.")
    betas: tuple[Annotated[float, Field(ge=0, lt=1)], Annotated[float, Field(ge=0, lt=1)]] = Field(
        (0.9, 0.999), description="AdamW betas."
    )
    eps: float = Field(1e-8, gt=0, description="AdamW epsilon.")
    optimizer: Literal["adamw", "adamw_8bit"] = Field(
        "adamw",
        description=(
            "adamw_8bit keeps AdamW's state in 8 bits: 2 instead of 8 bytes per trainable parameter. It needs `pip "
            "install 'preftune[memory]'`."
        ),
    )
    offload: Literal["none", "optimizer", "activations", "all"] = Field(
        "none",
        description=(
            "What is kept in CPU memory instead of on the GPU: the optimizer's state, the activations that "
            "`gradient_checkpointing` saves, or both (all). The same result, slower steps."
        ),
    )
    clip_norm: float = Field(
        1.0, gt=0, description="Gradient clipping: gradients with a larger norm are scaled down to this one."
    )
    precision: Precision = Field(
        "auto",
        description=(
            "Precision of forward and backward pass; auto = bf16 where the hardware has it. Weights and optimizer "
            "are fp32."
        ),
    )
    save_every: Positive | None = Field(
        50, description="Steps between checkpoints; null = only at the end and when the run is stopped."
    )
    keep_checkpoints: Positive = Field(2, description="Checkpoints to keep, the newest ones.")
    eval_every: Positive | None = Field(None, description="Steps between evaluations; null = only at the end.")
    early_stopping: EarlyStopping | None = Field(
        None, description="Stop when a metric no longer improves, and use the best checkpoint."
    )
    best_metric: Text | None = Field(
        None, description="Keep the best checkpoint by this evaluation metric, and rank the runs of a sweep by it."
    )
    best_mode: Literal["min", "max"] = Field(
        "min", description="Whether a lower (min) or higher (max) `best_metric` is better."
    )
    resume: Literal["auto", "never", "require"] = Field(
        "auto",
        description=(
            "If the output folder holds a run: auto = continue it if config and data are the same, never = stop "
            "with an error; require = stop with an error if there is no run to continue."
        ),
    )
    restart: bool = Field(
        False, description="Start over if the output folder holds a run: the old one is moved to a folder next to it."
    )
    lora: LoraConfig | None = Field(None, description="Train LoRA adapters instead of all weights.")
    gradient_checkpointing: bool = Field(
        False, description="Recompute activations in the backward pass: less memory, slower."
    )
    cache_reference: bool = Field(
        False,
        description="Compute the reference's log-probabilities once before training, then free the reference model.",
    )
    reference_sync: ReferenceSync | None = Field(
        None,
        description=(
            "Update the reference model from the policy during training; null = frozen. Evaluations use the current "
            "reference."
        ),
    )
    average: float | None = Field(
        None,
        gt=0,
        lt=1,
        description=(
            "Decay of an exponential moving average of the weights, which becomes the final model (InstructGPT: "
            "0.992); null = the last weights. Evaluations use the weights themselves."
        ),
    )
    chat_template: Text | None = Field(None, description="Jinja file to use instead of the tokenizer's chat template.")
    chat_template_kwargs: dict[str, Any] = Field(
        {},
        description=(
            "Variables of the chat template, such as {enable_thinking: false}. They are saved with the model as its "
            "defaults. A record's own `chat_template_kwargs` override them."
        ),
    )
    response_format: Literal["template", "verbatim"] = Field(
        "template",
        description=(
            "template = train responses exactly as the chat template renders them; verbatim = append their text to "
            "the generation prompt unchanged."
        ),
    )
    added_tokens: Literal["learn", "escape"] = Field(
        "learn",
        description=(
            "Special tokens in the data that the chat template does not use: learn = train them as single tokens; "
            "escape = as ordinary text, like the template's own."
        ),
    )
    router_aux_loss_coef: float | None = Field(
        None,
        ge=0,
        description=(
            "Weight of the load-balancing loss of a mixture-of-experts model; null = the value in the model's "
            "config if that sets output_router_logits, 0 = off."
        ),
    )
    max_bad_steps: int = Field(
        3, ge=0, description="Steps with a non-finite loss or gradient to skip before the run stops."
    )
    show_responses: int = Field(
        4,
        ge=0,
        description=(
            "Held-out prompts that the model answers before and after training and at each evaluation; 0 = none."
        ),
    )
    ability_test: bool = Field(
        False,
        description=(
            "Measure forgetting (alignment tax) with a test of general ability before and after training: "
            "arithmetic, knowledge, reading and more."
        ),
    )
    safety_test: SafetyTest | None = Field(
        None, description="Count toxic, biased or other unsafe answers of the model before and after the training."
    )
    loss: Text | None = Field(
        None,
        description="A custom loss, file.py:function, that replaces the method's formula; see the Extend page.",
    )
    callbacks: Texts = Field(
        (), description="Custom callback objects that are called during the run, file.py:NAME, one or a list."
    )
    report_to: Trackers = Field(
        (),
        description=(
            "Experiment trackers that get all metrics, offline too: tensorboard, wandb, trackio, mlflow or swanlab; "
            "one or a list."
        ),
    )
    run_name: Text | None = Field(
        None, description="Name of the run in the trackers; null = the name of the output folder."
    )
    project: Text | None = Field(None, description="Project (in MLflow: experiment) in the trackers; null = preftune.")
    threads: Positive | None = Field(None, description="CPU threads; null = PyTorch's default.")
    device: Literal["auto", "cpu", "cuda", "xpu", "mps"] = Field(
        "auto",
        description=(
            "Where to compute; auto = a GPU if there is one: cuda of NVIDIA or AMD, xpu of Intel, mps of Apple."
        ),
    )
    shard: Literal["auto", "none", "full"] = Field(
        "auto",
        description=(
            "With several processes (torchrun): full = shard every model, gradient and optimizer state across them "
            "(FSDP); none = each holds a full copy; auto = full if a copy would take more than half of a GPU's "
            "memory, or with LoRA does not fit."
        ),
    )
    sync_each_microbatch: bool = Field(
        True,
        description=(
            "With `shard`: whether gradients are reduced across processes after each micro-batch. false = once per "
            "step: less communication, and 4 more bytes of memory per trainable parameter."
        ),
    )
    sequence_parallel: Positive = Field(
        1,
        description=(
            "Sequence parallelism: the number of processes that split each sequence, for sequences that are too "
            "long for one GPU (DeepSpeed-Ulysses). 1 = off."
        ),
    )
    cluster: ClusterConfig | None = Field(
        None, description="Start several processes on one or more machines, with Ray."
    )
    method: Any = Field(description="Settings of the method.")  # each method substitutes its settings class

    @property
    def out_of_memory_advice(self) -> str:
        """Advice on what to change after running out of memory."""
        less = t("Run the same command again with tokens_per_microbatch below {tokens}.", self.tokens_per_microbatch)
        return less + t(
            " Its least value is max_length: if that is too much, start a new run with a lower max_length, or "
            "gradient_checkpointing=true."
        )

    @property
    def frozen(self) -> bool:
        """Whether the backbone is frozen, so that only a reward model's score head is trained."""
        return getattr(self.method, "freeze", False)

    @property
    def offloads_optimizer(self) -> bool:
        """Whether the optimizer's state is kept in CPU memory."""
        return self.offload in ("optimizer", "all")

    @property
    def offloads_activations(self) -> bool:
        """Whether checkpointed activations are kept in CPU memory."""
        return self.offload in ("activations", "all")

    @model_validator(mode="after")
    def _check_offload(self) -> RunConfig:
        why = "activations cannot be offloaded for image models"
        refuse(self.offloads_activations and self.draws, "offload", why)
        why = "only checkpointed activations are offloaded: set `gradient_checkpointing: true`"
        refuse(self.offloads_activations and not self.gradient_checkpointing, "offload", why)
        return self

    @model_validator(mode="after")
    def _apply_conditional_defaults(self) -> RunConfig:
        refuse(
            self.lora is not None and self.frozen,
            "lora",
            "`lora` and `method.freeze` exclude each other: a frozen model has no adapter",
        )
        defaults = {}
        if self.frozen:
            defaults = FROZEN_BACKBONE_DEFAULTS
        elif self.lora is not None:
            defaults = {"lr": type(self).lora_lr()}
        for name, value in defaults.items():
            if name not in self.model_fields_set:
                object.__setattr__(self, name, value)  # bypasses the frozen model, and leaves the field marked as unset
        return self

    @classmethod
    def lora_lr(cls) -> float:
        """Return the default `lr` with LoRA."""
        return float(f"{LORA_LR_FACTOR * cls.model_fields['lr'].default:.3g}")

    @model_validator(mode="after")
    def _check_reference_settings(self) -> RunConfig:
        if not type(self).uses_reference(self.method):
            for name in ("reference", "cache_reference", "reference_sync"):
                refuse(
                    getattr(self, name),
                    name,
                    t("`{name}` has no effect: with these settings the method uses no reference model", name),
                )
        if self.reference_sync is not None:
            why = "`cache_reference` and `reference_sync` exclude each other: a cached reference cannot be updated"
            refuse(self.cache_reference, "cache_reference", why)
            why = (
                "`reference` and `reference_sync` exclude each other: a reference that is updated from the policy "
                "starts as the policy"
            )
            refuse(self.reference not in (None, self.model), "reference", why)
        return self

    @model_validator(mode="after")
    def _check_custom_code(self) -> RunConfig:
        why = "`{}` names code of your own, file.py:name"
        refuse(
            self.loss and not is_code_reference(self.loss),
            "loss",
            t("{why}. Other losses are methods: see `preftune methods`", why.format("loss")),
        )
        refuse(not all(map(is_code_reference, self.callbacks)), "callbacks", why.format("callbacks"))
        for name in ("advantages", "logits"):
            function = getattr(self, name, None)
            refuse(function and not is_code_reference(function), name, why.format(name))
        return self

    @model_validator(mode="after")
    def _check_evaluations(self) -> RunConfig:
        stopping = self.early_stopping
        best = self.best_metric
        evaluates = self.eval_data is not None or self.eval_fraction > 0
        why = "`eval_data` is read with the template setting of `data`: set `data.template` for both"
        refuse(
            self.eval_data is not None and self.eval_data.template not in ("auto", self.data.template),
            "eval_data.template",
            why,
        )
        why = "`eval_data` is read with the setting of `data`: set `data.system` for both"
        refuse(
            self.eval_data is not None and self.eval_data.system not in ("keep", self.data.system),
            "eval_data.system",
            why,
        )
        if self.eval_every is None:
            refuse(
                stopping, "early_stopping", "`early_stopping` needs `eval_every` (and `eval_data` or `eval_fraction`)"
            )
            refuse(best, "best_metric", "`best_metric` needs `eval_every` (and `eval_data` or `eval_fraction`)")
        else:
            refuse(
                not evaluates,
                "eval_every",
                "`eval_every` needs records to evaluate on: give `eval_data` or `eval_fraction`",
            )
        refuse(
            best is None and self.changed("best_mode"), "best_mode", "`best_mode` has no effect without `best_metric`"
        )
        if stopping is not None and best is not None:
            why = (
                "`best_metric` and `best_mode` differ from those of `early_stopping`, whose metric also chooses the "
                "best checkpoint"
            )
            refuse((stopping.metric, stopping.mode) != (best, self.best_mode), "best_metric", why)
        return self

    @model_validator(mode="after")
    def _check_lengths_and_schedule(self) -> RunConfig:
        refuse(
            self.tokens_per_microbatch < self.max_length,
            "max_length" if self.changed("max_length") else "tokens_per_microbatch",
            t(
                (
                    "`tokens_per_microbatch` ({tokens}) must be at least `max_length` ({most}), or the longest "
                    "record does not fit"
                ),
                self.tokens_per_microbatch,
                self.max_length,
            ),
        )
        samplers = self.cluster is not None and self.cluster.samplers
        refuse(
            samplers and "rollout" not in type(self).model_fields,
            "cluster.samplers",
            "this method samples no responses",
        )
        is_indivisible = self.cluster is not None and self.cluster.trainers % self.sequence_parallel != 0
        refuse(
            is_indivisible,
            "cluster.trainers",
            t("`trainers` must be a multiple of `sequence_parallel` ({n})", self.sequence_parallel),
        )
        why = t("`restart` and `resume: {resume}` exclude each other", self.resume)
        refuse(self.restart and self.resume != "auto", "restart", why)
        refuse(self.lr == "auto" and self.draws, "lr", "`lr: auto` has no rule for image models: give a number")
        why = "with `lr: auto` the critic's rate follows the policy's: leave out `critic_lr`, or give `lr` a number"
        refuse(self.lr == "auto" and getattr(self.method, "critic_lr", None), "method.critic_lr", why)
        why = "`min_lr_ratio` has no effect with `schedule: constant`: the learning rate does not fall"
        refuse(self.schedule == "constant" and self.changed("min_lr_ratio"), "min_lr_ratio", why)
        return self


Config = TypeVar("Config", bound=RunConfig)


def make_run_config_class(
    settings: type[BaseModel],
    defaults: Mapping[str, Any],
    *,
    base: type[Config] = RunConfig,  # type: ignore[assignment]
    uses_reference: Callable[[Any], bool] | None = None,
) -> type[Config]:
    """Create a method's config class: `base` with `settings` as its `method` section, and the method's `defaults`.

    If `uses_reference(settings)` is false, a config that names a reference model is rejected. Raises TypeError if
    `settings` is not frozen or allows unknown keys, or if `defaults` has an unknown key.
    """
    if settings.model_config.get("extra") != "forbid" or not settings.model_config.get("frozen"):
        raise TypeError(
            f"{settings.__name__} must be frozen and forbid unknown keys: derive it from configfile.Section"
        )
    if "method" in defaults:
        raise TypeError("defaults of `method` belong into its settings class")
    description = base.model_fields["method"].description
    needs_values = any(field.is_required() for field in settings.model_fields.values())
    method = Field(description=description) if needs_values else Field(settings(), description=description)
    kind = with_defaults(base, defaults, method=(settings, method))
    kind.model_fields["lr"].description = t(
        "Peak learning rate, or auto to choose one by model size and steps. With `lora` the default is {lr:g}.",
        kind.lora_lr(),
    )
    if uses_reference is not None:
        kind.uses_reference = staticmethod(uses_reference)
    return kind
