"""Models and data sets of ModelScope, through its HTTP interface: each is downloaded once, into the cache directory. No torch."""

from __future__ import annotations

import fcntl
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Literal
from urllib.parse import urlsplit

from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import t
from preftune.runs.console import progress_console
from preftune.runs.durable import sha256_of
from preftune.runs.hub import is_offline
from preftune.runs.progress import meter

PREFIX = "modelscope:"
"""What stands before the name of a model or data set on ModelScope."""
Kind = Literal["models", "datasets"]
_DOMAIN = "www.modelscope.cn"
_REVISION = "master"
_PAGE = 100
_TRIES = 4
_COMPLETE = ".complete"


@dataclass(frozen=True, slots=True)
class _File:
    path: str
    size: int
    sha256: str


def snapshot(text: str, kind: Kind, wanted: Callable[[Sequence[str]], Sequence[str]]) -> Path:
    """The folder with the files of `modelscope:owner/name`, of which `wanted` chooses. They are downloaded if they are not there yet.

    Raises UserError if there is no such model or data set, or no way to it.
    """
    name = text.removeprefix(PREFIX)
    if not re.fullmatch(r"[\w.-]+/[\w.-]+", name) or ".." in name:
        raise UserError("this is no name on ModelScope", where=text, fix=t("Write {prefix}owner/name.", PREFIX))
    folder = cache_home() / "modelscope" / kind / name
    if (folder / _COMPLETE).is_file():
        return folder
    if is_offline():
        raise UserError("it is not on this machine yet", where=text, fix="Unset HF_HUB_OFFLINE to use the network.")
    folder.mkdir(parents=True, exist_ok=True)
    with _alone(folder), _explained(text):
        if not (folder / _COMPLETE).is_file():
            _download(name, kind, folder, wanted, text)
    return folder


def _download(name: str, kind: Kind, folder: Path, wanted: Callable[[Sequence[str]], Sequence[str]], text: str) -> None:
    with _client() as client:
        files = {file.path: file for file in _files(client, name, kind)}
        chosen = [files[path] for path in wanted(list(files))]
        if not chosen:
            raise UserError(
                "it has no files that can be used",
                where=text,
                fix=t("See {address}{kind}/{name}.", client.base_url, kind, name),
            )
        done, total = 0, sum(file.size for file in chosen)
        with meter(progress_console(), t("{name}, MB", name), max(1, total // 10**6)) as shown:
            for file in chosen:
                for count in _fetch(client, name, kind, file, folder / file.path):
                    shown.at((done + count) // 10**6)
                done += file.size
    (folder / _COMPLETE).write_text(json.dumps({file.path: file.sha256 for file in chosen}, indent=1))


def _client() -> Any:
    """A client for ModelScope, or for the server that MODELSCOPE_ENDPOINT names. The user's token goes to that server alone.

    MODELSCOPE_DOMAIN is its older name.
    """
    import httpx2

    domain = os.environ.get("MODELSCOPE_ENDPOINT") or os.environ.get("MODELSCOPE_DOMAIN") or _DOMAIN
    address = domain if "://" in domain else f"https://{domain}"
    cookies = httpx2.Cookies()
    if token := os.environ.get("MODELSCOPE_API_TOKEN"):
        cookies.set("m_session_id", token, domain=urlsplit(address).hostname or "")
    return httpx2.Client(
        base_url=address, cookies=cookies, timeout=httpx2.Timeout(60, connect=10), follow_redirects=True
    )


def _files(client: Any, name: str, kind: Kind) -> list[_File]:
    """All files of a repository. Raises UserError for a path that leads out of its folder."""
    if kind == "models":
        entries = _asked(client, f"/api/v1/models/{name}/repo/files", Revision=_REVISION, Recursive="True")["Files"]
    else:
        number = _asked(client, f"/api/v1/datasets/{name}")["Id"]
        entries, page = [], 1
        while len(entries) == (page - 1) * _PAGE:
            place = f"/api/v1/datasets/{number}/repo/tree"
            entries += _asked(
                client, place, Revision=_REVISION, Root="/", Recursive="True", PageNumber=page, PageSize=_PAGE
            )["Files"]
            page += 1
    files = [
        _File(entry["Path"], int(entry.get("Size") or 0), entry.get("Sha256") or "")
        for entry in entries
        if entry["Type"] != "tree"
    ]
    for file in files:
        parts = PurePosixPath(file.path)
        if parts.is_absolute() or ".." in parts.parts or "\\" in file.path:
            raise UserError(
                t("the server names a file outside of the folder: {path!r}", file.path), where=f"{PREFIX}{name}"
            )
    return files


def _asked(client: Any, place: str, **parameters: Any) -> dict[str, Any]:
    answer = client.get(place, params=parameters)
    answer.raise_for_status()
    data = answer.json().get("Data")
    if not isinstance(data, dict):
        raise ValueError("its answer has no data")
    return data


def _fetch(client: Any, name: str, kind: Kind, file: _File, target: Path) -> Iterator[int]:
    """Download a file and give how many bytes are there. What an earlier try left is continued."""
    import httpx2

    if target.is_file() and target.stat().st_size == file.size:
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    part = target.with_name(f"{target.name}.part")
    parameters = {"Revision": _REVISION, "FilePath": file.path}
    for attempt in range(1, _TRIES + 1):
        there = part.stat().st_size if part.exists() else 0
        headers = {"Accept-Encoding": "identity"} | ({"Range": f"bytes={there}-"} if there else {})
        try:
            with client.stream("GET", f"/api/v1/{kind}/{name}/repo", params=parameters, headers=headers) as answer:
                answer.raise_for_status()
                there = there if answer.status_code == 206 else 0
                with part.open("ab" if there else "wb") as output:
                    for chunk in answer.iter_bytes():
                        there += output.write(chunk)
                        yield there
            break
        except httpx2.TransportError:
            if attempt == _TRIES:
                raise
            time.sleep(attempt)
    if file.sha256 and sha256_of(part) != file.sha256:
        part.unlink()
        raise UserError(
            t("{path} arrived damaged", file.path), where=f"{PREFIX}{name}", fix="Run the same command again."
        )
    part.replace(target)


@contextmanager
def _alone(folder: Path) -> Iterator[None]:
    """One process downloads, and the others of a run wait for it."""
    with (folder / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextmanager
def _explained(text: str) -> Iterator[None]:
    """Make one UserError of what the network and the server say."""
    import httpx2

    try:
        yield
    except httpx2.HTTPStatusError as error:
        status = error.response.status_code
        missing = status in (400, 404)
        fix = (
            "Check the name."
            if missing
            else "If it is private, set MODELSCOPE_API_TOKEN to your token."
            if status in (401, 403)
            else ""
        )
        raise UserError(
            "there is no such name on ModelScope" if missing else t("ModelScope answers {status}", status),
            where=text,
            fix=fix,
        ) from None
    except httpx2.HTTPError as error:
        fix = "Check the network, and run the same command again: it continues the download."
        raise UserError(t("ModelScope cannot be reached: {error}", error), where=text, fix=fix) from None
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(
            t("ModelScope's answer is not understood: {error}", error), where=text, fix="Check MODELSCOPE_ENDPOINT."
        ) from None
