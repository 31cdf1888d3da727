"""Config files: what is accepted, and that everything else is one line with its place and the right key."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field, ValidationError
from ruamel.yaml import YAML

from preftune.config import compat
from preftune.config import file as configfile
from preftune.config import schema as configschema
from preftune.config.file import Section
from preftune.config.judge import EndpointConfig
from preftune.config.online import AlarmConfig, OnlineConfig
from preftune.config.run import DataConfig, LoraConfig, RunConfig, make_run_config_class
from preftune.errors import UserError
from preftune.methods import find_method


class Options(Section):
    """Options like those of a preference method."""

    beta: float = Field(0.1, gt=0, description="Strength of the pull to the reference.")
    loss: Literal["sigmoid", "hinge"] = Field("sigmoid", description="Shape of the loss.")
    label_smoothing: float = Field(0.0, ge=0, lt=0.5, description="Share of labels taken to be wrong.")


Run = make_run_config_class(Options, {"lr": 5e-7, "use": "dpo"})
GOOD = "model: m\ndata: a.jsonl\noutput: o\n"


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.chdir(tmp_path)

    def run(
        text: str, *overrides: str, kind: type[BaseModel] = Run, base: dict[str, Any] | None = None, files: bool = False
    ) -> Any:
        Path("c.yaml").write_text(text, encoding="utf-8")
        return configfile.load_config(kind, Path("c.yaml"), overrides, base=base, files=files)

    return run


@pytest.fixture
def refusal(load: Any) -> Any:
    def run(text: str, *overrides: str, **options: Any) -> str:
        with pytest.raises(UserError) as caught:
            load(text, *overrides, **options)
        return str(caught.value)

    return run


def test_file_overrides_and_defaults_in_this_order(load: Any) -> None:
    config = load(GOOD + "lr: 1e-4\nseed: 3\n", "seed=4", base={"seed": 1, "epochs": 7, "lr": 1.0})
    assert (config.seed, config.lr, config.epochs, config.clip_norm) == (4, 1e-4, 7, 1.0)


def test_method_row_changes_defaults_and_options(load: Any) -> None:
    config = load(GOOD)
    assert (config.lr, config.use, config.method) == (5e-7, "dpo", Options())
    assert RunConfig.model_fields["lr"].default != 5e-7
    assert Run.model_fields["lr"].description.endswith("With `lora` the default is 5e-06.")


@pytest.mark.parametrize(
    ("words", "lr", "rank"),
    [
        (["lora=true"], 5e-6, 16),
        (["--lora"], 5e-6, 16),
        (["lora.rank=8", "lora=true"], 5e-6, 8),  # true changes no key of the section
        (["lora=true", "lora.rank=8", "lr=5e-7"], 5e-7, 8),
        (["lora.rank=8", "lora=false"], 5e-7, None),
    ],
)
def test_lora_has_a_learning_rate_of_its_own(load: Any, words: list[str], lr: float, rank: int | None) -> None:
    config = load(GOOD, *words)
    assert config.lr == lr and (config.lora and config.lora.rank) == rank
    assert configfile.load_config(Run, None, base=config.model_dump(mode="json")).lr == lr


@pytest.mark.parametrize(
    ("words", "data"),
    [
        (["data=b.jsonl"], DataConfig(path=("b.jsonl",), limit=3)),
        (["data=[b.jsonl, c.jsonl]"], DataConfig(path=("b.jsonl", "c.jsonl"), limit=3)),
        (["data.path=b.jsonl"], DataConfig(path=("b.jsonl",), limit=3)),
        (["data.limit=null"], DataConfig(path=("a.jsonl",))),
        (["data={on_error: skip}"], DataConfig(path=("a.jsonl",), limit=3, on_error="skip")),
    ],
)
def test_an_override_changes_only_the_key_it_names(load: Any, words: list[str], data: DataConfig) -> None:
    assert load("model: m\ndata:\n  path: a.jsonl\n  limit: 3\noutput: o\n", *words).data == data
    assert load(GOOD, "data.limit=5").data == DataConfig(path=("a.jsonl",), limit=5), "in a section given in short, too"


def test_python_takes_the_short_form_too() -> None:
    assert (
        Run(model="m", data="a", output="o").data
        == Run(model="m", data=["a"], output="o").data
        == DataConfig(path=("a",))
    )


def test_configs_are_frozen(load: Any) -> None:
    with pytest.raises(ValidationError):
        load(GOOD).lr = 1.0


def test_yaml_numbers_and_words(load: Any) -> None:
    config = load(GOOD.replace("output: o", "output: 2026-11-21"), "lr=1e-5", "eps=1e-08", "model=no", "seed=1_000")
    assert (config.lr, config.eps, config.model, config.seed, config.output) == (1e-5, 1e-8, "no", 1000, "2026-11-21")


# --- regression: 34 seeded typos; the right key is proposed -------------------------------------------------------------------

TYPOS = {
    "modle=m": "model", "mdoel=m": "model", "refrence=x": "reference", "dat=x": "data", "eval_dta=x": "eval_data",
    "evaldata=x": "eval_data", "outpt=o": "output", "ouput=o": "output", "sed=1": "seed", "epoch=1": "epochs", "epcohs=1": "epochs",
    "max_step=1": "max_steps", "maxsteps=1": "max_steps", "prompt_per_step=1": "prompts_per_step",
    "promtps_per_step=1": "prompts_per_step", "tokens_per_micro_batch=1": "tokens_per_microbatch",
    "token_per_microbatch=1": "tokens_per_microbatch", "max-lengt=8": "max_length", "max_lenght=8": "max_length", "rl=1": "lr",
    "lrr=1": "lr", "shedule=x": "schedule", "warm_up=0": "warmup", "weigth_decay=0": "weight_decay", "grad_clip_norm=1": "clip_norm",
    "presicion=x": "precision", "save_evry=1": "save_every", "keep_checkpoint=1": "keep_checkpoints",
    "early_stoping.patience=1": "early_stopping.patience", "lora.rnak=1": "lora.rank", "data.limt=1": "data.limit",
    "data.onerror=skip": "data.on_error", "btea=1": "method.beta", "method.bata=1": "method.beta",
}  # fmt: skip


def test_typos_are_answered_with_the_right_key(refusal: Any) -> None:
    assert len(TYPOS) == 34
    lines = {word: refusal(GOOD, word) for word in TYPOS}
    assert all(f"override '{word}': unknown key" in line for word, line in lines.items())
    right = [word for word, key in TYPOS.items() if f"Did you mean `{key}`?" in lines[word]]
    assert len(right) >= 0.9 * len(TYPOS), sorted(set(TYPOS) - set(right))


@pytest.mark.parametrize(
    ("word", "key"),
    [
        ("per_device_train_batch_size=1", "prompts_per_step"),
        ("lr_scheduler_type=polynomial", "schedule"),
        ("val_size=3", "eval_fraction"),
        ("method.rank=1", "lora.rank"),
    ],
)
def test_what_other_tools_and_sections_call_otherwise(refusal: Any, word: str, key: str) -> None:
    assert f"Did you mean `{key}`?" in refusal(GOOD, word)


def test_a_word_like_no_key_gets_no_proposal(refusal: Any) -> None:
    assert "Did you mean" not in refusal(GOOD, "zzzz=1")
    assert refusal(GOOD, "method.zzzz=1").endswith("The keys of `method` are beta, loss, label_smoothing.")


# --- places -------------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "start"),
    [
        (GOOD + "lrate: 1\n", "c.yaml:4:1: unknown key `lrate`"),
        (
            GOOD + "# note\nmethod:\n  beta: 0.1\n  bta: 1\n",
            "c.yaml:7:3: unknown key `method.bta`. Did you mean `method.beta`?",
        ),
        (GOOD + "method: {beta: x}\n", "c.yaml:4:16: `method.beta` must be a number, not the text 'x'"),
        (GOOD + "seed: '3'\n", "c.yaml:4:7: `seed` must be a whole number, not the text '3'"),
        (GOOD + "seed: 1.0\n", "c.yaml:4:7: `seed` must be a whole number, not 1.0"),
        (GOOD + "seed: true\n", "c.yaml:4:7: `seed` must be a whole number, not true"),
        (GOOD + "lr: [1]\n", "c.yaml:4:5: `lr` must be auto or a number, not a list"),
        (GOOD + "gradient_checkpointing: 1\n", "c.yaml:4:25: `gradient_checkpointing` must be true or false, not 1"),
        (GOOD + "max_steps: few\n", "c.yaml:4:12: `max_steps` must be a whole number or null, not the text 'few'"),
        (GOOD + "precision: fp16\n", "c.yaml:4:12: `precision` must be one of auto, fp32, bf16, not the text 'fp16'"),
        (
            GOOD + "schedule: cosin\n",
            "c.yaml:4:11: `schedule` must be one of cosine, linear, constant, not the text 'cosin'. Did you mean cosine?",
        ),
        (GOOD + "lora: yes\n", "c.yaml:4:7: `lora` must be a mapping of `key: value` or null, not the text 'yes'"),
        (GOOD + "lora:\n  targets: 3\n", "c.yaml:5:12: `lora.targets` must be all-linear or a list, not 3"),
        (GOOD + "betas: [0.9, x]\n", "c.yaml:4:14: `betas.1` must be a number, not the text 'x'"),
        (GOOD + "betas: [0.9]\n", "c.yaml:4:8: `betas` has too few values"),
        (GOOD + "eps: .nan\n", "c.yaml:4:6: `eps` must be a finite number, not NaN"),
        (GOOD + "epochs: 0\n", "c.yaml:4:9: `epochs` must be at least 1, not 0"),
        (GOOD + "max_length: 1\n", "c.yaml:4:13: `max_length` must be at least 2, not 1"),
        (GOOD + "warmup: 3\n", "c.yaml:4:9: `warmup` must be at most 1, not 3"),
        ("model: m\ndata: [a, 3]\noutput: o\n", "c.yaml:2:11: `data.path.1` must be text, not 3"),
        ("model: m\ndata: []\noutput: o\n", "c.yaml:2:7: `data.path` has too few values"),
        ("model: ''\ndata: a\noutput: o\n", "c.yaml:1:8: `model` must not be empty"),
        ("model: m\ndata: a\noutput:\n", "c.yaml:3:1: `output` must be text, not nothing (null)"),
        ("model: m\ndata: a\n", "c.yaml: `output` is missing. Give it in the config file, or as output=VALUE."),
        (GOOD + "early_stopping: {patience: 2}\n", "c.yaml:4:1: `early_stopping.metric` is missing"),
        (GOOD + "lr: 1\nlearning_rate: 2\n", "c.yaml:5:1: `lr` is given twice, first at c.yaml:4:1"),
        (GOOD + "data.limit: 2\ndataset_name: b\n", "c.yaml:5:1: `data.path` is given twice, first at c.yaml:2:1"),
        (GOOD + "seed: 1\nseed: 2\n", "c.yaml:5:1: `seed` is given twice, first at c.yaml:4:1"),
        (GOOD + "method: {beta: 1, beta: 2}\n", "c.yaml:4:19: `method.beta` is given twice, first at c.yaml:4:10"),
        ("- a\n- b\n", "c.yaml:1:1: a config is a mapping of `key: value` lines, not a list"),
        ("just text\n", "c.yaml:1:1: a config is a mapping of `key: value` lines, not the text 'just text'"),
        ("a: [1\nb: 2\n", "c.yaml:2:2: not valid YAML"),
        ("model: m\n\tdata: a\n", "c.yaml:2:1: not valid YAML"),
        ("model: m: n\n", "c.yaml:1:9: not valid YAML"),
        (
            GOOD + "---\na: 1\n",
            "c.yaml:4:1: not valid YAML: but found another document. A config is one document: remove the `---`.",
        ),
        (GOOD + "x: &a [*a]\n", "c.yaml:4:4: an alias refers to the part that holds it"),
        (
            GOOD + "lr: !!python/name:os.system x\n",
            "c.yaml:4:5: the tag tag:yaml.org,2002:python/name:os.system is not allowed",
        ),
        (GOOD + "? [a, b]\n: 1\n", "c.yaml:4:3: a key must be a word"),
        (GOOD + "lr: " + "[" * 1200 + "\n", "c.yaml"),
        ("a: \0\n", "c.yaml: not valid YAML"),
    ],
)
def test_the_place_and_the_reason(refusal: Any, text: str, start: str) -> None:
    assert refusal(text).startswith(start)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["lr"], "override 'lr': not a setting. Write key=value, for instance lr=1e-5 or data.limit=100."),
        (["=1"], "override '=1': not a setting."),
        (["lr=1", "lr=2"], "override 'lr=2': `lr` is given twice, first as 'lr=1'"),
        (["lr=x"], "override 'lr=x': `lr` must be auto or a number, not the text 'x'"),
        (["lr=@"], "override 'lr=@': not valid YAML"),
        (["lr.x=1"], "override 'lr.x=1': `lr` must be auto or a number, not a mapping"),
        (["data=3"], "override 'data=3': `data` must be text or a list or a mapping of `key: value`, not 3"),
        (["model="], "override 'model=': `model` must be text, not nothing (null)"),
        (["method.beta=-1"], "override 'method.beta=-1': `method.beta` must be above 0, not -1"),
        (["lr=-1"], "override 'lr=-1': `lr` must be above 0, not -1"),  # for a default that the row changed
        (["data=[3]"], "override 'data=[3]': `data.path.0` must be text, not 3"),
        (["betas=[y, 0.9]"], "override 'betas=[y, 0.9]': `betas.0`"),
        (["betas=[0.9]"], "override 'betas=[0.9]': `betas` has too few values"),
    ],
)
def test_overrides_name_themselves(refusal: Any, words: list[str], line: str) -> None:
    """Also where the file has a bad value of the same key."""
    assert refusal(GOOD, *words).startswith(line)
    if "betas" in words[0]:
        assert refusal(GOOD + "betas: [0.9, x]\n", *words).startswith(line)


def test_a_misspelt_required_key_is_one_problem_not_two(refusal: Any) -> None:
    assert refusal(GOOD.replace("model", "modle")) == "c.yaml:1:1: unknown key `modle`. Did you mean `model`?"


def test_all_mistakes_are_listed_in_reading_order(refusal: Any) -> None:
    lines = refusal(GOOD.replace("a.jsonl", "gone.jsonl") + "seed: x\nlr: -1\nbta: 1\n", "epochs=z", files=True)
    assert lines.splitlines() == [
        "c.yaml:4:7: `seed` must be a whole number, not the text 'x'",
        "c.yaml:5:5: `lr` must be above 0, not -1",
        "c.yaml:6:1: unknown key `bta`. Did you mean `method.beta`?",
        "override 'epochs=z': `epochs` must be a whole number, not the text 'z'",
        "c.yaml:1:8: no such model: m. Give a folder, a .gguf file, a Hub id such as owner/name, or `smollm2`.",
        "c.yaml:2:7: no such file: gone.jsonl",
    ]


def test_missing_files_are_named_where_they_stand(load: Any, refusal: Any) -> None:
    Path("pairs.jsonl").touch()
    assert load(GOOD, "data=pairs.jsonl", "model=owner/name", files=True).model == "owner/name"
    lines = refusal(GOOD, "data=[pairs.jsonl, pair.jsonl]", "chat_template=x.jinja", "model=./base", files=True)
    assert lines.splitlines() == [
        "override 'model=./base': no such file: base",
        "override 'chat_template=x.jinja': no such file: x.jinja",
        "override 'data=[pairs.jsonl, pair.jsonl]': no such file: pair.jsonl. Did you mean pairs.jsonl?",
    ]


def test_a_name_that_no_hub_knows_is_refused_at_once(load: Any, refusal: Any) -> None:
    Path("runs/sft").mkdir(parents=True)
    assert load(GOOD, "data=sample:hh_pairs", "model=smollm2", files=True).model == "smollm2"
    assert load(GOOD, "data=owner/name:train", "model=runs/sft", files=True).model == "runs/sft"
    lines = refusal(GOOD, "data=pairs", "model=runs/stf", "reference=llama", files=True)
    assert lines.splitlines() == [
        "override 'model=runs/stf': no such model: runs/stf. Did you mean runs/sft?",
        "override 'reference=llama': no such model: llama. Give a folder, a .gguf file, a Hub id such as owner/name, or `smollm2`.",
        "override 'data=pairs': no such file: pairs",
    ]


def test_flags_set_keys_with_dashes_without_section_and_by_the_names_of_other_tools(load: Any, refusal: Any) -> None:
    flags = [
        "--learning-rate=1e-4",
        "--beta=0.3",
        "--gradient-checkpointing",
        "--max-length=64",
        "--data.limit=3",
        "--lora_r=4",
    ]
    config = load(GOOD, *flags)
    assert (config.lr, config.method.beta, config.gradient_checkpointing, config.max_length) == (1e-4, 0.3, True, 64)
    assert config.data.limit == 3 and config.lora.rank == 4
    assert refusal(GOOD, "--warmup_steps=10") == (
        "override '--warmup_steps=10': unknown key `warmup_steps`. Did you mean `warmup`? It is a share of all steps."
    )
    assert (
        refusal(GOOD, "lr=1", "--learning_rate=2")
        == "override '--learning_rate=2': `lr` is given twice, first as 'lr=1'"
    )


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    good = tmp_path / "recipe.yaml"
    good.write_text(GOOD)
    (tmp_path / "latin.yaml").write_bytes(b"model: caf\xe9\n")
    expected = {
        "recpie.yaml": f"there is no such file. Did you mean {good}?",
        "latin.yaml": "not UTF-8 text: byte 10 is 0xe9. Save the file as UTF-8.",
        ".": "cannot be read: Is a directory",
    }
    for name, reason in expected.items():
        with pytest.raises(UserError) as caught:
            configfile.load_config(Run, tmp_path / name, [])
        assert str(caught.value) == f"{tmp_path / name}: {reason}"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_a_file_as_windows_saves_it(tmp_path: Path, encoding: str) -> None:
    """PowerShell writes `preftune config dpo > dpo.yaml` in UTF-16, with a mark at the start."""
    mark = "\ufeff" if encoding == "utf-16-be" else ""
    (tmp_path / "c.yaml").write_bytes(f"{mark}{GOOD}run_name: 试验\n".replace("\n", "\r\n").encode(encoding))
    assert configfile.load_config(Run, tmp_path / "c.yaml").run_name == "试验"


def test_no_file_and_nothing_given() -> None:
    with pytest.raises(
        UserError, match=r"^`model` is missing. Give it in the config file, or .*\n`data` is missing.*\n`output`"
    ):
        configfile.load_config(Run, None, [])


# --- an option that another one makes useless is an error -------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (
            ["eval_data={path: b, template: none}"],
            "`eval_data` is read with the template setting of `data`: set `data.template`",
        ),
        (["data=[a, b]", "data.weights=[1]"], "`data`: 1 `weights` for 2 paths: give one for each"),
        (["eval_every=5"], "override 'eval_every=5': `eval_every` needs records to evaluate on"),
        (["eval_fraction=0.1", "early_stopping.metric=loss"], "`early_stopping` needs `eval_every`"),
        (["eval_fraction=0.1", "best_metric=loss"], "override 'best_metric=loss': `best_metric` needs `eval_every`"),
        (["best_mode=max"], "override 'best_mode=max': `best_mode` has no effect without `best_metric`"),
        (
            ["schedule=constant", "min_lr_ratio=0.5"],
            "override 'min_lr_ratio=0.5': `min_lr_ratio` has no effect with `schedule: constant`",
        ),
        (
            ["max_length=8192"],
            "override 'max_length=8192': `tokens_per_microbatch` (4096) must be at least `max_length` (8192)",
        ),
        (
            ["tokens_per_microbatch=512"],
            "override 'tokens_per_microbatch=512': `tokens_per_microbatch` (512) must be at least",
        ),
        (
            ["eval_fraction=0.1", "eval_every=2", "best_metric=acc", "best_mode=max", "early_stopping.metric=acc"],
            "override 'best_metric=acc': `best_metric` and `best_mode` differ from those of `early_stopping`",
        ),
    ],
)
def test_contradictions(refusal: Any, words: list[str], reason: str) -> None:
    assert reason in refusal(GOOD, *words)


def test_a_reference_for_a_method_without_one(load: Any, refusal: Any) -> None:
    alone = make_run_config_class(Options, {}, uses_reference=lambda options: False)
    for word in ("reference=base", "cache_reference=true"):
        assert refusal(GOOD, word, kind=alone).startswith(
            f"override '{word}': `{word.partition('=')[0]}` has no effect"
        )
        load(GOOD, word)
    load(GOOD, kind=alone)


def test_the_same_options_without_the_contradiction(load: Any) -> None:
    words = [
        "eval_fraction=0.1",
        "eval_every=2",
        "best_metric=acc",
        "best_mode=max",
        "early_stopping={metric: acc, mode: max}",
    ]
    assert load(GOOD, *words).early_stopping.mode == "max"
    assert load(GOOD, "max_length=8192", "tokens_per_microbatch=8192").max_length == 8192
    assert load(GOOD, "schedule=constant").schedule == "constant"


def test_rows_that_are_wrong_are_the_programmer_s_error() -> None:
    class Loose(BaseModel):
        beta: float = 0.1

    with pytest.raises(TypeError, match="Loose must be frozen"):
        make_run_config_class(Loose, {})
    with pytest.raises(TypeError, match="bta"):
        make_run_config_class(Options, {"bta": 1})
    with pytest.raises(ValidationError):
        make_run_config_class(Options, {"lr": -1.0})(model="m", data="d", output="o")


# --- written out --------------------------------------------------------------------------------------------------------------

_text = st.text(min_size=1, max_size=30).filter(lambda s: not any(0xD800 <= ord(c) <= 0xDFFF for c in s))
_positive = st.floats(min_value=1e-300, max_value=1e300)


@given(
    model=_text,
    paths=st.lists(_text, min_size=1, max_size=3),
    lr=_positive,
    beta=_positive,
    seed=st.integers(0, 2**32 - 1),
)
def test_to_yaml_is_read_back_equal(
    tmp_path_factory: Any, model: str, paths: list[str], lr: float, beta: float, seed: int
) -> None:
    path = tmp_path_factory.mktemp("yaml") / "c.yaml"
    config = Run(
        model=model,
        data=paths,
        output="null",
        lr=lr,
        seed=seed,
        schedule="constant",
        method=Options(beta=beta),
        lora=LoraConfig(),
    )
    path.write_text(configfile.to_yaml(config), encoding="utf-8")
    assert configfile.load_config(Run, path, []) == config


def test_template_holds_every_key_and_loads_when_filled_in(tmp_path: Path) -> None:
    text = configschema.render_config_template(Run)
    path = tmp_path / "c.yaml"
    path.write_text(text)
    assert configfile.load_config(Run, path, ["model=m", "data=d", "output=o"]) == Run(model="m", data="d", output="o")
    optional = "eval_data|early_stopping|lora|reference_sync|safety_test|cluster"
    opened = re.sub(rf"(?m)^# (?=  |(?:{optional}):)", "", re.sub(rf"(?m)^({optional}): null$", "", text))
    everything = YAML(typ="safe", pure=True).load(opened)
    assert list(everything) == list(Run.model_fields)
    lora = {"rank": 16, "alpha": 32.0, "rslora": False, "dropout": 0.0, "targets": "all-linear", "base": "auto"}
    assert everything["lora"] == {**lora, "trainable_tokens": "auto", "combine": None}
    assert everything["method"] == {"beta": 0.1, "loss": "sigmoid", "label_smoothing": 0.0}
    for row in configschema.iter_settings(Run):
        assert row.doc, row.key
        assert f"# {row.doc} ({row.holds})" in text


def test_json_schema_accepts_the_short_forms() -> None:
    schema = configfile.json_schema(Run)
    data = schema["$defs"]["DataConfig"]["anyOf"]
    assert [form["type"] for form in data] == ["string", "array", "object"]
    assert schema["additionalProperties"] is False
    assert sorted(schema["required"]) == ["data", "model", "output"]
    assert schema["properties"]["lr"]["default"] == 5e-7


# --- names of earlier releases --------------------------------------------------------------------------------------------------


@pytest.fixture
def grpo(load: Any) -> Any:
    """A config for GRPO from the lines of a file and from settings."""
    from preftune.methods import find_method

    return lambda text, *words: load(f"{GOOD}judge: length\n{text}", *words, kind=find_method("grpo").config)


def test_a_config_with_old_names_means_the_same(grpo: Any) -> None:
    old = "method: {weigh: response, old_logp: recomputed, importance_cap: 2}\nrollout:\n  ahead: true\n  engine: vllm\n  vllm: {url: 'http://[::1]:1'}\n"
    new = (
        old.replace("weigh", "loss_average")
        .replace("old_logp", "old_logprobs")
        .replace("ahead", "asynchronous")
        .replace("url", "urls")
    )
    assert grpo(old + "alarms: {action: tell}") == grpo(new + "alarms: {action: warn}") != grpo("")
    assert grpo(old) == grpo(old.replace("true", "1"))
    assert grpo("rollout: {vllm: {url: null}}") == grpo("alarms: null", "alarms={}", "rollout.ahead=false")
    assert grpo("", "method.weigh=budget", "alarms.action=tell") == grpo("", "method.loss_average=budget")


def test_an_old_name_is_refused_as_any_other(grpo: Any, refusal: Any) -> None:
    with pytest.raises(UserError, match=r"^c.yaml:5:20: `method.loss_average` must be one of .*, not 3$"):
        grpo("method: { weigh:   3}")
    with pytest.raises(
        UserError, match=r"^override 'rollout.asynchronous=false': .* is given twice, first as 'rollout.ahead=true'$"
    ):
        grpo("", "rollout.ahead=true", "rollout.asynchronous=false")
    with pytest.raises(UserError, match=r"^c.yaml:5:11: unknown key `rollout.ahead`"):
        grpo("rollout: {ahead: true, asynchronous: true}")
    assert "unknown key `method.weigh`" in refusal(GOOD, "method.weigh=token")


def test_old_names_are_shown_nowhere_and_lead_to_settings_that_exist() -> None:
    from preftune.methods import METHODS, find_method

    known = {row.key: row for name in METHODS for row in configschema.iter_settings(find_method(name).config)}
    assert (
        set(compat.RENAMED_SETTINGS.values()) | set(compat.RENAMED_VALUES) <= known.keys()
        and not known.keys() & compat.RENAMED_SETTINGS.keys()
    )
    for base, settings in compat.LEGACY_VALUES.items():
        kinds = (RunConfig, OnlineConfig, AlarmConfig, DataConfig, LoraConfig, EndpointConfig)
        kind = {kind.__name__: kind for kind in kinds}[base]
        assert settings.keys() <= kind.model_fields.keys()


def test_a_run_that_recorded_earlier_defaults_has_those_of_today() -> None:
    """Also where its engine needs none of them, so that nobody could give them."""
    kind = find_method("grpo").config
    config = configfile.load_config(kind, None, ["model=m", "data=sample:support", "judge=length", "output=o"])
    recorded = config.model_dump(mode="json")
    recorded["rollout"]["vllm"] |= {"parallel": 64, "weights": "folder"}
    assert (
        configfile.load_config(kind, None, base=compat.fill_legacy_defaults(kind, recorded)).rollout == config.rollout
    )


@pytest.mark.parametrize(
    ("doc", "brief"),
    [
        ("Learning rate. It falls later.", "Learning rate"),
        (f"{'a' * 60}, {'b' * 8}. More.", f"{'a' * 60}, {'b' * 8}"),
        (f"{'a' * 60}, {'b' * 9}. More.", "a" * 60),
        (f"{'长' * 30}，{'短' * 9}。", "长" * 30),
    ],
)
def test_the_first_sentence_of_a_setting_fits_a_line(doc: str, brief: str) -> None:
    assert configschema.SettingRow("key", "text", "", doc, False, None).brief == brief
