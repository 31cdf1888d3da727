"""`run.json`: what a run trains, on what, with which versions, and what became of it. No torch."""

import hashlib
import json
import os
import platform
import re
import socket
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import BaseModel, ConfigDict, ValidationError

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.durable import explained
from preftune.version import version

RUN_FILE = "run.json"

Status = Literal["running", "finished", "interrupted", "stopped", "failed"]

SplitRule = Literal["first_turn", "prompt"] | int
"""What decides which records are held out: the normalised first user turn; the exact prompt, in release c55b97f5; or the
exact prompt and this seed, in releases until 82972ff."""

_SECRET_NAME = re.compile(
    r"((hf|hub|auth|access|api|bearer|wandb|secret)[_-]?)?token|secret|password|passwd|(\w+[_-])?(api|access|private|secret)[_-]?key", re.I
)
_SECRET_VALUE = re.compile(
    r"\b(hf_|sk-|ghp_|github_pat_|glpat-|xox[abp]-)[\w-]{8,}"  # well-known formats of keys
    r"|(?<=://)[^/?#\s]+(?=@)"  # user:password@ of an address
)
_QUERY_SECRET = re.compile(r"([?&][\w.-]*(?:key|token|secret|password|passwd|pwd|signature|sig|code|auth)=)[^&#\s\"']+", re.I)


class _Frozen(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class RunSession(_Frozen):
    """One process that worked on a run: when, how it ended, and all that could make its numbers differ from another's."""

    started: str
    ended: str | None = None
    status: Status = "running"
    command: tuple[str, ...] = ()
    versions: dict[str, str]
    platform: str
    host: str
    pid: int
    threads: int

    @classmethod
    def begin(cls, command: Sequence[str], threads: int) -> Self:
        """This process, now. `command` is kept without its secrets, `threads` is torch's."""
        return cls(
            started=_now(),
            command=tuple(redact(command)),
            versions={"python": platform.python_version(), **versions()},
            platform=platform.platform(),
            host=socket.gethostname(),
            pid=os.getpid(),
            threads=threads,
        )


class RunManifest(_Frozen):
    """`run.json`: what was trained on what. `data` maps a file to its SHA-256; `sessions` are the processes, oldest first.

    `read_as` says for each file how it was read, with a hash of its records; releases until 1c2835c3 did not record it.
    `judgements` maps a feedback project's id to the ids of the judgements in the data, as `1-20 25`. `given` are the settings that the user
    gave, by their dotted names; all others have the defaults of that day. Releases until 81b9547 did not record it (None).
    `model_commit` is that of a starting model on the Hub; releases until 82972ff did not record it.
    `rules` are those of the release that began the run, where no setting tells them apart. 1, until 82972ff: its seed decides which prompts
    are held out, and a model without chat template learns plain prompts as they stand. 2: the prompts decide, and it learns a template.
    `split` is the rule by which it holds records out; releases until c55b97f5 did not record it, and `rules` tells.
    `final_step` is the step of the final model where that is not the last one, after early stopping or an alarm.
    """

    format: Literal[1] = 1
    method: str
    config: dict[str, Any]
    config_hash: str
    given: tuple[str, ...] | None = None
    data: dict[str, str]
    read_as: dict[str, Any] = {}
    judgements: dict[str, str] = {}
    rules: Literal[1, 2] = 1
    split: SplitRule | None = None
    model_hash: str | None = None
    model_commit: str | None = None
    parents: tuple[str, ...] = ()
    status: Status = "running"
    final_step: int | None = None
    sessions: tuple[RunSession, ...]

    @classmethod
    def begin(
        cls,
        method: str,
        config: Mapping[str, Any],
        *,
        data: Mapping[str, str],
        session: RunSession,
        **others: Any,
    ) -> Self:
        """The manifest of a run that starts now, with the resolved `config`: without secrets, and as text where JSON has no type.

        `others` are fields of this class.
        """
        plain = without_secrets(json.loads(json.dumps(config, default=str), parse_constant=str))
        return cls(method=method, config=plain, config_hash=config_hash(plain), data=dict(data), rules=2, sessions=(session,), **others)

    def resumed(self, current: "RunManifest") -> "RunManifest":
        """`current`, with the sessions of this earlier manifest before its own, and what was settled when the run began."""
        begun = {"given": self.given, "rules": self.rules, "split": self.split}
        return current.model_copy(update={"sessions": (*self.sessions, *current.sessions), **begun})

    def until_final(self, rows: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """The rows of metrics up to the final model: a newer evaluation is of weights that were not kept."""
        return [row for row in rows if self.final_step is None or row["step"] <= self.final_step]

    def ended(self, status: Status) -> "RunManifest":
        """This manifest with its last session ended now."""
        last = self.sessions[-1].model_copy(update={"status": status, "ended": _now()})
        return self.model_copy(update={"status": status, "sessions": (*self.sessions[:-1], last)})


def read_manifest(path: Path) -> RunManifest | None:
    """The `run.json` of the run directory `path`, None when there is none. Raises UserError when it is not ours."""
    file = path / RUN_FILE
    with explained("reading the run's manifest", file):
        if not file.exists():
            return None
        content = file.read_bytes()
    try:
        return RunManifest.model_validate_json(content)
    except ValidationError as error:
        first = error.errors()[0]
        why = ": ".join(filter(None, (".".join(map(str, first["loc"])), first["msg"])))
        raise UserError(t("not a run manifest of this version ({why})", why), where=str(file), fix="Choose another output.") from None


def config_hash(config: Mapping[str, Any]) -> str:
    """SHA-256 of a resolved config, whatever the order of its keys."""
    return hashlib.sha256(json.dumps(config, sort_keys=True, default=str).encode()).hexdigest()


def redact(command: Sequence[str]) -> list[str]:
    """A command line with `***` in the place of every secret."""
    shown: list[str] = []
    hide_next = False
    for word in command:
        name, equals, _ = word.partition("=")
        secret = _is_secret(name.lstrip("-").rpartition(".")[2])
        if hide_next:
            shown.append("***")
        elif secret and equals:
            shown.append(f"{name}=***")
        else:
            shown.append(_hide(word))
        hide_next = secret and not equals and word.startswith("-")
    return shown


def without_secrets(value: Any) -> Any:
    """JSON data with `***` for the values of secret-looking keys, for passwords and keys in addresses, and for well-known key formats."""
    if isinstance(value, Mapping):
        hidden = lambda key, item: _is_secret(key) and isinstance(item, (str, int, list))
        return {key: "***" if hidden(str(key), item) else without_secrets(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [without_secrets(item) for item in value]
    return _hide(value) if isinstance(value, str) else value


def _is_secret(name: str) -> bool:
    return _SECRET_NAME.fullmatch(name) is not None


def _hide(text: str) -> str:
    return _QUERY_SECRET.sub(r"\1***", _SECRET_VALUE.sub("***", text))


def changes(previous: RunManifest, current: RunManifest, may_change: Collection[str]) -> Iterator[str]:
    """What a resumed run may not change, as `config lr: 0.1 -> 0.2`. It may change secrets, and `may_change`: dotted keys or sections."""
    if previous.method != current.method:
        yield f"method: {previous.method} -> {current.method}"
    before, now = ({key: value for key, value in flat(one.config) if not is_in(key, may_change)} for one in (previous, current))
    for key in sorted(before.keys() | now.keys()):
        if before.get(key, _ABSENT) != now.get(key, _ABSENT):
            yield f"config {key}: {_shown(before.get(key, _ABSENT))} -> {_shown(now.get(key, _ABSENT))}"
    for file in sorted(_comparable(previous.data, current.data)):
        old, new = previous.data.get(file), current.data.get(file)
        if old != new and not (old and new and new.startswith(f"{old}+")):  # until 1c2835c3 without imported files
            yield f"data {file}: {_short(old)} -> {_short(new)}"
    for file in previous.read_as.keys() & current.read_as.keys():
        if previous.read_as[file]["records"] != current.read_as[file]["records"]:
            yield t("{file} is read as other records: as {format} with other columns", file, current.read_as[file]["reading"]["format"])
    if previous.model_hash != current.model_hash:
        yield f"model weights: {_short(previous.model_hash)} -> {_short(current.model_hash)}"


_ABSENT = object()


def _comparable(previous: Mapping[str, str], current: Mapping[str, str]) -> set[str]:
    """The names of inputs to compare.

    Releases until 81b9547 had one hash of all judges, in which the machine's precision and every setting of that release was: it cannot be
    compared with today's hashes of each judge.
    """
    names = {*previous, *current}
    return {name for name in names - {"judge", "judges"} if not name.endswith(".use")} if {"judge", "judges"} & names else names


def flat(value: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Every setting by its dotted key, the same whatever its secrets are."""
    for key, inner in without_secrets(value).items():
        if isinstance(inner, Mapping) and inner:
            yield from flat(inner, f"{prefix}{key}.")
        elif isinstance(inner, str):
            yield f"{prefix}{key}", None if inner == "***" else re.sub(r"\*\*\*@|[?&][\w.-]+=\*\*\*", "", inner)
        else:
            yield f"{prefix}{key}", inner


def is_in(key: str, names: Collection[str]) -> bool:
    """Whether a dotted key or a section that it is in is one of the names."""
    return any(key == name or key.startswith(f"{name}.") for name in names)


def _shown(value: object) -> str:
    return "(absent)" if value is _ABSENT else json.dumps(value, ensure_ascii=False)


def _short(digest: str | None) -> str:
    return f"sha256 {'+'.join(part[:12] for part in digest.split('+'))}" if digest else "(absent)"


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def versions(*others: str) -> dict[str, str]:
    """Versions of the packages that numbers depend on."""
    return {"preftune": version(), **{name: _version(name) for name in ("torch", "transformers", *others)}}


def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "absent"
