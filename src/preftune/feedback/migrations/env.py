"""Alembic environment: run the migrations on the connection that `feedback.database` passes in."""

from alembic import context

from preftune.feedback.database import acquire_project_lock
from preftune.feedback.schema import metadata

connection = context.config.attributes["connection"]
context.configure(connection=connection, target_metadata=metadata, render_as_batch=True)
with connection.begin(), context.begin_transaction():
    acquire_project_lock(connection)  # several processes may open a new project together
    context.run_migrations()
