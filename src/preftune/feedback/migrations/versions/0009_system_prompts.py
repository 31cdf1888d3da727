"""Give each deployed model a system prompt, and find one user's exchanges by their age."""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"


def upgrade() -> None:
    """Add the column and widen the index. Existing models have no system prompt of their own."""
    op.add_column("deployments", sa.Column("system_prompt", sa.Text(), nullable=False, server_default=""))
    op.create_index(op.f("ix_exchanges_end_user_stored"), "exchanges", ["end_user", "stored"])
    op.drop_index(op.f("ix_exchanges_end_user"), "exchanges")


def downgrade() -> None:
    """Drop the column and restore the index."""
    op.create_index(op.f("ix_exchanges_end_user"), "exchanges", ["end_user"])
    op.drop_index(op.f("ix_exchanges_end_user_stored"), "exchanges")
    op.drop_column("deployments", "system_prompt")
