"""Redact secrets (API keys, tokens, passwords) from configs, command lines, URLs and log messages."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

_SECRET_NAME = re.compile(
    r"((hf|hub|auth|access|api|bearer|wandb|secret)[_-]?)?token|secret|password|passwd|"
    r"(\w+[_-])?(api|access|private|secret)[_-]?key",
    re.I,
)
_SECRET_VALUE = re.compile(
    r"\b(hf_|sk-|ghp_|github_pat_|glpat-|xox[abp]-)[\w-]{8,}"  # well-known key formats
    r"|(?<=://)[^/?#\s]+(?=@)"  # user:password@ in a URL
)
_QUERY_SECRET = re.compile(
    r"([?&][\w.-]*(?:key|token|secret|password|passwd|pwd|signature|sig|code|auth)=)[^&#\s\"']+", re.I
)


def redact(command: Sequence[str]) -> list[str]:
    """Return a command line with every secret replaced by `***`."""
    redacted: list[str] = []
    hide_next = False
    for argument in command:
        name, equals, _ = argument.partition("=")
        secret = _is_secret_name(name.lstrip("-").rpartition(".")[2])
        if hide_next:
            redacted.append("***")
        elif secret and equals:
            redacted.append(f"{name}=***")
        else:
            redacted.append(_redact_text(argument))
        hide_next = secret and not equals and argument.startswith("-")
    return redacted


def without_secrets(value: Any) -> Any:
    """Return JSON data with `***` for the values of secret-looking keys, credentials in URLs and known key formats."""
    if isinstance(value, Mapping):
        return {key: _redact_entry(str(key), item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [without_secrets(item) for item in value]
    if isinstance(value, str):
        return _redact_text(value)
    return value


def _redact_entry(key: str, value: Any) -> Any:
    if _is_secret_name(key) and isinstance(value, (str, int, list)):
        return "***"
    return without_secrets(value)


def _is_secret_name(name: str) -> bool:
    return _SECRET_NAME.fullmatch(name) is not None


def _redact_text(text: str) -> str:
    return _QUERY_SECRET.sub(r"\1***", _SECRET_VALUE.sub("***", text))
