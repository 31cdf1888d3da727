"""The judgements of withdrawn annotators have a state of their own, so that their items are open again."""

from alembic import op

revision = "0003"
down_revision = "0002"

OF_WITHDRAWN = "person IN (SELECT id FROM persons WHERE disabled)"


def upgrade() -> None:
    """Change the state, and count each item's judgements again."""
    op.execute(f"UPDATE assignments SET state = 'withdrawn' WHERE state = 'done' AND {OF_WITHDRAWN}")
    _count()


def downgrade() -> None:
    """Count them as before."""
    op.execute("UPDATE assignments SET state = 'done' WHERE state = 'withdrawn'")
    _count()


def _count() -> None:
    op.execute(
        "UPDATE items SET done = (SELECT count(*) FROM assignments WHERE assignments.item = items.id AND state = 'done')"
    )
