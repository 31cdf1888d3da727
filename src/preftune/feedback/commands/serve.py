"""`preftune serve`: models behind an OpenAI-compatible API on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.cli import options
from preftune.cli.commands import command
from preftune.config.missing import must_exist
from preftune.errors import UserError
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
    """Try models out through an OpenAI-compatible API on this machine, or give a reward model's scores to a training elsewhere."""
    must_exist(model=models)
    from preftune.feedback.commands import require, require_port

    require("fastapi", "uvicorn")
    require_port("127.0.0.1", port)
    import uvicorn

    from preftune.cli.console import say
    from preftune.config.model_name import hub_name
    from preftune.data.facts import open_facts
    from preftune.feedback.app.serve import create_api
    from preftune.feedback.app.speakers import LocalModel
    from preftune.models.load import is_reward_model, locate
    from preftune.runs.card import final_model
    from preftune.runs.other_programs import name_of, ways

    known = open_facts(facts) if facts else None
    for notice in known.notices if known else ():
        say(notice)
    found = [str(final_model(Path(word).expanduser())) if Path(word).expanduser().is_dir() else word for word in models]
    judges = [word for word in found if is_reward_model(locate(word))]
    if len(judges) > 1:
        raise UserError(
            "a server answers with one reward model", where=judges[1], fix="Serve each at a --port of its own."
        )
    words = [word for word in found if word not in judges]
    names = [name_of(word) for word in words]
    if len({*names}) < len(names):
        names = [name_of(word, letters=r"\w") for word in words]  # of every language
    served = {name: LocalModel(word) for name, word in zip(names, words, strict=True)}
    if len(served) < len(words):
        raise UserError("two models have the same name", where="RUN", fix="Give models in folders of different names.")
    if served:
        say(
            t(
                "Models: {names}\nAddress for OpenAI clients, with any key: http://127.0.0.1:{port}/v1",
                ", ".join(served),
                port,
            )
        )
        elsewhere = hub_name(words[0]) or words[0]
        command = next(way for way in ways(elsewhere, next(iter(served))) if way.name == "vLLM").commands.partition(
            "\n"
        )[0]
        say(t("Each model is loaded at its first question. For many users at once: {command}", command))
    judge = None
    if judges:
        from preftune.cli.api.models import load_reward

        judge = load_reward(judges[0]).opened.judge
        say(t("Rewards for training, also with OpenRLHF: judge=http://127.0.0.1:{port}/get_reward", port))
    uvicorn.run(create_api(served, judge, known), host="127.0.0.1", port=port, log_level="warning", server_header=False)
