"""Download models from the Hugging Face Hub, pin their commits, and explain Hub errors. Does not import torch."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from preftune.config.model_name import resolve_hub_id
from preftune.errors import UserError
from preftune.language import t

_METADATA_FILES = (
    *(
        "config.json",
        "adapter_config.json",
        "generation_config.json",
        "model.safetensors.index.json",
        "pytorch_model.bin.index.json",
    ),
    *(
        "tokenizer.json",
        "tokenizer_config.json",
        "special_tokens_map.json",
        "added_tokens.json",
        "chat_template.jinja",
        "chat_template.json",
    ),
    *("tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "vocab.json", "vocab.txt", "merges.txt"),
    *("preprocessor_config.json", "processor_config.json"),
)
"""The config, tokenizer and processor files that a model may have besides its weights."""
_WEIGHT_FILES = ("model.safetensors", "adapter_model.safetensors", "pytorch_model.bin")
"""The names of single-file weights. Sharded weights have an index file instead."""
_REACHABILITY_TIMEOUT = 5.0
"""Seconds within which the Hub must respond to count as reachable."""
_commits: dict[str, str] = {}


def pin_commit(name: str, commit: str) -> None:
    """Pin a model to this commit, so that a resumed run uses its original weights even if the Hub has newer ones."""
    _commits[name] = commit


def get_pinned_commit(model: str) -> str | None:
    """Return the commit of a Hub model whose files were opened, or None for any other model."""
    return _commits.get(resolve_hub_id(model))


@cache
def download_model(name: str, *, weights: bool) -> Path:
    """Return the local folder of `owner/name` or `owner/name@revision`, downloading files that are not cached.

    The weights are downloaded only with `weights`, showing size and progress. Raises UserError if the files are
    unavailable.
    """
    require_model(name)
    repository, _, revision = name.partition("@")
    with _explain_hub_errors(name):
        files = _RepositoryFiles(repository, revision or None, _commits.get(name))
        with _without_progress_bars():
            metadata_files = [path for path in map(files.get, _METADATA_FILES) if path]
        if not metadata_files:
            raise UserError("the Hub has no files of a language model there", where=name, fix="Check the name.")
        folder = metadata_files[0].parent
        _commits[name] = folder.name
        if weights and not any(map(files.get, _WEIGHT_FILES)):
            # The safetensors index comes first, if there is one.
            index = next((file for file in metadata_files if file.name.endswith(".index.json")), None)
            parts = _shard_names(index) if index else []
            if not parts or not all(map(files.get, parts)):
                raise UserError("the model's weights are not on this machine", where=name, fix=_offline_fix(repository))
    return folder


def _shard_names(index: Path) -> list[str]:
    """Return the names of the weight files that an index file lists."""
    return sorted(set(json.loads(index.read_text())["weight_map"].values()))


def is_cached(name: str) -> bool:
    """Return whether a model's safetensors files are in the local cache."""
    from huggingface_hub import try_to_load_from_cache

    index = try_to_load_from_cache(resolve_hub_id(name), "model.safetensors.index.json")
    files = _shard_names(Path(index)) if isinstance(index, str) else _WEIGHT_FILES[:1]
    return all(isinstance(try_to_load_from_cache(resolve_hub_id(name), file), str) for file in files)


class _RepositoryFiles:
    """The files of a model on the Hub, at `pinned_commit` if one is given."""

    def __init__(self, repository: str, revision: str | None, pinned_commit: str | None) -> None:
        from huggingface_hub import HfApi
        from huggingface_hub.errors import HfHubHTTPError

        self.repository = repository
        self.revision = pinned_commit or revision
        self.commit = pinned_commit
        self.names: set[str] | None = None
        # Offline, or on a mirror without listings, the files are requested one by one.
        with suppress(HfHubHTTPError, OSError):
            info = HfApi().model_info(repository, revision=revision)
            if pinned_commit in (None, info.sha) or self._head_commit(revision) == pinned_commit:
                self.revision = revision  # request by branch, because some mirrors do not know commits
                self.names = {file.rfilename for file in info.siblings or []}

    def _head_commit(self, revision: str | None) -> str | None:
        """Return the current commit of a branch's files, which on some mirrors differs from that of the listing."""
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        return get_hf_file_metadata(hf_hub_url(self.repository, "config.json", revision=revision)).commit_hash

    def get(self, name: str) -> Path | None:
        """Return the local path of a file, downloading it if needed, or None if the model has no such file."""
        from huggingface_hub import constants, hf_hub_download, try_to_load_from_cache
        from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError

        if self.names is not None and name not in self.names:
            return None
        cached = None
        if self.commit:
            cached = try_to_load_from_cache(self.repository, name, revision=self.commit)
        try:
            if isinstance(cached, str):
                path = Path(cached)
            else:
                path = Path(hf_hub_download(self.repository, name, revision=self.revision))
            # The first file fixes the commit of all the others.
            self.commit = self.commit or path.parents[name.count("/")].name
            return path
        except EntryNotFoundError as error:
            if isinstance(error, LocalEntryNotFoundError) and not constants.is_offline_mode():
                raise
            return None


@contextmanager
def _without_progress_bars() -> Iterator[None]:
    """Hide the Hub's progress bars, for small files."""
    from huggingface_hub.utils import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars

    if are_progress_bars_disabled():
        yield
        return
    disable_progress_bars()
    try:
        yield
    finally:
        enable_progress_bars()


@contextmanager
def _explain_hub_errors(name: str) -> Iterator[None]:
    """Convert any error of the Hub's libraries to a UserError."""
    from huggingface_hub.errors import HfHubHTTPError

    try:
        yield
    except UserError:
        raise
    except Exception as error:
        statuses = (
            cause.response.status_code for cause in _exception_chain(error) if isinstance(cause, HfHubHTTPError)
        )
        status = next(statuses, None)
        lines = str(error).strip().splitlines()
        text = lines[0][:300] if lines else type(error).__name__
        what = {
            401: t("the Hub shows no such model to you"),
            403: t("the Hub shows no such model to you"),
            404: t("the Hub has no such model or revision"),
        }.get(status or 0, t("the model could not be downloaded: {reason}", text))
        raise UserError(
            what, where=name, fix=suggest_hub_fix(error, name.partition("@")[0]) or "Check the name."
        ) from error


def is_offline() -> bool:
    """Return whether `HF_HUB_OFFLINE` forbids downloading models and data."""
    return os.environ.get("HF_HUB_OFFLINE", "").upper() in ("1", "ON", "YES", "TRUE")


@cache
def is_reachable() -> bool:
    """Return whether the Hub, or the mirror in HF_ENDPOINT, responds. If not, switch its libraries to offline mode.

    They would otherwise retry each file, which takes minutes.
    """
    import httpx2
    from huggingface_hub import constants, get_session

    try:
        get_session().head(constants.ENDPOINT, timeout=_REACHABILITY_TIMEOUT)
    except httpx2.TransportError:
        constants.HF_HUB_OFFLINE = True
        if "datasets" in sys.modules:
            sys.modules["datasets"].config.HF_HUB_OFFLINE = True
        return False
    return True


def require_model(name: str) -> None:
    """Raise UserError right away if a Hub model is neither cached nor downloadable."""
    from huggingface_hub import constants, try_to_load_from_cache

    if not constants.is_offline_mode() and is_reachable():
        return
    repository, _, revision = name.partition("@")
    for file in ("config.json", "adapter_config.json", "model_index.json"):
        if isinstance(try_to_load_from_cache(repository, file, revision=revision or None), str):
            return
    raise UserError("this model is not on this machine", where=name, fix=_offline_fix(repository))


def _offline_fix(page: str) -> str:
    from huggingface_hub.constants import ENDPOINT

    if is_offline():
        return "Unset HF_HUB_OFFLINE to use the network."
    name = page.removeprefix("datasets/")
    fix = "{address} cannot be reached: check the network, or set HF_ENDPOINT to the address of a mirror."
    return t(fix, ENDPOINT) + t(" On ModelScope the name may be modelscope:{name}.", name)


def _exception_chain(error: BaseException) -> list[BaseException]:
    """Return the error and its causes, with the root cause last."""
    causes = [error]
    while cause := causes[-1].__cause__ or causes[-1].__context__:
        causes.append(cause)
    return causes


def suggest_hub_fix(error: BaseException, page: str) -> str:
    """Suggest how to reach `page` (owner/name or datasets/owner/name). Empty unless access or the network failed."""
    import httpx2
    from huggingface_hub import get_token
    from huggingface_hub.errors import (
        GatedRepoError,
        HfHubHTTPError,
        LocalEntryNotFoundError,
        OfflineModeIsEnabled,
        RepositoryNotFoundError,
    )

    causes = _exception_chain(error)

    def has(*kinds: type[BaseException]) -> bool:
        return any(isinstance(cause, kinds) for cause in causes)

    if get_token() is None:
        login = t("run `hf auth login`")
    else:
        login = t("use a token with the right to it (`hf auth login`)")
    text = str(error)  # the datasets library drops the cause
    if has(GatedRepoError) or "is a gated dataset" in text:
        return t("Accept its terms on https://huggingface.co/{page}, and {login}.", page, login)
    if has(RepositoryNotFoundError) or "doesn't exist on the Hub" in text:
        return t("Check the name. If it is private, {login}.", login)
    codes = {cause.response.status_code for cause in causes if isinstance(cause, HfHubHTTPError)}
    if codes & {401, 403}:
        return t("Check the name. If it is private, {login}.", login)
    if 404 in codes:
        return "Check the name."
    if is_offline() or has(
        OfflineModeIsEnabled, httpx2.TransportError, LocalEntryNotFoundError, ConnectionError, TimeoutError
    ):
        return _offline_fix(page)
    return ""
