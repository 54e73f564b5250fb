"""Joins a SQLAlchemy session's local transactions to the request's global transaction."""

from typing import Any

from sqlalchemy import Connection, event, text
from sqlalchemy.orm import Session


@event.listens_for(Session, "after_begin", named=True)
def join(session: Session, connection: Connection, **_: Any) -> None:
    if xid := session.info.get("xid"):
        connection.execute(text("SELECT set_config('atone.xid', :xid, true)"), {"xid": xid})
