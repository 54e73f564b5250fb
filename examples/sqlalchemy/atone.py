"""Tags each statement with the xid of the current Flask request."""

from typing import Any

from flask import abort, has_request_context, request
from sqlalchemy import Engine, event


@event.listens_for(Engine, "before_cursor_execute", retval=True, named=True)
def tag(statement: str, parameters: Any, **_: Any) -> tuple[str, Any]:
    xid = request.headers.get("Atone-Xid", request.headers.get("TX_XID")) if has_request_context() else None
    if xid is None:
        return statement, parameters
    if not xid.isalnum():
        abort(400, "malformed Atone-Xid")
    return f"/*atone_xid='{xid}'*/ {statement}", parameters
