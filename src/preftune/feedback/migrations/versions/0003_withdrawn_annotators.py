"""Give the annotations of withdrawn annotators a separate state, so that their items are reopened."""

from alembic import op

revision = "0003"
down_revision = "0002"

OF_WITHDRAWN = "person IN (SELECT id FROM persons WHERE disabled)"


def upgrade() -> None:
    """Set the new state, and recount each item's annotations."""
    op.execute(f"UPDATE assignments SET state = 'withdrawn' WHERE state = 'done' AND {OF_WITHDRAWN}")
    _count()


def downgrade() -> None:
    """Restore the previous state and counts."""
    op.execute("UPDATE assignments SET state = 'done' WHERE state = 'withdrawn'")
    _count()


def _count() -> None:
    op.execute(
        "UPDATE items SET done = (SELECT count(*) FROM assignments "
        "WHERE assignments.item = items.id AND state = 'done')"
    )
