"""Download models and datasets from ModelScope's HTTP API into the cache, once each. Does not import torch."""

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
from preftune.hub.huggingface import is_offline
from preftune.language import t
from preftune.utils.console import progress_console
from preftune.utils.durable import file_sha256
from preftune.utils.progress import meter

MODELSCOPE_PREFIX = "modelscope:"
"""The prefix of model and dataset names on ModelScope."""
RepositoryKind = Literal["models", "datasets"]
_DOMAIN = "www.modelscope.cn"
_REVISION = "master"
_PAGE_SIZE = 100
_MAX_ATTEMPTS = 4
_COMPLETE_MARKER = ".complete"


@dataclass(frozen=True, slots=True)
class _RemoteFile:
    path: str
    size: int
    sha256: str


def download_snapshot(text: str, kind: RepositoryKind, wanted: Callable[[Sequence[str]], Sequence[str]]) -> Path:
    """Return the local folder of `modelscope:owner/name`, downloading the files that `wanted` selects if needed.

    Raises UserError if the model or dataset does not exist or cannot be reached.
    """
    name = text.removeprefix(MODELSCOPE_PREFIX)
    if not re.fullmatch(r"[\w.-]+/[\w.-]+", name) or ".." in name:
        raise UserError(
            "this is no name on ModelScope", where=text, fix=t("Write {prefix}owner/name.", MODELSCOPE_PREFIX)
        )
    folder = cache_home() / "modelscope" / kind / name
    if (folder / _COMPLETE_MARKER).is_file():
        return folder
    if is_offline():
        raise UserError("it is not on this machine yet", where=text, fix="Unset HF_HUB_OFFLINE to use the network.")
    folder.mkdir(parents=True, exist_ok=True)
    with _download_lock(folder), _explain_modelscope_errors(text):
        if not (folder / _COMPLETE_MARKER).is_file():
            _download(name, kind, folder, wanted, text)
    return folder


def _download(
    name: str, kind: RepositoryKind, folder: Path, select: Callable[[Sequence[str]], Sequence[str]], text: str
) -> None:
    with _create_client() as client:
        files = {file.path: file for file in _list_files(client, name, kind)}
        chosen = [files[path] for path in select(list(files))]
        if not chosen:
            raise UserError(
                "it has no files that can be used",
                where=text,
                fix=t("See {address}{kind}/{name}.", client.base_url, kind, name),
            )
        done = 0
        total = sum(file.size for file in chosen)
        with meter(progress_console(), t("{name}, MB", name), max(1, total // 10**6)) as progress:
            for file in chosen:
                for count in _download_file(client, name, kind, file, folder / file.path):
                    progress.at((done + count) // 10**6)
                done += file.size
    (folder / _COMPLETE_MARKER).write_text(json.dumps({file.path: file.sha256 for file in chosen}, indent=1))


def _create_client() -> Any:
    """Create a client for ModelScope, or the server in MODELSCOPE_ENDPOINT (formerly MODELSCOPE_DOMAIN).

    The user's token is sent to that server only.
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


def _list_files(client: Any, name: str, kind: RepositoryKind) -> list[_RemoteFile]:
    """List all files of a repository. Raises UserError for a path that escapes its folder."""
    if kind == "models":
        entries = _get_json(client, f"/api/v1/models/{name}/repo/files", Revision=_REVISION, Recursive="True")["Files"]
    else:
        dataset_id = _get_json(client, f"/api/v1/datasets/{name}")["Id"]
        entries = []
        page = 1
        while len(entries) == (page - 1) * _PAGE_SIZE:
            path = f"/api/v1/datasets/{dataset_id}/repo/tree"
            entries += _get_json(
                client, path, Revision=_REVISION, Root="/", Recursive="True", PageNumber=page, PageSize=_PAGE_SIZE
            )["Files"]
            page += 1
    files = [
        _RemoteFile(entry["Path"], int(entry.get("Size") or 0), entry.get("Sha256") or "")
        for entry in entries
        if entry["Type"] != "tree"
    ]
    for file in files:
        parts = PurePosixPath(file.path)
        if parts.is_absolute() or ".." in parts.parts or "\\" in file.path:
            raise UserError(
                t("the server names a file outside of the folder: {path!r}", file.path),
                where=f"{MODELSCOPE_PREFIX}{name}",
            )
    return files


def _get_json(client: Any, path: str, **parameters: Any) -> dict[str, Any]:
    response = client.get(path, params=parameters)
    response.raise_for_status()
    data = response.json().get("Data")
    if not isinstance(data, dict):
        raise ValueError("its answer has no data")
    return data


def _download_file(client: Any, name: str, kind: RepositoryKind, file: _RemoteFile, target: Path) -> Iterator[int]:
    """Download a file, resuming a partial download, and yield the number of bytes received so far."""
    import httpx2

    if target.is_file() and target.stat().st_size == file.size:
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    part = target.with_name(f"{target.name}.part")
    parameters = {"Revision": _REVISION, "FilePath": file.path}
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        downloaded = part.stat().st_size if part.exists() else 0
        headers = {"Accept-Encoding": "identity"}
        if downloaded:
            headers["Range"] = f"bytes={downloaded}-"
        try:
            with client.stream("GET", f"/api/v1/{kind}/{name}/repo", params=parameters, headers=headers) as response:
                response.raise_for_status()
                if response.status_code != 206:  # the server ignored the range
                    downloaded = 0
                with part.open("ab" if downloaded else "wb") as output:
                    for chunk in response.iter_bytes():
                        downloaded += output.write(chunk)
                        yield downloaded
            break
        except httpx2.TransportError:
            if attempt == _MAX_ATTEMPTS:
                raise
            time.sleep(attempt)
    if file.sha256 and file_sha256(part) != file.sha256:
        part.unlink()
        raise UserError(
            t("{path} arrived damaged", file.path),
            where=f"{MODELSCOPE_PREFIX}{name}",
            fix="Run the same command again.",
        )
    part.replace(target)


@contextmanager
def _download_lock(folder: Path) -> Iterator[None]:
    """Lock the folder, so that one process downloads while the run's other processes wait."""
    with (folder / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextmanager
def _explain_modelscope_errors(text: str) -> Iterator[None]:
    """Convert network and server errors to a UserError."""
    import httpx2

    try:
        yield
    except httpx2.HTTPStatusError as error:
        status = error.response.status_code
        if status in (400, 404):
            raise UserError("there is no such name on ModelScope", where=text, fix="Check the name.") from None
        fix = ""
        if status in (401, 403):
            fix = "If it is private, set MODELSCOPE_API_TOKEN to your token."
        raise UserError(t("ModelScope answers {status}", status), where=text, fix=fix) from None
    except httpx2.HTTPError as error:
        fix = "Check the network, and run the same command again: it continues the download."
        raise UserError(t("ModelScope cannot be reached: {error}", error), where=text, fix=fix) from None
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(
            t("ModelScope's answer is not understood: {error}", error), where=text, fix="Check MODELSCOPE_ENDPOINT."
        ) from None
