"""On-policy distillation (GKD, self-distillation): the student samples, and learns a teacher's token distributions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Literal

from pydantic import Field, model_validator

from preftune import losses
from preftune.config.file import Section, refuse
from preftune.config.judge import JudgeConfig
from preftune.config.online import OnlineConfig
from preftune.config.rollout import VllmConfig
from preftune.config.run import DataConfig, Positive, Share, Text, Texts
from preftune.language import t
from preftune.methods import advantages
from preftune.methods.advantages import RolloutTensors
from preftune.methods.method import Method
from preftune.methods.online import GroupSettings
from preftune.methods.policy_gradient import PolicyGradient, clip
from preftune.methods.record_loss import Outputs, always, never

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch


SEES_BETTER_ANSWER = "better_answer"
"""Value of `sees`: the highest-scoring response to the prompt in the same rollout."""
SEES_SYSTEM = "system"
"""Value of `sees`: the records' system turns."""
NO_JUDGE = "none"


class TeacherConfig(Section):
    """The teacher model and the privileged information that it sees."""

    shorthand: ClassVar[str | None] = "model"

    model: Text | None = Field(
        None,
        description=(
            "A folder, a Hub id, or the address of a running vLLM server, such as http://127.0.0.1:8000. null = the "
            "model itself as it was at the start (or `reference`); with `reference_sync: {every: 1, mix: 0.01}` its "
            "running average."
        ),
    )
    models: dict[str, Text] = Field(
        {}, description="Several teachers by name; `column` selects the teacher of each record."
    )
    column: Text = Field("teacher", description="With `models`: the column with the name of the record's teacher.")
    sees: Texts = Field(
        (),
        description=(
            "Privileged information that only the teacher reads, one name or a list: comment, correction, "
            "reference_answer or another column; better_answer = the best response of the same rollout; system = the "
            "records' system turns."
        ),
    )
    system: Text | None = Field(
        None,
        description=(
            "A guideline that only the teacher reads, as its system turn: a text, or a .txt or .md file. The model "
            "learns it."
        ),
    )
    note: Text | None = Field(
        None,
        description=(
            "Template for what the teacher `sees`, with the names in braces, such as 'A reader said: {comment}'; null "
            "= an English sentence for each."
        ),
    )
    remote: bool = Field(
        False,
        description=(
            "Allow the address of another machine. Prompts and responses then cross the network without encryption."
        ),
    )

    @property
    def addresses(self) -> list[str]:
        """The teachers that are remote servers."""
        return [name for name in (self.model, *self.models.values()) if name is not None and "://" in name]

    @property
    def loaded(self) -> list[str]:
        """The teachers that this machine loads in addition to the student."""
        return [name for name in (self.model, *self.models.values()) if name is not None and "://" not in name]

    def server(self, address: str) -> VllmConfig:
        """Return the vLLM config of a teacher server. Rejects an invalid address, or a remote one without `remote`."""
        return VllmConfig.model_validate({"urls": (address,), "remote": self.remote})

    @property
    def notes(self) -> tuple[str, ...]:
        """The entries of `sees` that go into a note after the question: all but the system turn."""
        return tuple(name for name in self.sees if name != SEES_SYSTEM)

    @model_validator(mode="after")
    def _check(self) -> TeacherConfig:
        refuse(self.model and self.models, "models", "`model` and `models` exclude each other")
        refuse(self.changed("column") and not self.models, "column", "`column` has no effect without `models`")
        refuse(
            self.system and SEES_SYSTEM in self.sees,
            "system",
            "`system` and `sees: system` exclude each other: there is one system turn",
        )
        refuse(
            self.note and not self.notes, "note", "`note` has no effect: the teacher `sees` nothing that it could tell"
        )
        missing = [name for name in self.notes if self.note and f"{{{name}}}" not in self.note]
        refuse(missing, "note", t("`note` must contain {missing}", ", ".join(f"{{{name}}}" for name in missing)))
        for address in self.addresses:
            self.server(address)
        refuse(self.remote and not self.addresses, "remote", "`remote` has no effect: no teacher is an address")
        return self


class DistillationSettings(GroupSettings):
    """Settings of distillation."""

    mix: Share = Field(
        1.0,
        description=(
            "the divergence: 1 = reverse KL (the student keeps to what the teacher finds likely), 0 = forward KL (it "
            "learns all that the teacher might write), between = generalised Jensen-Shannon divergence"
        ),
    )
    compare: Literal["vocabulary", "top", "token"] = Field(
        "vocabulary",
        description=(
            "what is compared at each position: all tokens of the vocabulary; the teacher's `top_k` most likely tokens "
            "and the rest together; or only the sampled token, as a reward (policy gradient)"
        ),
    )
    top_k: Positive = Field(20, description="with `compare: top`: how many tokens")
    reward: float = Field(
        1.0, gt=0, description="with a `judge`: weight of its reward, as in GRPO, relative to the teacher's signal"
    )
    responses: Literal["sampled", "given"] = Field(
        "sampled", description="whose tokens are compared: the student's own, or those of the records' best responses"
    )
    hint_limit: float | None = Field(
        None,
        gt=0,
        description=(
            "leave out tokens that only what the teacher `sees` explains: it changes their log-probability by more "
            "than so many nats. Costs two more passes of the teacher"
        ),
    )
    missing_eos: Literal["keep", "subtract", "replace", "mask"] = Field(
        "keep",
        description=(
            "with a `judge`: its score of a response that was cut at `max_new_tokens`: keep it, subtract "
            "`missing_eos_penalty`, replace it by minus the penalty; mask = leave the response out of the loss"
        ),
    )

    @model_validator(mode="after")
    def _check_comparison(self) -> DistillationSettings:
        refuse(
            self.compare != "top" and self.changed("top_k"),
            "method.top_k",
            t("`top_k` has no effect with `compare: {compare}`", self.compare),
        )
        why = "`mix` has no effect with `compare: token`, which follows the reverse KL"
        refuse(self.compare == "token" and self.changed("mix"), "method.mix", why)
        return self


class DistillationConfig(OnlineConfig):
    """Config of a distillation run."""

    title: ClassVar[str] = "Distillation"
    unused: ClassVar[frozenset[str]] = OnlineConfig.unused | {"advantages", "objectives"}
    data: DataConfig = Field(
        description="Prompts, with the columns that the teacher sees; with `method.responses: given` also responses."
    )
    judge: JudgeConfig = Field(
        JudgeConfig.model_validate({"use": NO_JUDGE}),
        description=(
            "What scores responses in addition to the teacher: a reward model, a rule, an endpoint, or several parts; "
            "none = nothing."
        ),
    )
    teacher: TeacherConfig = Field(
        TeacherConfig.model_validate({}), description="The teacher: a model, and what it may see."
    )

    @property
    def judged(self) -> bool:
        """Whether a judge gives rewards in addition to the teacher."""
        return self.judge.use != NO_JUDGE

    @property
    def teaches_itself(self) -> bool:
        """Whether the teacher is the run's reference model."""
        return self.teacher.model is None and not self.teacher.models

    @property
    def has_reference(self) -> bool:
        """Whether the run needs a reference model."""
        return self.teaches_itself or super().has_reference

    @property
    def every_row(self) -> bool:
        """Also true if the teacher reads any column."""
        return bool(self.teacher.notes or self.teacher.models) or super().every_row

    def reads(self, column: str) -> bool:
        """Return whether the run reads this column, including those for the teacher."""
        return (
            column in self.teacher.notes
            or (bool(self.teacher.models) and column == self.teacher.column)
            or super().every_row
        )

    @property
    def reads_responses(self) -> bool:
        """Whether the run trains on the records' responses instead of sampled ones."""
        return bool(self.method.responses == "given")

    @model_validator(mode="after")
    def _check_teacher(self) -> DistillationConfig:
        teacher = self.teacher
        method = self.method
        rollout = self.rollout
        has_privileged_input = teacher.sees or teacher.system
        why = "`compare: vocabulary` needs one teacher on this machine: set `method.compare: top`"
        refuse(method.compare == "vocabulary" and (teacher.addresses or teacher.models), "method.compare", why)
        why = "a server tells log-probabilities at temperature 1 only: set `rollout.temperature: 1`"
        refuse(teacher.addresses and rollout.temperature != 1, "rollout.temperature", why)
        refuse(
            method.hint_limit is not None and not has_privileged_input,
            "method.hint_limit",
            "`hint_limit` has no effect: the teacher `sees` nothing more",
        )
        for name in ("reward", "scale", "redraw", "reward_clip", "overlong", "normalise"):
            refuse(
                not self.judged and method.changed(name),
                f"method.{name}",
                t("`{name}` has no effect without a `judge`", name),
            )
        refuse(
            SEES_BETTER_ANSWER in teacher.sees and not self.judged,
            "teacher.sees",
            t("`{better}` is what a `judge` finds best: set one", SEES_BETTER_ANSWER),
        )
        given = method.responses == "given"
        refuse(
            given and rollout.n != 1,
            "rollout.n",
            "`method.responses: given` takes the best response of each record: set it to 1",
        )
        refuse(
            given and rollout.temperature != 1,
            "rollout.temperature",
            "`method.responses: given` samples nothing: set it to 1",
        )
        refuse(
            given and (self.tools or self.environment),
            "method.responses",
            "`given` responses are one answer, without `tools`",
        )
        return self


def compute_distillation_advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """Compute GRPO's advantages of the judge's scores, plus log q - log p of sampled tokens with `compare: token`."""
    from_judge = settings.reward * advantages.compute_grpo_advantages(rollout, settings, kl)[0]
    if settings.compare != "token" or rollout.teacher_logprobs is None:
        return from_judge, None
    teacher_mask = rollout.mask if rollout.taught is None else rollout.taught
    return from_judge + teacher_mask * losses.kl.sampled(rollout.old_logprobs, rollout.teacher_logprobs), None


def distillation_token_loss(log_ratio: Tensor, out: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Tensor]:
    """Compute the PPO-clip loss, plus the divergence from the teacher unless only the sampled token is compared."""
    per_token, was_clipped = clip(log_ratio, out, batch, settings)
    if out.divergence is None:
        return per_token, was_clipped
    return per_token + batch.token_values.get("taught", 1.0) * out.divergence, was_clipped


ROWS = (
    Method(
        name="distill",
        title="On-policy distillation",
        paper="2306.13649",
        summary=(
            "the model samples responses and learns a teacher's distribution at each token; the teacher is a larger "
            "model, or the model itself with extra context"
        ),
        when=(
            "Use it to learn from a stronger model with the same vocabulary, to internalise a long system prompt "
            "(context distillation), or to learn from comments and corrections. It needs no judge."
        ),
        needs="a prompt, and what `teacher.sees` names",
        options=DistillationSettings,
        defaults={"lr": 1e-5, "schedule": "constant", "warmup": 0.0, "rollout": {"n": 1}},
        aliases=("distillation", "gkd", "opd", "opsd", "sdft", "sdpo", "minillm"),
        reference=always,
        prepare="preftune.training.online.distillation:DistillationRun",
        config_base=DistillationConfig,
        policy_gradient=PolicyGradient(
            advantages=compute_distillation_advantages, token_loss=distillation_token_loss, kl_in_reward=never
        ),
    ),
)
