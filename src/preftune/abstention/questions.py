"""`preftune questions`: generate synthetic question-answer pairs grounded in documents, for people to review."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.api.data import Records, encode_json_lines
from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.choices import Precision
from preftune.config.missing import check_paths_exist
from preftune.data.formats.native import to_native_row
from preftune.data.records import Example, Message
from preftune.data.retrieval import Retriever, open_retriever
from preftune.data.retrieval.documents import Passage
from preftune.errors import UserError
from preftune.language import t
from preftune.text import is_chinese
from preftune.utils.durable import write_atomically

if TYPE_CHECKING:
    from preftune.api.models import Model

_QUESTION_PROMPTS = {
    False: (
        "{text}\n\nWrite one short question that a customer asks and that this text answers. Write only the question."
    ),
    True: "{text}\n\n请写一个顾客会问、而且上面的文字能回答的简短问题。只写问题。",
}
_LABEL_PATTERN = re.compile(r"\W*(?:question|customer|问题|顾客)\W*[:：]\W*", re.IGNORECASE)
_MAX_NEW_TOKENS = 48
"""Maximum number of tokens in a question, and in an answer."""


def write_questions(
    facts: str | Path,
    model: Model,
    *,
    n: int = 50,
    output: str | Path | None = None,
    seed: int = 0,
    precision: Precision = "auto",
) -> Records:
    """Let a model write `n` questions to the documents in a folder, with their answers, as `preftune questions` does.

    Questions whose answers are not supported by the documents are left out, so there can be fewer than `n`.
    """
    from preftune.api.errors import translate_errors

    with translate_errors():
        records = Records(tuple(generate_questions(open_retriever(facts), model, n=n, seed=seed, precision=precision)))
        if output is not None:
            write_atomically(Path(output), b"".join(encode_json_lines(map(to_native_row, records))))
        return records


def generate_questions(
    facts: Retriever, model: Model, *, n: int = 50, seed: int = 0, precision: Precision = "auto"
) -> list[Example]:
    """Generate questions that the documents answer. Each has a `reference_answer`, and its source in `meta`."""
    from preftune.api.sampling import sample
    from preftune.judges.groundedness import GroundednessQuery, open_groundedness_judge
    from preftune.judges.hallucination import check_with_progress

    passages = facts.passages()
    if n < len(passages):
        passages = [passages[index * len(passages) // n] for index in range(n)]
    passage_by_question: dict[str, Passage] = {}
    settings: dict[str, Any] = {"max_new_tokens": _MAX_NEW_TOKENS, "precision": precision, "seed": seed}
    requests = [
        Example(_QUESTION_PROMPTS[is_chinese(passage.text)].format(text=passage), (), meta={"number": index})
        for index, passage in enumerate(passages)
    ]
    for generated in sample(model, requests, n=math.ceil(n / len(passages)), temperature=0.7, **settings):
        for response in generated.responses:
            question = _LABEL_PATTERN.sub("", response.text.strip().partition("\n")[0]).strip(' "*“”')
            if question.endswith(("?", "？")):
                passage_by_question.setdefault(question, passages[generated.meta["number"]])
    if not passage_by_question:
        raise UserError("the model wrote no questions", where=str(model), fix="Choose a larger one.")
    with_context = [Example(facts.add_context([Message("user", question)]), ()) for question in passage_by_question]
    queries = []
    for answered in sample(model, with_context, n=1, temperature=0, **settings):
        question = answered.question
        answer = answered.responses[0].text.strip()
        source = str(passage_by_question[question])
        queries.append(GroundednessQuery(question, answer, [source], facts.not_known(question)))
    examples = []
    for query, verdict in zip(queries, check_with_progress(open_groundedness_judge(), queries), strict=True):
        if verdict.claims and verdict.is_grounded:
            meta = {"source": passage_by_question[query.question].source}
            examples.append(Example(query.question, (), reference_answer=query.answer, meta=meta))
    return examples[:n]


@command("preftune questions documents --model smollm2 --output questions.jsonl")
@options.add_options_from(write_questions)
def questions_command(
    facts: Annotated[
        str, typer.Argument(metavar="DOCUMENTS", help="A folder with documents, or one of them.", show_default=False)
    ],
    model: Annotated[
        str,
        typer.Option(help="A folder, a Hub id, a .gguf file, smollm2, or https://HOST/v1#MODEL.", show_default=False),
    ],
    output: options.Output,
    n: Annotated[int, typer.Option("-n", min=1, help="Questions to write.")],
    **given: Any,
) -> None:
    """Let a model write questions about your documents, with answers taken from them."""
    check_paths_exist(model=model)
    from preftune.cli.common.console import print_result

    examples: Sequence[Example] = write_questions(facts, model, n=n, output=output, **given)
    print_result(
        t(
            "{n} questions: {output}. Read them before you use them: a model wrote them and their answers.",
            len(examples),
            output,
        )
    )
