"""The documentation is right: commands parse, links work, tables and named tests match the code, recipes explain their settings."""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import inspect
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import click
import numpy as np
import pytest
import torch
import typer

from docs import generate as docs
from preftune import errors
from preftune.cli.main import app, parse_arguments, resolve_arguments
from preftune.config.online import OnlineConfig
from preftune.config.schema import iter_settings, suggest_setting
from preftune.data.formats import FORMATS
from preftune.diffusion.methods import ImageConfig
from preftune.methods import METHODS
from preftune.methods.policy_gradient import policy_loss
from preftune.methods.rounds import RoundsConfig
from preftune.runs.resume import MUTABLE_ON_RESUME
from preftune.training.online import monitor
from preftune.version import RELEASE
from tests.test_architecture import LAYERS, ROOT, SOURCE
from tests.tiny import ONLINE
from tools import site

PAGES = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "SECURITY.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
RECIPES = sorted((ROOT / "recipes").rglob("*.yaml"))
STAND_INS = {"METHOD": "dpo", "CONFIG.yaml": "dpo.yaml", "CONFIG": "dpo.yaml", "key=value": "seed=1"}
"""What the pages write where a reader puts something of their own."""


def page(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def short(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


# --- commands ---------------------------------------------------------------------------------------------------------------


get_command = functools.cache(typer.main.get_command)


def told(text: str) -> Iterator[str]:
    """Every command that a page or a recipe's comments tell the reader to type."""
    fences = re.findall(r"^```(\w*)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    lines = [line.split("  #")[0].strip() for language, fence in fences for line in fence.splitlines() if not language]
    lines += re.findall(r"(?<!`)`([^`\n]+)`(?!`)", text)
    lines += [line.partition("# ")[2].split(": ")[-1].strip() for line in text.splitlines() if line.startswith("#")]
    return (line for line in lines if re.match(r"([A-Z_]+=\S+ )?(preftune|torchrun|make|python) ", line))


def mistake(line: str, targets: set[str]) -> str | None:
    """What is wrong with a command line, or None. Configs are read from the working directory."""
    words = [STAND_INS.get(word, word) for word in shlex.split(line.partition(" > ")[0])]
    while re.match("[A-Z_]+=", words[0]):
        words = words[1:]
    if words[0] == "make":
        return None if words[1] in targets else f"no target {words[1]}"
    if words[0] == "python":
        module = importlib.util.find_spec(words[2]) if words[1] == "-m" else None
        file = Path(module.origin or "") if module else ROOT / words[1]
        file = file.with_name("__main__.py") if file.name == "__init__.py" else file
        source = file.read_text(encoding="utf-8") if file.is_file() else ""
        unknown = [word for word in words if word.startswith("--") and f'"{word}"' not in source]
        return None if source and not unknown else f"no {unknown or file}"
    if words[0] == "torchrun":
        words = words[words.index("-m") + 1 :]
    command: click.Command = get_command(app)
    if len(words) > 2 and hasattr(group := getattr(command, "commands", {}).get(words[1]), "commands"):
        command, words = group, words[1:]
    name, rest = words[1], words[2:]
    if name.startswith("--"):
        return None if name in options(command) else f"no option {name}"
    found = getattr(command, "commands", {}).get(name)
    if found is None:
        return f"no command {name}"
    unknown = [word for word in rest if word.startswith("--") and word not in options(found)]
    if unknown and name not in ("train", "check", "config"):
        return f"no option {unknown[0]}"
    return (
        None
        if "--help" in rest
        else wrong_settings(name, [word for word in rest if not word.startswith("--") or word in unknown])
    )


def options(command: click.Command) -> set[str]:
    return {name for parameter in command.params for name in parameter.opts} | {"--help"}


def wrong_settings(name: str, words: Sequence[str]) -> str | None:
    try:
        if name in ("train", "check") and words:
            resolve_arguments(words)
        elif name == "config" and words:
            parse_arguments(words)
    except errors.UserError as error:
        return str(error)
    return None


@pytest.fixture
def beside_recipes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """A working directory with the recipes and a config of the reader's own; the targets of the Makefile."""
    shutil.copytree(ROOT / "recipes", tmp_path / "recipes")
    shutil.copy(ROOT / "recipes" / "dpo.yaml", tmp_path / "dpo.yaml")
    for copy in ("my.py", "exponential.py"):
        shutil.copy(ROOT / "examples" / "exponential.py", tmp_path / copy)
    monkeypatch.chdir(tmp_path)
    return set(re.findall(r"^([a-z0-9-]+):", page("Makefile"), re.MULTILINE))


@pytest.mark.parametrize("path", [*PAGES, *RECIPES], ids=short)
def test_every_command_that_is_told_works(path: Path, beside_recipes: set[str]) -> None:
    text = path.read_text(encoding="utf-8")
    with Path("my.py").open("a", encoding="utf-8") as file:  # has the page's functions, too
        file.writelines(
            f"\n\n{code}" for code in re.findall(r"^```python\n(def .*?)^```", text, re.DOTALL | re.MULTILINE)
        )
    lines = list(told(text))
    assert lines or path.name in ("CHANGELOG.md", "api.md")
    assert {line: wrong for line in lines if (wrong := mistake(line, beside_recipes))} == {}


@pytest.mark.parametrize(
    "line",
    [
        "make quickstrat",
        "python -m benchmarks.gone",
        "python -m studies.learning --wirte",
        "preftune trian dpo model=a data=b output=c",
        "preftune train dpo model=a data=b output=c learn_rate=1",
        "preftune train recipes/gone.yaml",
        "preftune check dop model=a data=b output=c",
        "preftune data shwo FILE",
        "preftune data convert a b --into trl",
        "preftune quickstart --out x",
        "PREFTUNE_ALLOCATOR=system torchrun --nproc-per-node 2 -m preftune train recipes/dpo.yaml btea=1",
    ],
)
def test_a_wrong_command_is_seen(line: str, beside_recipes: set[str]) -> None:
    places = [f"```json\n{{}}\n```\nText\n```\n{line}\n```\n", f"see `{line}` there", f"# So: {line}"]
    assert [list(told(place)) for place in places] == [[line]] * 3
    assert mistake(line, beside_recipes)


def test_the_two_commands_of_the_readme_stand_first() -> None:
    targets = re.findall(r"make ([a-z-]+)`", page("README.md"))
    assert targets[:2] == ["quickstart", "test"]


# --- links ------------------------------------------------------------------------------------------------------------------


def dead_links(path: Path) -> list[str]:
    dead = []
    for target in re.findall(r"\]\(([^)\s]+)\)", path.read_text(encoding="utf-8")):
        name, _, anchor = target.partition("#")
        if re.match(r"[a-z]+:", target):
            continue
        place = (path.parent / name).resolve() if name else path
        if not place.exists() or (anchor and anchor not in anchors(place)):
            dead.append(target)
    return dead


def anchors(path: Path) -> set[str]:
    """The places that GitHub gives the headings; it numbers those that look the same to it."""
    headings = re.findall(r"^#+ (.*)$", path.read_text(encoding="utf-8"), re.MULTILINE)
    names = [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]
    return {f"{name}-{names[:place].count(name)}".removesuffix("-0") for place, name in enumerate(names)}


@pytest.mark.parametrize("path", PAGES, ids=short)
def test_links_lead_somewhere(path: Path) -> None:
    assert dead_links(path) == []


def test_a_dead_link_is_seen(tmp_path: Path) -> None:
    (tmp_path / "a.md").write_text(
        "# One, two\n[x](#one-two) [y](b.md) [z](#three) [w](https://example.org/gone) [v](a.md#one-two)"
    )
    assert dead_links(tmp_path / "a.md") == ["b.md", "#three"]


def test_every_page_is_linked_from_an_index_and_every_picture_from_a_page() -> None:
    links = lambda path: {
        (path.parent / target).resolve() for target in re.findall(r"\]\(([^)\s#]+)", path.read_text(encoding="utf-8"))
    }
    studies = ROOT / "docs" / "studies" / "README.md"
    reference = ROOT / "docs" / "reference" / "README.md"
    assert {*(ROOT / "docs").glob("*.md"), studies, reference} <= links(ROOT / "README.md")
    assert set(reference.parent.glob("*.md")) - {reference} <= links(reference)
    assert set(studies.parent.glob("*.md")) - {studies} <= links(studies)
    chinese = ROOT / "docs" / "zh" / "README.md"
    assert chinese in links(ROOT / "README.md") and set(chinese.parent.glob("*.md")) - {chinese} <= links(chinese)
    pictures = {*(ROOT / "docs" / "images").iterdir(), *(ROOT / "docs").rglob("*.svg")}
    assert pictures and pictures <= set().union(*map(links, PAGES))
    assert all(path.stat().st_size < 200_000 for path in pictures)


# --- the guide in two languages -----------------------------------------------------------------------------------------------

GUIDE = sorted({*(ROOT / "docs").glob("*.md")} - {ROOT / "docs" / "design.md"})
LONGEST = 900
"""Words of a page that one reads from top to bottom."""


@pytest.mark.parametrize("path", GUIDE, ids=short)
def test_a_page_of_the_guide_is_short(path: Path) -> None:
    assert len(path.read_text(encoding="utf-8").split()) <= LONGEST


@pytest.mark.translations
@pytest.mark.parametrize("path", GUIDE, ids=short)
def test_the_translation_of_a_page_is_up_to_date(path: Path) -> None:
    """After an English page has changed, update the Chinese one and write the new digest into its last line."""
    digest = hashlib.sha256(path.read_bytes()).hexdigest()[:12]
    assert page(f"docs/zh/{path.name}").splitlines()[-1] == f"<!-- of {path.name} {digest} -->"


# --- guides for users of other tools ----------------------------------------------------------------------------------------


def rows_of_settings(text: str) -> Iterator[tuple[list[str], list[str]]]:
    """The names on both sides of each row of the tables "other tool | Preftune", without their values."""
    for table in re.findall(r"^\| [\w-]+ \| Preftune \|\n\|.*\n((?:\|.*\n)+)", text, re.MULTILINE):
        for row in table.splitlines():
            theirs, ours = (re.findall(r"`([\w.+]+)[^`]*`", cell) for cell in row.strip("|").split(" | "))
            yield theirs, ours


def guides() -> dict[str, str]:
    """What is written for the users of each tool: a section of the English page, or a Chinese page."""
    sections = re.split(r"^## ", page("docs/reference/other-tools.md"), flags=re.MULTILINE)[1:]
    english = {section.partition("\n")[0]: section for section in sections if "| Preftune |" in section}
    return english | {short(path): path.read_text(encoding="utf-8") for path in PAGES if path.name.startswith("from-")}


GUIDES = guides()


def test_each_tool_has_its_guide() -> None:
    assert list(GUIDES) == ["TRL", "LLaMA-Factory", "PaddleNLP", "docs/zh/from-paddlenlp.md"]


@pytest.mark.parametrize("guide", GUIDES)
def test_settings_named_in_guides_exist(guide: str) -> None:
    known = {row.key for method in METHODS.values() for row in iter_settings(method.config)} | set(METHODS)
    ours = [name for _, names in rows_of_settings(GUIDES[guide]) for name in names]
    assert len(ours) > 20 and set(ours) <= known


@pytest.mark.parametrize("guide", GUIDES)
def test_a_name_of_another_tool_is_answered_with_ours(guide: str) -> None:
    configs = [(method.config, {row.key for row in iter_settings(method.config)}) for method in METHODS.values()]
    wrong = {}
    for theirs, ours in rows_of_settings(GUIDES[guide]):
        for name, key in zip(theirs, ours, strict=False):
            answers = {
                answer and answer.key
                for config, known in configs
                if key in known
                for answer in [suggest_setting(config, [name])]
            }
            if answers and key not in answers:
                wrong[name] = f"{key}, not {answers}"
    assert wrong == {}


@pytest.mark.parametrize("guide", GUIDES)
def test_configs_in_guides_are_valid(guide: str, tmp_path: Path) -> None:
    for number, text in enumerate(re.findall(r"^```yaml\n(.*?)^```", GUIDES[guide], re.DOTALL | re.MULTILINE)):
        if re.search("^use: ", text, re.MULTILINE):
            (tmp_path / f"{number}.yaml").write_text(text, encoding="utf-8")
            resolve_arguments([str(tmp_path / f"{number}.yaml")])


# --- what the pages say of the code -----------------------------------------------------------------------------------------


def test_the_list_of_packages_is_complete_and_in_the_order_of_their_layers() -> None:
    rows = re.findall(
        r"^\| `([^|]+)` \| .+ \|$",
        page("docs/design.md").partition("\n## Packages\n")[2].partition("\n## ")[0],
        re.MULTILINE,
    )
    packages = [name for row in rows for name in row.split("`, `")]
    there = {path.stem for path in SOURCE.glob("*.py") if not path.name.startswith("__")}
    there |= {path.parent.name for path in SOURCE.glob("*/__init__.py")} | {"cli.common"}
    assert set(packages) == there and len(packages) == len(there)
    layers = {package: layer for layer, names in enumerate(LAYERS) for package in names}
    assert [layers[name] for name in packages] == sorted(layers[name] for name in packages)


def test_methods_that_the_guide_advises_exist() -> None:
    table = page("docs/choosing-a-method.md").partition("| why |")[2].partition("\n\n")[0]
    assert {"sft", "dpo", "grpo"} <= (named := set(re.findall(r"`([\w+]+)`", table))) <= set(METHODS)
    assert len(named) > 8


def test_what_stands_between_markers_is_current() -> None:
    for name in docs.MARKED:
        assert page(str(name)) == docs.filled(page(str(name))), "run: make docs"


def test_every_method_has_its_section_with_a_formula() -> None:
    sections = re.split(r"^## ", page("docs/reference/methods.md"), flags=re.MULTILINE)[1:]
    here = [name for name, method in METHODS.items() if name not in ONLINE and method.config_base is not RoundsConfig]
    assert [section.partition("\n")[0] for section in sections] == [f"`{name}`" for name in here]
    for name, section in zip(here, sections, strict=True):
        assert f"<!-- method {name} -->\n{docs.method_facts(name)}<!-- /method {name} -->" in section
        assert len(re.findall(r"^\$\$ .+ \$\$$", section, re.MULTILINE)) >= 1, name


def test_every_online_method_has_its_section_with_a_formula() -> None:
    part = page("docs/reference/online-methods.md").partition("\n## Methods\n")[2].partition("\n## ")[0]
    sections = re.split(r"^### ", part, flags=re.MULTILINE)[1:]
    assert [section.partition("\n")[0] for section in sections] == [f"`{name}`" for name in ONLINE]
    for name, section in zip(ONLINE, sections, strict=True):
        assert f"<!-- method {name} -->\n{docs.method_facts(name)}<!-- /method {name} -->" in section
        assert len(re.findall(r"^\$\$ .+ \$\$$", section, re.MULTILINE)) >= 1, name


def test_every_method_in_rounds_has_its_section() -> None:
    part = page("docs/reference/online-methods.md").partition("\n## Rounds\n")[2].partition("\n## ")[0]
    for name in (name for name, method in METHODS.items() if method.config_base is RoundsConfig):
        assert f"### `{name}`\n\n<!-- method {name} -->\n{docs.method_facts(name)}<!-- /method {name} -->" in part


def test_the_configuration_page_has_every_setting_once() -> None:
    """A section with the settings of another names it in its row."""
    text = page(str(docs.CONFIGURATION))
    rows = re.findall(
        r"^\| (?:(?:all|`.+?`) \| )?`([\w.]+)` \| [^`].*?(?:Same settings as `([\w.]+)`\.)? \|$", text, re.MULTILINE
    )
    same = {key: other for key, other in rows if other}

    def place(key: str) -> str:
        return next(
            (place(other + key[len(section) :]) for section, other in same.items() if key.startswith(f"{section}.")),
            key,
        )

    assert same and {place(row.key) for method in METHODS.values() for row in iter_settings(method.config)} - {
        "method"
    } == {key for key, _ in rows}
    lines = [line for line in text.splitlines() if re.match(r"\| [`a]", line)]
    assert len(lines) == len(set(lines)) == len(rows)


def test_every_metric_of_online_methods_is_explained() -> None:
    """Those of steps from the source of the losses, those of rollouts from the functions that make them."""
    losses = Path(str(inspect.getsourcefile(policy_loss))).read_text(encoding="utf-8")
    named = set(re.findall(r'metrics\["(\w+)"\]|^ +"(\w+)": mean_over', losses, re.MULTILINE))
    logp, mask = torch.zeros(1, 2), torch.ones(1, 2, dtype=torch.bool)
    told = {
        *(one or other for one, other in named), *monitor.compute_length_metrics([3], [True]), *monitor.compute_score_metrics(np.ones((1, 2))),
        *monitor.compute_score_metrics(np.ones((1, 2)), "gold"), *monitor.compute_kl_metrics(logp, logp, mask),
    }  # fmt: skip
    told |= {f"coefficient_{name}" for name in ("kl", "penalty", "cost")} | {
        f"seconds_{name}" for name in ("sampling", "judging", "looking")
    }
    told |= {
        "explained_variance",
        "repetition",
        "prompts_drawn",
        "sampled_tokens_per_second",
        "dense_reward",
        "pretraining_nll",
        "alarm",
    }
    watched = page("docs/reference/online-methods.md").partition("\n## Metrics\n")[2].partition("\n## ")[0]
    assert len(named) > 6 and told - set(re.findall(r"`(\w+)`", watched)) == set()


def test_facts_of_a_method_are_written_between_its_markers() -> None:
    text = "a\n<!-- method dpo -->\nold\n<!-- /method dpo -->\nb\n<!-- method sft -->\n<!-- /method sft -->\n"
    facts = {name: docs.method_facts(name) for name in ("dpo", "sft")}
    marked = [f"<!-- method {name} -->\n{fact}<!-- /method {name} -->" for name, fact in facts.items()]
    assert docs.filled(text) == f"a\n{marked[0]}\nb\n{marked[1]}\n"
    assert "`lr: 1e-06`" in facts["dpo"] and "0.693147" in facts["dpo"] and "0.693147" not in facts["sft"]


def test_every_named_test_exists() -> None:
    named = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", page("docs/design.md"))
    assert len(named) > 10
    missing = [f"{file}::{name}" for file, name in named if not re.search(rf"^def {name}\(", page(file), re.MULTILINE)]
    assert missing == []


def test_the_manual_names_what_a_resumed_run_may_change() -> None:
    sentence = page("docs/reference/runs.md").partition("Only these keys may change")[2].partition("\n- ")[0]
    named, _, rest = sentence.partition("and of `rollout.vllm`")
    servers = {row.key for row in iter_settings(OnlineConfig) if row.key.startswith("rollout.vllm.")}
    assert rest == " all but `arguments`."
    assert {*re.findall(r"`([\w.]+)`", named)} | servers - {"rollout.vllm.arguments"} == MUTABLE_ON_RESUME


def test_the_manual_lists_the_exit_codes() -> None:
    listed = {int(code) for code in re.findall(r"^\| (\d+) \|", page("docs/reference/runs.md"), re.MULTILINE)}
    assert listed == {0, *(value for name, value in vars(errors).items() if name.startswith("EXIT_"))}


def test_the_changelog_has_this_version_and_counts_right() -> None:
    text = page("CHANGELOG.md")
    assert f"## [{RELEASE}]" in text
    assert re.search(r"records from (\d+) formats", text)[1] == str(len(FORMATS))  # type: ignore[index]


# --- recipes ----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("recipe", RECIPES, ids=short)
def test_recipes_run_as_they_are_and_explain_every_key(recipe: Path) -> None:
    lines = [
        line for line in recipe.read_text(encoding="utf-8").splitlines() if line.strip() and not line.startswith("#")
    ]
    assert [line for line in lines if not re.match(r" *\w+:.*  # \w", line)] == []
    name, config = resolve_arguments([str(recipe)])
    assert config.use == name and config.output == f"runs/{recipe.stem}"
    if isinstance(config, ImageConfig):  # they start from what recipes/shapes.py writes
        assert config.data.path[0].startswith("runs/shapes/")
        return
    if recipe.name.startswith("gpu-"):  # large models and Hub data
        return
    assert (
        config.model in ("smollm2", "distilgpt2", "sentence-transformers/all-MiniLM-L6-v2") and config.eval_fraction > 0
    )
    for path in config.data.path:
        kind, _, sample = path.partition(":")
        assert kind == "sample" and (SOURCE / "data" / "sample" / f"{sample}.jsonl").is_file()


def test_every_method_has_a_recipe() -> None:
    assert {resolve_arguments([str(recipe)])[0] for recipe in RECIPES} == set(METHODS)


# ---- the manual as a site: built without network and without a warning, with formulas drawn and a search in both languages


def test_the_site_is_built_whole(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--quiet", "--strict", "--site-dir", str(tmp_path)]
    done = subprocess.run(
        command, cwd=ROOT, env={**os.environ, "NO_MKDOCS_2_WARNING": "1"}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    methods = (tmp_path / "reference" / "methods" / "index.html").read_text(encoding="utf-8")
    assert methods.count("<math") > 50 and "$$" not in methods
    pages = [path.read_text(encoding="utf-8") for path in tmp_path.rglob("*.html")]
    assert {
        source
        for page in pages
        for source in re.findall(r'<(?:script|img|link)[^>]+(?:src|href)="(https?://[^"]+)', page)
    } <= {address for page in pages for address in re.findall(r'rel="canonical" href="([^"]+)', page)}, (
        "nothing is loaded from elsewhere"
    )
    found = json.loads((tmp_path / "search" / "search_index.json").read_text(encoding="utf-8"))["docs"]
    assert any("偏好" in entry["text"] for entry in found) and any("reward model" in entry["text"] for entry in found)


def test_links_to_other_files_lead_to_the_repository() -> None:
    page = type("Page", (), {"file": type("File", (), {"src_uri": "zh/data.md"})})
    text = "[a](../../recipes/dpo.yaml) [b](../data.md#tables) `[c](../../README.md)`"
    made = site.on_page_markdown(text, page, {"repo_url": "https://git.test/x"})
    assert made == text.replace("../../recipes", "https://git.test/x/blob/main/recipes", 1)
