"""Record each item's sampling probability, so that estimates can be corrected for the selection."""

import sqlalchemy as sa
from alembic import op

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    """Add the columns. They are null for items that were assigned in order."""
    op.add_column("assignments", sa.Column("chance", sa.Float(), nullable=True))
    op.add_column("assignments", sa.Column("pool", sa.Integer(), nullable=True))


def downgrade() -> None:
    """Remove the columns."""
    op.drop_column("assignments", "pool")
    op.drop_column("assignments", "chance")
