"""`preftune score` and `preftune.score`: a judge's scores on responses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from preftune.cli import options
from preftune.cli.api.data import Data, Records, dataset
from preftune.cli.commands import command
from preftune.config.choices import Precision
from preftune.config.missing import must_exist
from preftune.data import formats
from preftune.language import t


def score(
    data: Data,
    judge: Any,
    *,
    attribute: str | None = None,
    output: str | Path | None = None,
    precision: Precision = "auto",
    max_length: int = 2048,
    tokens_per_microbatch: int = 4096,
    format: str = "auto",
    columns: formats.Columns | None = None,
    on_error: formats.OnError = "auto",
    limit: int | None = None,
) -> Records:
    """Add a judge's score to every response, as `preftune score` does.

    `judge` can also be a function, a list of judges, or a `Reward`. With `output`, a .jsonl file, scores are saved as they come, and the
    same call continues after a stop.

    judge: A reward model, a rule (final_answer, length, ... or module:function, file.py:function), or a .yaml file with a judge.
    attribute: Add the score under this name instead of replacing the existing ones.
    """
    from preftune.cli.api.errors import explained
    from preftune.cli.api.models import Reward, load_reward
    from preftune.judges.judge import header, without_score
    from preftune.judges.judge import score as score_all
    from preftune.runs.console import progress_console
    from preftune.runs.distributed import require_one_process
    from preftune.sampling.journal import partial, results_in, work_through

    require_one_process("preftune score")
    console = progress_console()
    with explained(), results_in(output) as path:
        examples = dataset(data, format=format, columns=columns, on_error=on_error, limit=limit, images=True).examples
        if not isinstance(judge, Reward):
            judge = load_reward(
                judge, precision=precision, max_length=max_length, tokens_per_microbatch=tokens_per_microbatch
            )
        with partial(path, header(examples, judge.opened)) as journal:
            scoring = lambda **progress: score_all(examples, judge.opened.judge, journal, attribute, **progress)
            scored = work_through(scoring, console, "records", len(examples))
            formats.write(scored, path)
    total, lacking = sum(len(e.responses) for e in scored), without_score(scored, attribute)
    rest = t(", {n} could not be scored", lacking) if lacking else ""
    why = t("; replies without a score: {unscored}", judge.opened.unscored) if judge.opened.unscored else ""
    console.print(t("{total} responses scored{rest}{why}", total - lacking, rest, why), soft_wrap=True)
    return Records(tuple(scored))


@command("preftune score samples.jsonl --judge runs/reward/final --output scored.jsonl")
@options.like(score)
def score_command(data: options.Files, output: options.Output, **given: Any) -> None:
    """Add a judge's score to every response. A stopped command continues."""
    must_exist(judge=given["judge"], data=data)
    from preftune.cli.console import progress_console

    score(data, output=output, **given)
    progress_console().print(f"[bold]{output}[/bold]", soft_wrap=True)
