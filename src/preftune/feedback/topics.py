"""Group the inbox's open conversations by topic: average-linkage clustering of their questions' embeddings.

Only ids are stored, so a deleted conversation leaves nothing behind. A topic is named by its most typical question.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from sqlalchemy import Engine, select

from preftune.errors import UserError
from preftune.feedback.database import get_setting, set_setting
from preftune.feedback.inbox import NEEDS_REVIEW, InboxFilter, InboxView, select_exchange_ids
from preftune.feedback.schema import exchanges
from preftune.language import message_from_json, message_to_json, t

TOPICS_SETTING = "inbox topics"
MAX_GROUPED = 2000
"""Only this many of the newest open conversations are grouped."""
MIN_TOPIC_SIZE = 3
MAX_DISTANCE = 0.75
"""The largest mean cosine distance at which two groups merge, after the mean embedding is subtracted."""
MAX_QUESTION_LENGTH = 500
OTHER_TOPIC = -1
"""The number that selects the conversations without a topic."""


@dataclass(frozen=True, slots=True)
class Grouping:
    """The latest grouping of a project's inbox."""

    groups: Sequence[Sequence[int]]
    """The exchange ids of each topic, the most typical first."""
    time: float
    error: str = ""


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic in a list of conversations."""

    number: int
    title: str
    count: int


def cluster_vectors(vectors: np.ndarray, max_distance: float = MAX_DISTANCE) -> list[list[int]]:
    """Return the row numbers of each group of similar vectors, largest group first and most central row first."""
    from scipy.cluster.hierarchy import fcluster, linkage

    if len(vectors) < MIN_TOPIC_SIZE:
        return []
    # All questions to one assistant resemble each other. Without their mean, one threshold fits any subject.
    centered = vectors - np.unique(vectors, axis=0).mean(axis=0)
    centered = np.column_stack([centered, np.full(len(vectors), 1e-4)])  # a zero vector has no direction
    centered /= np.linalg.norm(centered, axis=1, keepdims=True)
    labels = fcluster(linkage(centered, "average", "cosine"), max_distance, "distance")
    groups = []
    for label in np.unique(labels):
        rows = np.flatnonzero(labels == label)
        if len(rows) >= MIN_TOPIC_SIZE:
            similarity = centered[rows] @ centered[rows].mean(axis=0)
            groups.append(rows[np.argsort(-similarity, kind="stable")].tolist())
    return sorted(groups, key=len, reverse=True)


def group_inbox(engine: Engine) -> None:
    """Group the open conversations and store the result, or why there is none. This imports PyTorch."""
    newest = select(exchanges.c.id, exchanges.c.question).where(NEEDS_REVIEW).order_by(exchanges.c.created.desc())
    with engine.connect() as connection:
        rows = connection.execute(newest.limit(MAX_GROUPED)).all()
    groups: list[list[int]] = []
    error = ""
    try:
        if rows:
            vectors = _embed([row.question[:MAX_QUESTION_LENGTH] for row in rows])
            groups = [[rows[index].id for index in group] for group in cluster_vectors(vectors)]
    except UserError as problem:
        error = t("The conversations could not be grouped: {reason}", problem.what)
    stored = {"groups": groups, "time": time.time(), "error": message_to_json(error)}
    set_setting(engine, TOPICS_SETTING, json.dumps(stored))


def _embed(questions: Sequence[str]) -> np.ndarray:
    from preftune.data.retrieval.embeddings import EMBEDDING_MODEL_VARIABLE, get_embedding_model, open_embedder

    name = get_embedding_model()
    if name is None:
        raise UserError(t("{name} turns the embedding model off", EMBEDDING_MODEL_VARIABLE))
    embedder = open_embedder(name)
    if isinstance(embedder, UserError):
        raise embedder
    return embedder.embed_questions(questions)  # not cached: the vectors would outlive a deleted conversation


def load_grouping(engine: Engine) -> Grouping | None:
    """Return the latest grouping, or None if there was none."""
    stored = json.loads(get_setting(engine, TOPICS_SETTING) or "null")
    return stored and Grouping(stored["groups"], stored["time"], message_from_json(stored["error"]))


def list_topics(engine: Engine, grouping: Grouping, view: InboxView, filters: InboxFilter) -> list[Topic]:
    """Return the topics of the matching conversations, largest first, and last those without one.

    A topic's number is the id of its most typical conversation, so an old link never selects an unrelated topic.
    """
    remaining = set(select_exchange_ids(engine, view, filters))
    members = {group[0]: [number for number in group if number in remaining] for group in grouping.groups}
    typical = [ids[0] for ids in members.values() if ids]
    with engine.connect() as connection:
        questions = select(exchanges.c.id, exchanges.c.question).where(exchanges.c.id.in_(typical))
        titles = {row.id: row.question for row in connection.execute(questions)}
    topics = [Topic(number, titles.get(ids[0], ""), len(ids)) for number, ids in members.items() if ids]
    topics.sort(key=lambda topic: -topic.count)
    others = len(remaining) - sum(topic.count for topic in topics)
    if topics and others:
        topics.append(Topic(OTHER_TOPIC, t("Other and newer questions"), others))
    return topics


def get_topic_members(grouping: Grouping | None, number: int) -> list[int]:
    """Return the exchange ids of a topic. For `OTHER_TOPIC`, these are the ids of all topics, to be left out."""
    groups = grouping.groups if grouping else ()
    return [exchange for group in groups if number in (OTHER_TOPIC, group[0]) for exchange in group]
