"""The tables of a feedback project. They change only through the migrations in `migrations/`.

Judgements are only ever added: an edit or an undo is a new row, and the newest row of an assignment counts.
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
)

VERSION = "0006"
"""The newest migration."""


class String(TypeDecorator[str]):
    """Text without U+0000, which models do write and PostgreSQL does not take."""

    impl: Any = sqlalchemy.String
    cache_ok = True

    def process_bind_param(self, value: str | None, dialect: Any) -> str | None:
        """The text with a sign that can be seen in its place."""
        return value and value.replace("\0", "\ufffd")


class Text(String):
    """The same for long texts."""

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


def _id() -> Column[int]:
    return Column("id", Integer, primary_key=True)


def _to(table: str, *, nullable: bool = False) -> Column[int]:
    return Column(table.removesuffix("s"), ForeignKey(f"{table}.id"), nullable=nullable)


settings = Table("settings", metadata, Column("name", String, primary_key=True), Column("value", Text, nullable=False))
"""The project's secret key and other single values."""

persons = Table(
    "persons",
    metadata,
    _id(),
    Column("name", String, nullable=False, unique=True),
    Column("role", String, nullable=False),  # admin, adjudicator, annotator or viewer
    Column("password", String),  # argon2 hash; null until the invitation is accepted
    Column("invitation", String, unique=True),  # SHA-256 of the link's token; null once it is used
    Column("language", String, nullable=False, server_default="en"),
    Column("disabled", Boolean, nullable=False, server_default="0"),
    Column("created", Float, nullable=False),
    Column("invited_until", Float),  # when the invitation ends; null if it does not
    Column("link", Integer),  # the open link by which they joined
    Column("outside_id", String),  # what a crowd platform calls them
)

sessions = Table(
    "sessions",
    metadata,
    Column("token", String, primary_key=True),  # SHA-256 of the cookie
    _to("persons"),
    Column("created", Float, nullable=False),
    Column("seen", Float, nullable=False),
)

tasks = Table(
    "tasks",
    metadata,
    _id(),
    Column("name", String, nullable=False, unique=True),
    Column("kind", String, nullable=False),
    Column("overlap", Integer, nullable=False),  # different annotators for each item
    Column("options", JSON, nullable=False),
    Column("created", Float, nullable=False),
    Column("removed", Float),  # when an administrator deleted it; its judgements stay and do not count
)

person_tasks = Table(
    "person_tasks",
    metadata,
    Column("person", ForeignKey("persons.id"), primary_key=True),
    Column("task", ForeignKey("tasks.id"), primary_key=True),
)
"""Who does which task. Somebody without a row does all of them."""

admitted = Table(
    "admitted",
    metadata,
    Column("person", ForeignKey("persons.id"), primary_key=True),
    Column("task", ForeignKey("tasks.id"), primary_key=True),
    Column("created", Float, nullable=False),
)
"""Who judges a task although they did not pass its test items."""

guidelines = Table(
    "guidelines",
    metadata,
    _id(),
    _to("tasks"),
    Column("text", Text, nullable=False),
    Column("created", Float, nullable=False),
)

items = Table(
    "items",
    metadata,
    _id(),
    _to("tasks"),
    Column("digest", String, nullable=False),  # of prompt and responses: the same item is added once
    Column("prompt", JSON, nullable=False),
    Column("done", Integer, nullable=False, server_default="0"),  # judgements that count
    Column("gold", JSON(none_as_null=True)),  # a researcher's own answer
    Column("meta", JSON, nullable=False),
    Column("removed", Float),  # as of a task
    UniqueConstraint("task", "digest"),
    Index(None, "task", "done"),
)
WAITING, GOLD = and_(items.c.gold.is_(None), items.c.removed.is_(None)), items.c.gold.is_not(None)
"""Items for annotators, and those by which a researcher tests them. With their indexes the next one is found at once."""
Index("ix_items_waiting", items.c.task, items.c.done, sqlite_where=WAITING, postgresql_where=WAITING)
Index("ix_items_gold", items.c.task, sqlite_where=GOLD, postgresql_where=GOLD)

responses = Table(
    "responses",
    metadata,
    _id(),
    _to("items"),
    Column("number", Integer, nullable=False),
    Column("text", Text, nullable=False),
    Column("model", String),
    Column("meta", JSON, nullable=False),
    UniqueConstraint("item", "number"),
)

pictures = Table(
    "pictures",
    metadata,
    Column("name", String, primary_key=True),  # the hash in `pictures/HASH.webp`, as texts name it
    Column("content", LargeBinary, nullable=False),
)
"""What texts of prompts and responses show."""

assignments = Table(
    "assignments",
    metadata,
    _id(),
    _to("items"),
    _to("persons"),
    Column(
        "shown", JSON, nullable=False
    ),  # numbers of the responses in the order of the screen; empty where that is unknown
    Column(
        "state", String, nullable=False
    ),  # open, done, late, kept, skipped or withdrawn; of an adjudicator: disputed or verdict
    Column("expires", Float, nullable=False),
    Column("reason", String),  # why it was skipped
    Column("chance", Float),  # with which the item was drawn, and from how many; null where items go out in their order
    Column("pool", Integer),
    UniqueConstraint("item", "person"),
    Index(None, "person", "state"),
)

judgements = Table(
    "judgements",
    metadata,
    _id(),
    _to("assignments"),
    Column(
        "key", String, nullable=False, unique=True
    ),  # chosen by the browser: a request that is sent twice counts once
    Column("value", JSON(none_as_null=True)),  # null takes the judgement back
    Column("seconds", Float),
    _to("guidelines", nullable=True),
    Column("created", Float, nullable=False),
    Column("comment", Text),
    Index(None, "assignment"),
)

links = Table(
    "links",
    metadata,
    _id(),
    Column("name", String, nullable=False),
    Column("token", String, nullable=False, unique=True),  # SHA-256 of the link's token
    Column("tasks", JSON, nullable=False),  # ids of the tasks for who joins by it; empty for all
    Column("places", Integer),  # how many may join
    Column("wanted", Integer),  # judgements after which somebody is shown the code
    Column("code", String),  # shows a crowd platform that somebody is done
    Column("expires", Float),
    Column("closed", Float),
    Column("created", Float, nullable=False),
)
"""Links by which anybody who has them joins as an annotator."""

tokens = Table(
    "tokens",
    metadata,
    _id(),
    _to("persons"),
    Column("name", String, nullable=False),
    Column("token", String, nullable=False, unique=True),  # SHA-256
    Column("created", Float, nullable=False),
    Column("used", Float),
    Column("revoked", Float),
)
"""With these, programs use the HTTP API as the person who made them."""

events = Table(
    "events",
    metadata,
    _id(),
    _to("persons", nullable=True),
    Column("what", String, nullable=False),
    Column("details", JSON, nullable=False),
    Column("created", Float, nullable=False),
)
"""The audit log: sign-ins, invitations, roles, withdrawals."""
