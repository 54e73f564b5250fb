"""Alembic's usual environment. On PostgreSQL, all pending revisions share a transaction."""

from alembic import context
from sqlalchemy import create_engine

with create_engine(context.config.attributes["url"]).connect() as connection:
    context.configure(connection=connection)
    with context.begin_transaction():
        context.run_migrations()
