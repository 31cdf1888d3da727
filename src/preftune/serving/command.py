"""`preftune serve`: serve models through a local OpenAI-compatible API, and a reward model for remote training."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.missing import check_paths_exist
from preftune.errors import UserError
from preftune.feedback.requirements import require_free_port, require_packages
from preftune.language import t


@command(
    "preftune serve runs/dpo",
    "preftune serve runs/dpo smollm2 --port 8080",
    "preftune serve runs/dpo --facts documents",
)
def serve(
    models: Annotated[
        list[str],
        typer.Argument(
            metavar="RUN...", help="Runs, or any models: folders, Hub ids, .gguf files or smollm2.", show_default=False
        ),
    ],
    port: Annotated[int, typer.Option(min=1, max=65535, help="Port to listen on.")] = 8001,
    facts: options.Facts = None,
) -> None:
    """Serve models through a local OpenAI-compatible API, or serve a reward model's scores to a training run."""
    check_paths_exist(model=models)
    require_packages("fastapi", "uvicorn")
    require_free_port("127.0.0.1", port)
    import uvicorn

    from preftune.cli.common.console import print_result
    from preftune.config.model_name import resolve_hub_id
    from preftune.data.retrieval import open_retriever
    from preftune.models.load import is_reward_model, locate_model
    from preftune.runs.model_card import resolve_final_model
    from preftune.runs.usage_examples import build_usage_examples, portable_model_name
    from preftune.serving.backends import LocalModel
    from preftune.serving.server import create_api

    retriever = None
    if facts:
        retriever = open_retriever(facts)
    if retriever:
        for notice in retriever.notices:
            print_result(notice)
    locations = []
    for model in models:
        path = Path(model).expanduser()
        locations.append(str(resolve_final_model(path)) if path.is_dir() else model)
    reward_models = [location for location in locations if is_reward_model(locate_model(location))]
    if len(reward_models) > 1:
        raise UserError(
            "a server answers with one reward model", where=reward_models[1], fix="Serve each at a --port of its own."
        )
    policies = [location for location in locations if location not in reward_models]
    names = [portable_model_name(location) for location in policies]
    if len(set(names)) < len(names):
        names = [
            portable_model_name(location, letters=r"\w") for location in policies
        ]  # keep the letters of every script
    served = {name: LocalModel(location) for name, location in zip(names, policies, strict=True)}
    if len(served) < len(policies):
        raise UserError("two models have the same name", where="RUN", fix="Give models in folders of different names.")
    if served:
        print_result(
            t(
                "Models: {names}\nAddress for OpenAI clients, with any key: http://127.0.0.1:{port}/v1",
                ", ".join(served),
                port,
            )
        )
        first_model = resolve_hub_id(policies[0]) or policies[0]
        vllm = next(way for way in build_usage_examples(first_model, next(iter(served))) if way.name == "vLLM")
        command = vllm.commands.partition("\n")[0]
        print_result(t("Each model is loaded at its first question. For many users at once: {command}", command))
    judge = None
    if reward_models:
        from preftune.api.models import load_reward

        judge = load_reward(reward_models[0]).opened.judge
        print_result(t("Rewards for training, also with OpenRLHF: judge=http://127.0.0.1:{port}/get_reward", port))
    api = create_api(served, judge, retriever)
    uvicorn.run(api, host="127.0.0.1", port=port, log_level="warning", server_header=False)
