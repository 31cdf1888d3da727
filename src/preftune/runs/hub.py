"""Models on the Hugging Face Hub: their names, their files, and what a user can do after an error. No torch."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from preftune.config.model_name import hub_name
from preftune.errors import UserError
from preftune.language import t

_FILES = (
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
"""What a model may have beside its weights, and programs read."""
_WEIGHTS = ("model.safetensors", "adapter_model.safetensors", "pytorch_model.bin")
"""Names of weights in one file. Weights in several have an index beside them."""
_PATIENCE = 5.0
"""Seconds in which the Hub must answer at all."""
_commits: dict[str, str] = {}


def go_on_with(name: str, commit: str) -> None:
    """Use this commit of a model from now on: a run goes on with the weights that it began with, also if newer ones are on the Hub."""
    _commits[name] = commit


def commit_of(model: str) -> str | None:
    """The commit of a model of the Hub whose files were opened; None for any other."""
    return _commits.get(hub_name(model))


@cache
def model_folder(name: str, *, weights: bool) -> Path:
    """The folder with the files of `owner/name` or `owner/name@revision`. They are downloaded if they are not on this machine.

    The weights come only when they are needed, with their size and progress. Raises UserError where there is no way to the files.
    """
    require_model(name)
    repository, _, revision = name.partition("@")
    with _explained(name):
        files = _Files(repository, revision or None, _commits.get(name))
        with _silent():
            found = [path for path in map(files.get, _FILES) if path]
        if not found:
            raise UserError("the Hub has no files of a language model there", where=name, fix="Check the name.")
        folder = found[0].parent
        _commits[name] = folder.name
        if weights and not any(map(files.get, _WEIGHTS)):
            index = next(
                (file for file in found if file.name.endswith(".index.json")), None
            )  # safetensors, if there are any
            parts = sorted(set(json.loads(index.read_text())["weight_map"].values())) if index else []
            if not parts or not all(map(files.get, parts)):
                raise UserError(
                    "the model's weights are not on this machine", where=name, fix=_without_network(repository)
                )
    return folder


def is_here(name: str) -> bool:
    """Whether a model's safetensors are on this machine already."""
    from huggingface_hub import try_to_load_from_cache

    index = try_to_load_from_cache(hub_name(name), "model.safetensors.index.json")
    files = set(json.loads(Path(index).read_text())["weight_map"].values()) if isinstance(index, str) else _WEIGHTS[:1]
    return all(isinstance(try_to_load_from_cache(hub_name(name), file), str) for file in files)


class _Files:
    """The files of a model on the Hub, of the commit that a run `began_with` if there is one."""

    def __init__(self, repository: str, revision: str | None, began_with: str | None) -> None:
        from huggingface_hub import HfApi
        from huggingface_hub.errors import HfHubHTTPError

        self.repository, self.revision, self.commit = repository, began_with or revision, began_with
        self.names: set[str] | None = None
        with suppress(
            HfHubHTTPError, OSError
        ):  # offline, or a mirror that lists nothing: its files are asked for one by one
            info = HfApi().model_info(repository, revision=revision)
            if (
                began_with in (None, info.sha) or self._newest(revision) == began_with
            ):  # by its branch, since some mirrors know no commits
                self.revision, self.names = revision, {file.rfilename for file in info.siblings or []}

    def _newest(self, revision: str | None) -> str | None:
        """The commit that the files of a branch have now, which on some mirrors is not the one of the list."""
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        return get_hf_file_metadata(hf_hub_url(self.repository, "config.json", revision=revision)).commit_hash

    def get(self, name: str) -> Path | None:
        """The file on this machine; None if the model has none of this name."""
        from huggingface_hub import constants, hf_hub_download, try_to_load_from_cache
        from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError

        if self.names is not None and name not in self.names:
            return None
        kept = try_to_load_from_cache(self.repository, name, revision=self.commit) if self.commit else None
        try:
            found = Path(
                kept if isinstance(kept, str) else hf_hub_download(self.repository, name, revision=self.revision)
            )
            self.commit = (
                self.commit or found.parents[name.count("/")].name
            )  # the first file decides of which commit the others are
            return found
        except EntryNotFoundError as error:
            if isinstance(error, LocalEntryNotFoundError) and not constants.is_offline_mode():
                raise
            return None


@contextmanager
def _silent() -> Iterator[None]:
    """No bars for small files."""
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
def _explained(name: str) -> Iterator[None]:
    """One UserError of whatever the Hub's libraries raise."""
    from huggingface_hub.errors import HfHubHTTPError

    try:
        yield
    except UserError:
        raise
    except Exception as error:
        status = next((one.response.status_code for one in _causes(error) if isinstance(one, HfHubHTTPError)), None)
        text = str(error).strip().splitlines()[0][:300] if str(error).strip() else type(error).__name__
        what = {
            401: t("the Hub shows no such model to you"),
            403: t("the Hub shows no such model to you"),
            404: t("the Hub has no such model or revision"),
        }.get(status or 0, t("the model could not be downloaded: {reason}", text))
        raise UserError(what, where=name, fix=way_on(error, name.partition("@")[0]) or "Check the name.") from error


def is_offline() -> bool:
    """Whether the user forbids to use the network for models and data."""
    return os.environ.get("HF_HUB_OFFLINE", "").upper() in ("1", "ON", "YES", "TRUE")


@cache
def is_reachable() -> bool:
    """Whether the Hub, or the mirror in HF_ENDPOINT, answers. If not, its libraries use at once what is on this machine.

    They would try each file again and again, which takes minutes.
    """
    import httpx2
    from huggingface_hub import constants, get_session

    try:
        get_session().head(constants.ENDPOINT, timeout=_PATIENCE)
    except httpx2.TransportError:
        constants.HF_HUB_OFFLINE = True
        if "datasets" in sys.modules:
            sys.modules["datasets"].config.HF_HUB_OFFLINE = True
        return False
    return True


def require_model(name: str) -> None:
    """Raises UserError at once if a model of the Hub is neither on this machine nor can be downloaded."""
    from huggingface_hub import constants, try_to_load_from_cache

    if not constants.is_offline_mode() and is_reachable():
        return
    repository, _, revision = name.partition("@")
    cached = lambda file: try_to_load_from_cache(repository, file, revision=revision or None)
    if not any(isinstance(cached(file), str) for file in ("config.json", "adapter_config.json", "model_index.json")):
        raise UserError("this model is not on this machine", where=name, fix=_without_network(repository))


def _without_network(page: str) -> str:
    from huggingface_hub.constants import ENDPOINT

    if is_offline():
        return "Unset HF_HUB_OFFLINE to use the network."
    name = page.removeprefix("datasets/")
    fix = "{address} cannot be reached: check the network, or set HF_ENDPOINT to the address of a mirror."
    return t(fix, ENDPOINT) + t(" On ModelScope the name may be modelscope:{name}.", name)


def _causes(error: BaseException) -> list[BaseException]:
    """The error and what led to it, the first cause last."""
    causes = [error]
    while cause := causes[-1].__cause__ or causes[-1].__context__:
        causes.append(cause)
    return causes


def way_on(error: BaseException, page: str) -> str:
    """How to get to `page` (owner/name, or datasets/owner/name) after this error; empty if it is not about access or the network."""
    import httpx2
    from huggingface_hub import get_token
    from huggingface_hub.errors import (
        GatedRepoError,
        HfHubHTTPError,
        LocalEntryNotFoundError,
        OfflineModeIsEnabled,
        RepositoryNotFoundError,
    )

    causes = _causes(error)
    has = lambda *kinds: any(isinstance(one, kinds) for one in causes)
    login = t("run `hf auth login`" if get_token() is None else "use a token with the right to it (`hf auth login`)")
    text = str(error)  # the library datasets drops the cause
    if has(GatedRepoError) or "is a gated dataset" in text:
        return t("Accept its terms on https://huggingface.co/{page}, and {login}.", page, login)
    if has(RepositoryNotFoundError) or "doesn't exist on the Hub" in text:
        return t("Check the name. If it is private, {login}.", login)
    codes = {one.response.status_code for one in causes if isinstance(one, HfHubHTTPError)}
    if codes & {401, 403}:
        return t("Check the name. If it is private, {login}.", login)
    if 404 in codes:
        return "Check the name."
    if is_offline() or has(
        OfflineModeIsEnabled, httpx2.TransportError, LocalEntryNotFoundError, ConnectionError, TimeoutError
    ):
        return _without_network(page)
    return ""
