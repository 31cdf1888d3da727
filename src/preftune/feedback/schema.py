"""Database schema of a feedback project (SQLAlchemy tables). It changes only through the migrations in `migrations/`.

Annotations (the `judgements` table) are append-only: an edit or an undo adds a row, and the newest row of an assignment
is the one that counts.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy
from sqlalchemy import (
    JSON,
    Boolean,
    Column,
    Float,
    ForeignKey,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    Table,
    TypeDecorator,
    UniqueConstraint,
    and_,
    false,
)

SCHEMA_VERSION = "0009"
"""Revision id of the latest migration."""


class String(TypeDecorator[str]):
    """A string column that replaces U+0000, which models sometimes generate and PostgreSQL rejects."""

    impl: Any = sqlalchemy.String
    cache_ok = True

    def process_bind_param(self, value: str | None, dialect: Any) -> str | None:
        """Replace U+0000 with the visible replacement character."""
        return value and value.replace("\0", "\ufffd")


class Text(String):
    """A text column of unlimited length that replaces U+0000."""

    impl = sqlalchemy.Text
    cache_ok = True


metadata = MetaData(
    naming_convention={
        "ix": "ix_%(table_name)s_%(column_0_N_name)s",
        "uq": "uq_%(table_name)s_%(column_0_N_name)s",
        "fk": "fk_%(table_name)s_%(column_0_name)s",
        "pk": "pk_%(table_name)s",
    }
)


def _id_column() -> Column[int]:
    return Column("id", Integer, primary_key=True)


def _foreign_key(table: str, *, nullable: bool = False) -> Column[int]:
    return Column(table.removesuffix("s"), ForeignKey(f"{table}.id"), nullable=nullable)


settings = Table("settings", metadata, Column("name", String, primary_key=True), Column("value", Text, nullable=False))
"""The project's secret key and other key-value settings."""

persons = Table(
    "persons",
    metadata,
    _id_column(),
    Column("name", String, nullable=False, unique=True),
    Column("role", String, nullable=False),  # admin, adjudicator, annotator or viewer
    Column("password", String),  # argon2 hash; null until the invitation is accepted
    Column("invitation", String, unique=True),  # SHA-256 of the link's token; null once it is used
    Column("language", String, nullable=False, server_default="en"),
    Column("disabled", Boolean, nullable=False, server_default="0"),
    Column("created", Float, nullable=False),
    Column("invited_until", Float),  # when the invitation expires; null for never
    Column("link", Integer),  # the join link that they used
    Column("outside_id", String),  # their id on a crowdsourcing platform
)

sessions = Table(
    "sessions",
    metadata,
    Column("token", String, primary_key=True),  # SHA-256 of the cookie
    _foreign_key("persons"),
    Column("created", Float, nullable=False),
    Column("seen", Float, nullable=False),
)

tasks = Table(
    "tasks",
    metadata,
    _id_column(),
    Column("name", String, nullable=False, unique=True),
    Column("kind", String, nullable=False),
    Column("overlap", Integer, nullable=False),  # number of distinct annotators per item
    Column("options", JSON, nullable=False),
    Column("created", Float, nullable=False),
    Column("removed", Float),  # when an administrator deleted it; its annotations are kept but do not count
)

person_tasks = Table(
    "person_tasks",
    metadata,
    Column("person", ForeignKey("persons.id"), primary_key=True),
    Column("task", ForeignKey("tasks.id"), primary_key=True),
)
"""Which tasks each person works on. A person without a row works on all tasks."""

admitted = Table(
    "admitted",
    metadata,
    Column("person", ForeignKey("persons.id"), primary_key=True),
    Column("task", ForeignKey("tasks.id"), primary_key=True),
    Column("created", Float, nullable=False),
)
"""People admitted to a task although they failed its gold (test) items."""

guidelines = Table(
    "guidelines",
    metadata,
    _id_column(),
    _foreign_key("tasks"),
    Column("text", Text, nullable=False),
    Column("created", Float, nullable=False),
)

items = Table(
    "items",
    metadata,
    _id_column(),
    _foreign_key("tasks"),
    Column("digest", String, nullable=False),  # hash of prompt and responses, for deduplication
    Column("prompt", JSON, nullable=False),
    Column("done", Integer, nullable=False, server_default="0"),  # number of annotations that count
    Column("gold", JSON(none_as_null=True)),  # the researcher's reference annotation
    Column("meta", JSON, nullable=False),
    Column("removed", Float),  # soft deletion, as for tasks
    UniqueConstraint("task", "digest"),
    Index(None, "task", "done"),
)
IS_REGULAR_ITEM = and_(items.c.gold.is_(None), items.c.removed.is_(None))
"""Regular items to annotate. A partial index on this condition makes finding the next one fast."""
IS_GOLD_ITEM = items.c.gold.is_not(None)
"""Gold items, which a researcher uses to test annotators. They have a partial index too."""
Index("ix_items_waiting", items.c.task, items.c.done, sqlite_where=IS_REGULAR_ITEM, postgresql_where=IS_REGULAR_ITEM)
Index("ix_items_gold", items.c.task, sqlite_where=IS_GOLD_ITEM, postgresql_where=IS_GOLD_ITEM)

responses = Table(
    "responses",
    metadata,
    _id_column(),
    _foreign_key("items"),
    Column("number", Integer, nullable=False),
    Column("text", Text, nullable=False),
    Column("model", String),
    Column("meta", JSON, nullable=False),
    UniqueConstraint("item", "number"),
)

pictures = Table(
    "pictures",
    metadata,
    Column("name", String, primary_key=True),  # the hash in `pictures/HASH.webp`, which is how texts refer to it
    Column("content", LargeBinary, nullable=False),
)
"""Images that prompts and responses refer to."""

assignments = Table(
    "assignments",
    metadata,
    _id_column(),
    _foreign_key("items"),
    _foreign_key("persons"),
    # Response numbers in display order; empty if unknown.
    Column("shown", JSON, nullable=False),
    # open, done, late, kept, skipped or withdrawn; for an adjudicator: disputed or verdict
    Column("state", String, nullable=False),
    Column("expires", Float, nullable=False),
    Column("reason", String),  # why it was skipped
    # The item's sampling probability and the size of the pool; null if items are assigned in order.
    Column("chance", Float),
    Column("pool", Integer),
    UniqueConstraint("item", "person"),
    Index(None, "person", "state"),
)

judgements = Table(
    "judgements",
    metadata,
    _id_column(),
    _foreign_key("assignments"),
    # Idempotency key chosen by the browser: a request that is sent twice counts once.
    Column("key", String, nullable=False, unique=True),
    Column("value", JSON(none_as_null=True)),  # null retracts the annotation
    Column("seconds", Float),
    _foreign_key("guidelines", nullable=True),
    Column("created", Float, nullable=False),
    Column("comment", Text),
    Index(None, "assignment"),
)

links = Table(
    "links",
    metadata,
    _id_column(),
    Column("name", String, nullable=False),
    Column("token", String, nullable=False, unique=True),  # SHA-256 of the link's token
    Column("tasks", JSON, nullable=False),  # ids of the tasks given to people who join; empty for all tasks
    Column("places", Integer),  # how many people may join
    Column("wanted", Integer),  # number of annotations after which the completion code is shown
    Column("code", String),  # completion code for a crowdsourcing platform
    Column("expires", Float),
    Column("closed", Float),
    Column("created", Float, nullable=False),
)
"""Join links: anyone who has one can sign up as an annotator."""

tokens = Table(
    "tokens",
    metadata,
    _id_column(),
    _foreign_key("persons"),
    Column("name", String, nullable=False),
    Column("token", String, nullable=False, unique=True),  # SHA-256
    Column("created", Float, nullable=False),
    Column("used", Float),
    Column("revoked", Float),
)
"""API tokens: programs call the HTTP API as the person who created the token."""

events = Table(
    "events",
    metadata,
    _id_column(),
    _foreign_key("persons", nullable=True),
    Column("what", String, nullable=False),
    Column("details", JSON, nullable=False),
    Column("created", Float, nullable=False),
)
"""The audit log: sign-ins, invitations, roles, withdrawals."""

exchanges = Table(
    "exchanges",
    metadata,
    _id_column(),
    Column("completion_id", String, nullable=False, unique=True),
    Column("source", String, nullable=False),  # serve, team, or the tool that it was imported from
    Column("end_user", String),  # null if anonymous
    Column("model", String, nullable=False),
    Column("messages", JSON, nullable=False),  # the prompt, in the form of `items.prompt`
    Column("question", Text, nullable=False),  # the last user message, for searching
    Column("answer", Text, nullable=False),
    Column("finished", Boolean, nullable=False),
    Column("unanswered", Boolean, nullable=False),  # the assistant said that it does not know
    Column("sources", JSON, nullable=False),
    Column("regenerates", String),  # completion id of the answer that the user asked to replace
    Column("created", Float, nullable=False),
    Column("stored", Float, nullable=False),  # differs from `created` for imports; retention counts from here
    Column("rating", Integer),  # 1 or -1
    Column("comment", Text),
    Column("correction", Text),  # written by the end user, and never trained on before a review
    Column("review", String),  # corrected, sent, kept or discarded
    Column("reviewed_answer", Text),
    _foreign_key("items", nullable=True),  # its copy in an annotation task
    Column("updated", Float),  # when its feedback or review last changed; null if it has none
    Column("sampling", JSON(none_as_null=True)),  # the request's temperature and the like; null if unknown
    Column("fallback", Boolean, nullable=False, server_default=false()),  # a fixed reply, not the model's
    Index(None, "end_user", "stored"),
    Index(None, "stored"),
    Index(None, "updated"),
    sqlite_autoincrement=True,  # models refer to these ids, so a deleted one must not be reused
)
"""Questions and answers of a deployed assistant, with the end users' feedback. Rows expire, and can be deleted."""

deployments = Table(
    "deployments",
    metadata,
    _id_column(),
    Column("name", String, nullable=False, unique=True),
    Column("location", Text, nullable=False),
    Column("state", String, nullable=False),  # live, candidate, replaced, rejected or rolled_back
    Column("share", Float, nullable=False),  # a candidate's share of the traffic
    Column("previous", Integer),  # the model that was live when this one was promoted
    Column("parent", Integer),  # the model that it was trained from
    Column("exchanges", Text, nullable=False),  # ids of the exchanges that it was trained on, as `1-20 25`
    Column("judgements", Text, nullable=False),  # likewise for annotations
    Column("details", JSON, nullable=False),
    Column("created", Float, nullable=False),
    Column("promoted", Float),
    Column("system_prompt", Text, nullable=False, server_default=""),  # if not empty, it replaces the client's
)
"""The models that have served a project's users, or were trained to."""
IS_SERVING = deployments.c.state.in_(("live", "candidate"))
"""A unique index on this condition lets the database itself refuse a second live model or a second candidate."""
Index("ix_deployments_serving", deployments.c.state, unique=True, sqlite_where=IS_SERVING, postgresql_where=IS_SERVING)
