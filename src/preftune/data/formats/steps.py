"""Process supervision formats, with step labels (PRM800K, Math-Shepherd, TRL) or error spans (Fine-grained RLHF)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from preftune.data.formats.fields import Row, build_example, require_list
from preftune.data.formats.turns import parse_prompt_value
from preftune.data.reasons import RowError
from preftune.data.records import Comparison, Example, Response, SpanLabel, StepLabel
from preftune.data.tables.values import parse_score

RIGHT = 1.0
NEUTRAL = 0.0
WRONG = -1.0
SHEPHERD_STEP_MARKER = "ки"
"""What Math-Shepherd writes after each step."""
_ERROR_TYPES = {"irrelevant", "redundant", "incoherent", "wrong-grounding", "unverifiable"}


class StepColumns(NamedTuple):
    """The columns of the question, the steps and the verdict, and a function from (verdict, step count) to labels."""

    prompt: str
    steps: str
    verdict: str
    labels: Callable[[Any, int], Sequence[float | None]]


def _labels_from_first_mistake(first: int) -> Callable[[Any, int], list[float | None]]:
    """Return a converter for verdicts that number the first wrong step from `first`.

    A null verdict means no mistake.
    """

    def labels(verdict: Any, count: int) -> list[float | None]:
        number = parse_score(verdict)
        if number is None:
            return [RIGHT] * count
        mistake = int(number) - first
        if not 0 <= mistake < count:
            raise RowError("bad_label", f"step {verdict} is wrong, of {count}")
        step_labels: list[float | None] = [None] * count  # the steps after the mistake are unknown
        step_labels[: mistake + 1] = [RIGHT] * mistake + [WRONG]
        return step_labels

    return labels


def _labels_from_wrong_steps(verdict: Any, count: int) -> list[float | None]:
    """Convert a list of the wrong steps, counted from 1. A few rows of PRMBench name steps past the end."""
    wrong = {int(n) for n in require_list(verdict, "error_steps")}
    return [WRONG if n in wrong else RIGHT for n in range(1, count + 1)]


def _labels_from_list(verdict: Any, count: int) -> list[float | None]:
    """Convert one label per step: true or false, a probability, or null."""
    labels = require_list(verdict, "labels")
    if len(labels) != count:
        raise RowError("bad_label", f"{len(labels)} labels for {count} steps")
    step_labels = []
    for label in labels:
        if isinstance(label, bool):
            label = float(label)
        step_labels.append(probability_to_step_label(parse_score(label)))
    return step_labels


def probability_to_step_label(right: float | None) -> float | None:
    """Return a step's label from the probability that it is right. 0 becomes WRONG, because label 0 means neutral."""
    return WRONG if right == 0 else right


_STEP_COLUMNS = (
    StepColumns("prompt", "completions", "labels", _labels_from_list),  # TRL
    StepColumns("input", "steps", "mistake_index", _labels_from_first_mistake(0)),  # BIG-Bench Mistake
    StepColumns(
        "problem", "student_incorrect_solution", "incorrect_index", _labels_from_first_mistake(0)
    ),  # StepVerify
    # MR-GSM8K
    StepColumns(
        "question", "model_output_steps", "model_output_solution_first_error_step", _labels_from_first_mistake(1)
    ),
    StepColumns("question", "modified_process", "error_steps", _labels_from_wrong_steps),  # PRMBench
)

LAYOUTS = tuple(known[:3] for known in _STEP_COLUMNS)


def parse_step_labels(row: Row) -> Example:
    """Parse one solution with a label for each step."""
    for layout in _STEP_COLUMNS:
        if all(name in row for name in layout[:3]):
            break
    else:
        raise RowError("missing_field", "steps and their labels")
    texts = [str(text).strip() for text in require_list(row[layout.steps], layout.steps)]
    steps = [
        StepLabel(text, label)
        for text, label in zip(texts, layout.labels(row[layout.verdict], len(texts)), strict=True)
        if text
    ]
    return build_example(row, parse_prompt_value(row[layout.prompt]), [build_solution(steps)], layout[:3])


def build_solution(steps: Sequence[StepLabel], *, finished: bool = True) -> Response:
    """Build a response with one step per line, labelled false if a step is wrong, true if all are right or neutral."""
    labels = [step.label for step in steps]
    is_right = None
    if WRONG in labels:
        is_right = False
    elif finished and None not in labels:
        is_right = True
    return Response("\n".join(step.text for step in steps), label=is_right, steps=tuple(steps), finished=finished)


def parse_math_shepherd(row: Row) -> Example:
    """Parse Math-Shepherd: `input` has the question and a marker after each step; `label` has + or - instead."""
    text = str(row["input"])
    labels = str(row["label"])
    *parts, _ = text.split(SHEPHERD_STEP_MARKER)
    question, first, rest = (parts or [""])[0].partition("Step 1:")
    if not first:
        raise RowError("missing_field", "Step 1:")
    steps: list[StepLabel] = []
    position = 0
    for part in parts:
        position += len(part)
        sign = labels[position : position + 1]
        label = {"+": RIGHT, "-": WRONG}.get(sign)
        if label is None:
            raise RowError("bad_label", f"{sign!r} after step {len(steps) + 1}, not + or -")
        step = part if steps else first + rest
        steps.append(StepLabel(step.strip(), label))
        position += 1
    return build_example(row, parse_prompt_value(question.strip()), [build_solution(steps)], ("input", "label"))


def parse_prm800k(row: Row) -> Example:
    """Parse PRM800K: the annotator's solution, and a response per alternative step, with only that step labelled."""
    question = row["question"]
    if not isinstance(question, dict) or "problem" not in question:
        raise RowError("missing_field", "question.problem")
    path: list[StepLabel] = []
    others: list[Response] = []
    for step in row["label"]["steps"]:
        chosen = step.get("chosen_completion")
        taken = None
        for n, completion in enumerate(step["completions"] or ()):
            labelled = StepLabel(completion["text"].strip(), parse_score(completion.get("rating")))
            if n == chosen:
                taken = labelled
            elif labelled.label is not None:
                others.append(build_solution([*(StepLabel(before.text) for before in path), labelled], finished=False))
        if taken is None and step.get("human_completion"):
            written = step["human_completion"]
            text = written["text"] if isinstance(written, dict) else str(written)
            taken = StepLabel(text.strip())
        if taken is None:
            break
        path.append(taken)
    finished = row["label"].get("finish_reason") == "solution"
    responses = others
    if any(before.label is not None for before in path):
        responses = [build_solution(path, finished=finished), *others]
    answer = question.get("ground_truth_answer")
    if answer is not None:
        answer = str(answer)
    return build_example(
        row, parse_prompt_value(question["problem"]), responses, ("question", "label"), reference_answer=answer
    )


def parse_fine_grained(row: Row) -> Example:
    """Parse Fine-grained RLHF: four answers compared with each other, with the errors of the first one as spans."""
    texts = [str(row[f"prediction {n}"]) for n in range(1, 5)]
    spans = []
    for error in row["feedback"]["errors"]:
        kind = str(error["error type"]).casefold()
        spans.append(SpanLabel(int(error["start"]), min(int(error["end"]), len(texts[0])), kind, 1.0))
    first = Response(texts[0], spans=tuple(spans), meta={"spans": sorted(_ERROR_TYPES)})
    pairs = [(i, j) for i in range(4) for j in range(i + 1, 4)]
    outcomes = {0: 0.5, 1: 1.0, 2: 0.0}
    comparisons = tuple(
        Comparison(i, j, outcomes[verdict]) for (i, j), verdict in zip(pairs, row["preference"], strict=True)
    )
    passages = "\n\n".join(" ".join(map(str, sentences)) for _, *sentences in row.get("passages") or ())
    prompt = "\n\n".join(part for part in (passages, str(row["question"])) if part)
    used = ("question", "passages", "feedback", "preference", "gold", *(f"prediction {n}" for n in range(1, 5)))
    return build_example(row, prompt, [first, *map(Response, texts[1:])], used, comparisons=comparisons)
