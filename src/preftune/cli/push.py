"""The command `preftune push`: upload a final model to the Hugging Face Hub."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.cli.common.commands import command
from preftune.errors import UserError
from preftune.language import t


@command("preftune push runs/dpo my-name/my-model", "preftune push runs/dpo/final my-name/my-model --private")
def push(
    folder: Annotated[
        Path, typer.Argument(metavar="FOLDER", help="A run, or the folder of a model.", show_default=False)
    ],
    repo: Annotated[str, typer.Argument(metavar="REPO", help="Name on the Hub: owner/name.", show_default=False)],
    private: Annotated[bool, typer.Option("--private", help="Make a new repository private.")] = False,
) -> None:
    """Upload a final model with its model card to the Hugging Face Hub."""
    from preftune.cli.common.console import print_result, progress_console
    from preftune.data.held_out import TRAINED_ON_FILE
    from preftune.hub.huggingface import suggest_hub_fix
    from preftune.runs.manifest import without_secrets
    from preftune.runs.model_card import CARD_FILE, adapt_card_for_hub, resolve_final_model
    from preftune.runs.usage_examples import read_score_formula

    model = resolve_final_model(folder)
    if not any((model / name).is_file() for name in ("config.json", "adapter_config.json")):
        raise UserError("there is no model here", where=str(model), fix="Give a finished run, or its final folder.")

    from httpx2 import HTTPError
    from huggingface_hub import HfApi, get_token
    from huggingface_hub.errors import HFValidationError

    if get_token() is None:
        raise UserError("you are not logged in to the Hugging Face Hub", fix="Run `hf auth login`, or set HF_TOKEN.")
    if not (model / CARD_FILE).is_file():
        progress_console().print(
            t("The model has no card ({card}): it is uploaded without one.", CARD_FILE), style="yellow"
        )
    api = HfApi()
    try:
        url = api.create_repo(repo, private=private or None, exist_ok=True)
        ignored = [
            ".*",
            CARD_FILE,
            TRAINED_ON_FILE,
        ]  # the last would reveal whether a given prompt was in the training data
        api.upload_folder(
            repo_id=url.repo_id,
            folder_path=model,
            commit_message="Upload model trained with Preftune",
            ignore_patterns=ignored,
        )
        if (model / CARD_FILE).is_file():
            text = adapt_card_for_hub(
                (model / CARD_FILE).read_text(encoding="utf-8"), url.repo_id, read_score_formula(model)
            )
            api.upload_file(
                repo_id=url.repo_id,
                path_or_fileobj=text.encode(),
                path_in_repo=CARD_FILE,
                commit_message="Upload its model card",
            )
    except (HTTPError, HFValidationError, OSError) as error:
        why = getattr(error, "server_message", None) or (str(error).strip() or type(error).__name__).splitlines()[0]
        fix = suggest_hub_fix(error, repo) or "Check the name and the rights of your token."
        raise UserError(t("the upload failed: {why}", without_secrets(why)), where=repo, fix=fix) from None
    print_result(str(url))
