"""Formats with several responses to one prompt: in a list or side by side, with scores, ranks, or who found which better."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import combinations
from typing import Any, NamedTuple

from preftune.data.formats.fields import Row, example, judged, need, need_list, prompt_in, ranking, score
from preftune.data.formats.turn_labels import read_turn_feedback
from preftune.data.formats.turns import (
    as_turns,
    exchanges,
    in_turn,
    last_turns,
    messages,
    prompt_of,
    response_of,
    text_of,
    transcripts,
    without_response,
)
from preftune.data.reasons import RowError
from preftune.data.records import Comparison, Example, Message, Response
from preftune.data.tables.models import by_model
from preftune.data.tables.names import ATTRIBUTES, SIDE_WORDS, column_names, plain_name
from preftune.data.tables.values import is_missing, is_truth, structure, truth
from preftune.data.tables.verdicts import best, is_both_bad, is_skip, legend, on_screen, ranks, towards_first, worst

# --- in a list ---------------------------------------------------------------------------------------------------------------------------

_TEXTS = (*column_names("response"), "text", "content")
_RANKS, _SCORES, _LISTED_SCORES = ("rank", "ranking"), ("score", "rating", "reward"), ("scores", "rewards", "ratings")


def has_objects(row: Row) -> bool:
    """Whether the row has a prompt, and a list of responses that have their own ranks, scores or models."""
    about = {"model", *_RANKS, *_SCORES}
    lists = [items for name in column_names("responses") if isinstance(items := row.get(name), list) and items]
    are_judged = lambda items: all(isinstance(item, Mapping) and not about.isdisjoint(item) for item in items)
    have_texts = lambda items: any(all(isinstance(item.get(name), str | list) for item in items) for name in _TEXTS)
    return not {*column_names("prompt")}.isdisjoint(row) and any(are_judged(items) and have_texts(items) for items in lists)


def listed(row: Row) -> Example:
    """Responses in a list: texts with lists of scores or ranks beside them (RRHF, distilabel), or objects that have their own (Nectar,
    UltraFeedback, NeMo RL), or texts by their domains (DSP). Rank 1 is the best, or 0 if there is one.
    """
    prompt, used = prompt_in(row)
    column = next((name for name in column_names("responses") if isinstance(row.get(name), list | Mapping)), None)
    if column is None:
        raise RowError("wrong_type", "there is no list of responses")
    said, asked = row[column], row[used[0]]
    items = [{"text": text, "domain": domain} for domain, text in said.items()] if isinstance(said, Mapping) else said
    replies = _with_labels([_reply(item, asked) for item in items], row.get("labels"))
    if items and isinstance(said, list) and all(isinstance(item, Mapping) and "role" not in item for item in items):
        places = [next((item[name] for name in _RANKS if name in item), None) for item in items]
        responses = judged(replies, scores=[*map(_points, items)], ranks=places, best=0 if 0 in places else 1)
        return example(row, prompt, responses, (column, *used))
    if used == ("query",):
        prompt = as_turns(prompt)
    elif used == ("messages",):
        prompt = without_response(as_turns(prompt), replies)
    scores = next((name for name in _LISTED_SCORES if isinstance(row.get(name), list)), "scores")
    return example(row, prompt, judged(replies, scores=row.get(scores), ranks=row.get("ranks")), (column, *used, scores, "ranks"))


def _reply(item: Any, asked: Any) -> Response:
    """A response that is a text or a message, or an object with its text, its model and more."""
    if not isinstance(item, Mapping) or "role" in item:
        return response_of(item, asked)
    text = next((name for name in _TEXTS if name in item), None)
    if text is None:
        raise RowError("missing_field", "a response without its text")
    more = {name: value for name, value in item.items() if name not in (text, "model", *_RANKS, *_SCORES, *_WHOLE) and value}
    response = replace(response_of(item[text], asked), label=read_turn_feedback(item).label, meta=more)
    return by_model(response, item.get("model"))


def _with_labels(responses: list[Response], labels: Any) -> list[Response]:
    """The responses with the labels of a parallel list, if that has true or false for each of them."""
    if not isinstance(labels, list) or len(labels) != len(responses):
        return responses
    if not all(is_truth(value) or is_missing(value) for value in labels):
        return responses
    return [replace(response, label=truth(value)) for response, value in zip(responses, labels, strict=True)]


_WHOLE = {"overall_score": "overall", "fine-grained_score": "fine_grained"}


def _points(item: Mapping[str, Any]) -> Any:
    """The score of an object; of UltraFeedback's those by aspect."""
    ratings = {name: item.get(column) for column, name in _WHOLE.items()} | dict(item.get("annotations") or {})
    known = {name: score(rating.get("Rating") if isinstance(rating, Mapping) else rating) for name, rating in ratings.items()}
    by_aspect = {name: value for name, value in known.items() if value is not None}
    return by_aspect or next((item[name] for name in _SCORES if name in item), None)


def pro(row: Row) -> Example:
    """PRO: a prefix, a suffix and a reward for each response. A prefix is a text, or a list of texts to join."""
    prefixes, suffixes, rewards = (need_list(value, name) for value, name in zip(need(row, *_PRO), _PRO, strict=True))
    prompts = ["".join(prefix) if isinstance(prefix, list) and all(isinstance(p, str) for p in prefix) else prefix for prefix in prefixes]
    if len(prompts) != len(suffixes):
        raise RowError("wrong_response_count", f"{len(prompts)} prefixes and {len(suffixes)} suffixes")
    if any(prompt != prompts[0] for prompt in prompts):
        raise RowError("prompts_differ")
    more = {name: value for name, value in row.items() if name not in _PRO}
    return listed({**more, "prompt": prompts[0] if prompts else "", "responses": suffixes, "scores": rewards})


_PRO = ("prefix", "suffix", "reward")


def hh(row: Row) -> Example:
    """Anthropic HH: `chosen` and `rejected` are whole transcripts."""
    chosen, rejected = (text_of(value, field="a transcript") for value in need(row, "chosen", "rejected"))
    if not chosen.strip() or not rejected.strip():
        raise RowError("empty_response", "a whole transcript is blank")
    if chosen == rejected:
        raise RowError("identical_responses")
    prompt, (better, worse) = transcripts((chosen, rejected))
    return ranking(row, prompt, [better], [worse], ("chosen", "rejected"))


def text_score(row: Row) -> Example:
    """DSP, APO and WebGPT: whole transcripts in `text` and their scores in `score`."""
    texts, scores = (need_list(value, name) for value, name in zip(need(row, "text", "score"), ("text", "score")))
    if len(texts) < 2:
        raise RowError("wrong_response_count", f"{len(texts)} texts")
    prompt, replies = transcripts([text_of(text) for text in texts])
    return example(row, prompt, judged(replies, scores=scores), ("text", "score"))


def oasst(row: Row) -> Example:
    """Open Assistant: the first message of a conversation record and the ranked replies to it, without deleted ones."""
    opening = row["prompt"]
    (text,) = need(opening, "text")
    replies = [reply for reply in opening["replies"] if isinstance(reply, Mapping) and not reply.get("deleted")]
    texts = [Response(text_of(*need(reply, "text"))) for reply in replies]
    responses = judged(texts, ranks=[reply.get("rank") for reply in replies], best=0)
    return example(row, (Message("user", text_of(text)),), responses, ("prompt", "tree_state"))


def find_unread_oasst_labels(row: Row) -> set[str]:
    """Return the labels in an Open Assistant tree that `oasst` does not read: ranks below the first replies, and failed reviews."""
    replies = [reply for reply in row["prompt"]["replies"] if isinstance(reply, Mapping) and not reply.get("deleted")]
    unread = {"prompt.replies.review_result" for reply in replies if reply.get("review_result") is False}
    if any(map(_has_ranked_descendant, replies)):
        unread.add("prompt.replies.replies.rank")
    return unread


def _has_ranked_descendant(message: Mapping[str, Any]) -> bool:
    replies = message.get("replies")
    children = [reply for reply in replies if isinstance(reply, Mapping)] if isinstance(replies, list) else []
    return any(child.get("rank") is not None or _has_ranked_descendant(child) for child in children)


# --- side by side ------------------------------------------------------------------------------------------------------------------------

_RATINGS = ("helpfulness", "correctness", "coherence", "complexity", "verbosity")


class PairColumns(NamedTuple):
    """Columns of the prompt, the two responses and the verdicts. `outcome` gives 1 if the first response is better, 0 if the second is."""

    prompt: str
    first: str
    second: str
    verdicts: tuple[str, ...]
    outcome: Callable[[float], float]

    @property
    def columns(self) -> tuple[str, ...]:
        """All columns."""
        return self.prompt, self.first, self.second, *self.verdicts


def _choice(first: int, second: int) -> Callable[[float], float]:
    """The number of the better response; any other number is a tie."""
    return lambda verdict: {first: 1.0, second: 0.0}.get(int(verdict), 0.5)


def _strength(verdict: float) -> float:
    """-3: the first is much better, 3: the second is, 0: a tie."""
    return 0.5 if verdict == 0 else float(verdict < 0)


def _probability(verdict: float) -> float:
    """AlpacaEval: 1 plus the probability that the second is better; 0 is a tie too."""
    return 0.5 if verdict == 0 else 2 - verdict


PUBLISHED = (
    PairColumns("instruction", "output_1", "output_2", ("preference",), _probability),  # AlpacaEval
    PairColumns("input", "output_1", "output_2", ("label",), _choice(1, 2)),  # LLMBar
    PairColumns("prompt", "response 1", "response 2", ("label",), _choice(0, 1)),  # Auto-J
    PairColumns("instruction", "response1", "response2", ("annotator1", "annotator2", "annotator3"), _choice(1, 2)),  # PandaLM
    PairColumns("context", "response1", "response2", ("overall_preference",), _strength),  # HelpSteer3
    PairColumns("prompt", "response_1", "response_2", ("preference_strength",), _strength),  # HelpSteer2
    PairColumns("prompt", "response_0", "response_1", ("better_response_id",), _choice(0, 1)),  # PKU-SafeRLHF
    PairColumns("history", "human_ref_A", "human_ref_B", ("labels",), _choice(1, 0)),  # Stanford Human Preferences
)
"""Data sets whose verdicts are numbers with a meaning of their own."""
LAYOUTS = tuple(layout.columns for layout in PUBLISHED)
_OF_TABLES = ("winner", "winner_column", "loser", "strength", "margin", "votes_tie", "order", "first_shown", "swapped")
"""Fields of tables with what people said of all responses, and of the order on the screen."""


@lru_cache
def published_columns(columns: frozenset[str]) -> PairColumns | None:
    """The published data set that has these columns."""
    return next((layout for layout in PUBLISHED if columns.issuperset(layout.columns)), None)


def _models(row: Row) -> tuple[Any, Any]:
    """The models that wrote the responses: AlpacaEval's `generator_1`, Arena's `model_a`, PandaLM's `cmp_key` as "one_other"."""
    first, _, second = str(row.get("cmp_key") or "").partition("_")
    return row.get("generator_1") or row.get("model_a") or first or None, row.get("generator_2") or row.get("model_b") or second or None


def compared(row: Row) -> Example:
    """Several responses and who found which better. Ties stay ties; without a verdict there is no comparison."""
    layout = published_columns(frozenset(row))
    if layout is None or "winner" in row:  # named by the user
        return _table_row(row)
    prompt, used = prompt_in(row, layout.prompt)
    sides_of = zip((layout.first, layout.second), _models(row), strict=True)
    responses = [by_model(response_of(row[name], field=name), model) for name, model in sides_of]
    comparisons = []
    for name in layout.verdicts:
        try:
            verdict = score(row[name])
        except RowError:  # people write such tables too, with words
            return _table_row(row)
        if verdict is None:
            raise RowError("not_judged", f"{name} is {row[name]!r}")
        strength = abs(verdict) if layout.outcome is _strength and verdict else None
        annotator = name if len(layout.verdicts) > 1 else None
        comparisons.append(Comparison(0, 1, layout.outcome(verdict), strength=strength, annotator=annotator))
    return example(row, prompt, responses, (*layout.columns, *used), comparisons=tuple(comparisons))


def without_response_metadata(row: Row) -> Row:
    """Remove columns such as `response_0_source` from a table's row: they describe a response, and are none themselves."""
    if published_columns(frozenset(row)) is not None and "winner" not in row:
        return row
    return {name: value for name, value in row.items() if not _is_response_metadata(name)}


def _is_response_metadata(column: str) -> bool:
    side = column.removeprefix("response_")
    return side != column and side not in SIDE_WORDS and not side.isdigit()


def _table_row(row: Row) -> Example:
    """A row of a table: `response_a`, `response_b` with their models, scores, ranks and votes, and a verdict."""
    names = tuple(name.removeprefix("response_") for name in row if name.startswith("response_"))
    if len(names) < 2:
        raise RowError("missing_field", "two responses")
    prompt, used = prompt_in(row)
    fields = {what: [row.get(f"{what}_{name}") for name in names] for what in ("response", "model", "score", "rank", "votes", "label")}
    replies = [response_of(text, field=f"response_{name}") for name, text in zip(names, fields["response"], strict=True)]
    replies = list(map(by_model, replies, fields["model"]))
    responses = judged(replies, scores=fields["score"], ranks=fields["rank"])
    if all(response.score is None for response in responses):
        rated = [{attribute: score(row.get(f"{attribute}_{name}")) for attribute in ATTRIBUTES} for name in names]
        by_attribute = [{attribute: value for attribute, value in ratings.items() if value is not None} or None for ratings in rated]
        responses = [replace(response, score=ratings) for response, ratings in zip(responses, by_attribute, strict=True)]
    texts, models = tuple(response.text for response in responses), tuple(fields["model"])
    verdict, strength = row.get("winner"), score(row.get("strength", row.get("margin")))
    if on_screen(verdict, names, row):
        raise RowError("unclear_verdict", f"{verdict!r}, and the second was shown first")
    scale = legend(str(row.get("winner_column", "")), names, models)
    if scale and (place := towards_first(verdict, scale)) is not None:
        verdict, strength = names[place < 0] if place else "tie", strength or abs(place) or None
    if isinstance(verdict, str) and (places := ranks(verdict, names)):
        responses = [replace(response, rank=place) for response, place in zip(responses, places, strict=True)]
        verdict = None
    responses = [replace(r, label=truth(value) if is_truth(value) else None) for r, value in zip(responses, fields["label"], strict=True)]
    votes, ties = [_vote(value) for value in fields["votes"]], _vote(row.get("votes_tie"))
    comparisons = [] if is_skip(verdict) else _won(best(verdict, names, texts, models), len(names), strength)
    if not is_missing(row.get("loser")):
        comparisons += [one for one in _won(worst(row["loser"], names, texts, models), len(names), worst=True) if one not in comparisons]
    if len(votes) == 2 and None in fields["votes"] and any(map(is_truth, fields["votes"])):  # `Is A better?`
        votes = [1 - sum(votes) if value is None else vote for value, vote in zip(fields["votes"], votes, strict=True)]
    if not comparisons and len(votes) == 2 and any((*votes, ties)):
        comparisons = [Comparison(0, 1, (votes[0] + ties / 2) / (sum(votes) + ties))]
    said = {field.removeprefix("winner."): vote for field, vote in row.items() if field.startswith("winner.") and not is_skip(vote)}
    for judge, vote in said.items():
        comparisons += [replace(comparison, annotator=judge) for comparison in _won(best(vote, names, texts, models), len(names))]
    if any(map(is_both_bad, (row.get("winner"), *said.values()))):
        responses = _bad(responses)
    of_each = (f"{what}_{name}" for what in (*fields, *ATTRIBUTES) for name in names)
    used = (*used, *_OF_TABLES, *of_each, *(f"winner.{one}" for one in said))
    return example(row, prompt, responses, used, comparisons=tuple(comparisons))


def _bad(responses: Sequence[Response]) -> list[Response]:
    """Responses that somebody called bad: a tie of them is no reason to learn one."""
    return [replace(one, label=False) if one.label is None else one for one in responses]


def _vote(value: Any) -> float:
    """How many people prefer a response; 1 for a mark such as `x` or `yes` in a column `A is better`."""
    if str(value).strip().lower() == "x":
        return 1.0
    return float(bool(truth(value))) if is_missing(value) or is_truth(value) else score(value) or 0.0


def _won(named: int | None, count: int, strength: float | None = None, *, worst: bool = False) -> list[Comparison]:
    """The comparisons that a verdict makes: the best response, or the `worst`, with each other one; or ties."""
    if named is None:
        return [Comparison(i, j, 0.5) for i, j in combinations(range(count), 2)]
    others = [other for other in range(count) if other != named]
    if worst:
        return [Comparison(other, named) for other in others]
    if count == 2:
        return [Comparison(0, 1, float(named == 0), strength=strength)]
    return [Comparison(named, other, strength=strength) for other in others]


def paddlenlp_preference(row: Row) -> Example:
    """PaddleNLP: `src` and `tgt` are alternating turns. The best entry in `response` has the highest `sort`; for KTO there is only one."""
    src, tgt, response, sort = need(row, "src", "tgt", "response", "sort")
    prompt, used = exchanges(src, tgt, asks=True), ("src", "tgt", "response", "sort")
    responses = [response_of(text) for text in need_list(response, "response")]
    if not responses:
        raise RowError("wrong_response_count", "there is no response")
    known = [value for item in need_list(sort, "sort") if (value := score(item)) is not None]
    if len(known) != len(responses):
        raise RowError("scores_mismatch", "sort must give each response a number")
    if len(responses) == 1:
        return example(row, prompt, [replace(responses[0], label=known[0] > 0)], used)
    if len(set(known)) == 1:
        raise RowError("no_winner", f"sort is {sort}")
    if len(responses) > 2:
        return example(row, prompt, judged(responses, scores=known), used)
    better = known.index(max(known))
    return ranking(row, prompt, [responses[better]], [responses[1 - better]], used)


_NUMBERED = re.compile(rf"(?:{'|'.join(column_names('wrong_answer'))})(?:_(?:response|answer))?_?(\d+)")


@lru_cache
def _numbered(names: tuple[str, ...]) -> tuple[str, tuple[str, ...]] | None:
    """The column with the best response, and those with the others in the order of their numbers."""
    plain = {plain_name(name): name for name in reversed(names)}
    others = sorted((int(match[1]), name) for word, name in plain.items() if (match := _NUMBERED.fullmatch(word)))
    best = next((plain[name] for name in column_names("right_answer") if name in plain), None)
    return (best, tuple(name for _, name in others)) if best and others and "rejected" not in plain else None


def has_numbered(row: Row) -> bool:
    """Whether the rejected responses are in columns with numbers: `rejected_1`, `Wrong answer 2`."""
    columns = _numbered(tuple(row))
    return columns is not None and not any(isinstance(row[name], int | float) for name in columns[1])


def numbered(row: Row) -> Example:
    """One chosen response, and the rejected ones in columns with numbers. Empty cells are left out."""
    if (columns := _numbered(tuple(row))) is None:
        raise RowError("missing_field", "a chosen response and rejected_1")
    best, others = columns
    prompt, used = prompt_in(row)
    rejected = [response_of(row[name], row[used[0]]) for name in others if row[name] not in (None, "")]
    if not rejected or not prompt:
        raise RowError("empty_response" if prompt else "empty_prompt")
    return ranking(row, prompt, [response_of(row[best], row[used[0]])], rejected, (best, *others, *used))


def rated(row: Row) -> Example:
    """HelpSteer: one response with a rating for each attribute."""
    prompt, response = need(row, "prompt", "response")
    known = row.get("score")  # by attribute, if there are several
    ratings = known if isinstance(known, Mapping) else {name: value for name in _RATINGS if (value := score(row.get(name))) is not None}
    judged = replace(response_of(response), score=ratings or None)
    return example(row, prompt_of(prompt), [judged], ("prompt", "response", "score", *_RATINGS))


# --- data sets with a shape of their own ---------------------------------------------------------------------------------------

_ARENA = ("conversation_a", "conversation_b", "winner")
_ARENA_CSV = ("prompt", "response_a", "response_b", "winner_model_a", "winner_model_b")
ARENA = (_ARENA, _ARENA_CSV)
"""The columns of Chatbot Arena's votes, on the Hub and in Kaggle's table."""


def arena(row: Row) -> Example:
    """Chatbot Arena and MT-bench: two conversations and which model won. They must be the same up to the last response.

    MT-bench's rows have the whole conversations; `turn` says after which answer they were judged.
    """
    if "conversation_a" in row:
        first, second, winner = need(row, *_ARENA)
        conversations = [_until(messages(turns), row.get("turn")) for turns in (first, second)]
        texts = tuple(turns[-1].content for turns in conversations)
        if is_missing(winner):
            raise RowError("not_judged", f"winner is {winner!r}")
        number = best(winner, ("a", "b"), texts, (row.get("model_a"), row.get("model_b")))
        outcome = 0.5 if number is None else float(number == 0)
    else:
        users, *replies = (_texts(row[name]) for name in _ARENA_CSV[:3])
        conversations = [in_turn(text for exchange in zip(users, texts) for text in exchange) for texts in replies]
        outcome = (1 + (score(row["winner_model_a"]) or 0) - (score(row["winner_model_b"]) or 0)) / 2
    prompt, responses = last_turns(conversations)
    named = [by_model(response, row.get(name)) for response, name in zip(responses, ("model_a", "model_b"), strict=True)]
    if is_both_bad(row.get("winner")):
        named = _bad(named)
    used = (*_ARENA, *_ARENA_CSV, "winner_tie", "model_a", "model_b")
    return example(row, prompt, named, used, comparisons=(Comparison(0, 1, outcome),))


def _until(turns: tuple[Message, ...], answer: Any) -> tuple[Message, ...]:
    """A conversation up to the answer with this number, counted from 1; the whole one without a number or so many answers."""
    ends = [end for end, turn in enumerate(turns, 1) if turn.role == "assistant"]
    return turns[: ends[answer - 1]] if isinstance(answer, int) and 0 < answer <= len(ends) else turns


def _texts(value: Any) -> list[str]:
    """The turns of one side: a list of texts, written as JSON in Kaggle's table."""
    return [text_of(text) for text in need_list(structure(value) if isinstance(value, str) else value, "a column of turns")]


def webgpt(row: Row) -> Example:
    """WebGPT: a question, two answers and their scores, whose sum is 0."""
    (question,) = need(row, "question")
    text = question.get("full_text") if isinstance(question, Mapping) else question
    responses = [Response(text_of(row[f"answer_{n}"]), score=score(row[f"score_{n}"])) for n in (0, 1)]
    used = ("question", *(f"{name}_{n}" for name in ("answer", "score", "tokens") for n in (0, 1)))
    return example(row, prompt_of(text), responses, used)


def summaries(row: Row) -> Example:
    """OpenAI's summarize_from_feedback: two summaries of a post or an article, and the number of the better one."""
    about, texts, choice = need(row, "info", "summaries", "choice")
    if not isinstance(about, Mapping) or len(need_list(texts, "summaries")) != 2 or choice not in (0, 1):
        raise RowError("wrong_type", "it has no post, no two summaries, or no choice between them")
    if about.get("post"):
        prompt = f"SUBREDDIT: r/{about.get('subreddit')}\n\nTITLE: {about.get('title')}\n\nPOST: {about['post']}\n\nTL;DR:"
    else:
        prompt = f"Article:\n{text_of(about.get('article'))}\n\nTL;DR:"
    responses = [by_model(Response(text_of(*need(summary, "text"))), summary.get("policy")) for summary in texts]
    return example(row, prompt, responses, ("info", "summaries", "choice"), comparisons=(Comparison(0, 1, 1.0 - choice),))


_HASHES = {"_input_hash", "_task_hash", "_view_id", "_session_id"}
_OF_PRODIGY, _RESPONSES = ("prompt", "question", "instruction", "input", "text"), ("response", "completion", "output", "reply")


def is_prodigy(row: Row) -> bool:
    """Whether this is an answered task with a prompt and its responses."""
    asked = any(name in row for name in _OF_PRODIGY)
    responses = isinstance(row.get("options"), list) or any(name in row for name in _RESPONSES)
    return row.get("answer") in ("accept", "reject", "ignore") and not _HASHES.isdisjoint(row) and asked and responses


def prodigy(row: Row) -> Example:
    """One response that was accepted or rejected, or several `options` of which some were chosen."""
    said, used = need(row, "answer")[0], ["answer", "accept", "options", *(name for name in row if name.startswith("_"))]
    asked = _first(row, _OF_PRODIGY)
    who = next((str(row[name]) for name in ("_annotator_id", "_session_id") if row.get(name)), None)
    if said == "ignore" or (row.get("options") and (said == "reject" or not row.get("accept"))):
        raise RowError("not_judged", f"the answer is {said}")
    if not row.get("options"):
        name = _first(row, _RESPONSES)
        response = Response(response_of(row[name]).text, label=said == "accept")
        return example(row, prompt_of(row[asked]), [response], (*used, asked, name), annotator=who)
    options = [option if isinstance(option, Mapping) else {"text": option} for option in need_list(row["options"], "options")]
    chosen = {str(name) for name in row["accept"]}
    wins = [str(option.get("id", number)) in chosen for number, option in enumerate(options)]
    pairs = [Comparison(i, j, float(wins[i])) for i, j in combinations(range(len(wins)), 2) if wins[i] != wins[j]]
    responses = [by_model(Response(text_of(option.get("text"))), option.get("model")) for option in options]
    return example(row, prompt_of(row[asked]), responses, (*used, asked), comparisons=tuple(pairs), annotator=who)


def _first(row: Row, names: Sequence[str]) -> str:
    """The first of these columns that the row has. Raises RowError if it has none."""
    name = next((name for name in names if name in row), names[0])
    need(row, name)
    return name
