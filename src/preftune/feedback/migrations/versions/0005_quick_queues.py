"""Add partial indexes for finding the next item, and the table of annotators admitted despite failed gold items."""

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"

WAITING, GOLD = sa.text("gold IS NULL AND removed IS NULL"), sa.text("gold IS NOT NULL")


def upgrade() -> None:
    """Add the indexes and the table."""
    op.create_index("ix_items_waiting", "items", ["task", "done"], sqlite_where=WAITING, postgresql_where=WAITING)
    op.create_index("ix_items_gold", "items", ["task"], sqlite_where=GOLD, postgresql_where=GOLD)
    op.create_table(
        "admitted",
        sa.Column("person", sa.Integer(), nullable=False),
        sa.Column("task", sa.Integer(), nullable=False),
        sa.Column("created", sa.Float(), nullable=False),
        sa.ForeignKeyConstraint(["person"], ["persons.id"], name=op.f("fk_admitted_person")),
        sa.ForeignKeyConstraint(["task"], ["tasks.id"], name=op.f("fk_admitted_task")),
        sa.PrimaryKeyConstraint("person", "task", name=op.f("pk_admitted")),
    )


def downgrade() -> None:
    """Drop the indexes and the table."""
    op.drop_table("admitted")
    op.drop_index("ix_items_gold", "items")
    op.drop_index("ix_items_waiting", "items")
