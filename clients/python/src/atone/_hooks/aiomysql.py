"""Refuses a write by aiomysql that does not pass SQLAlchemy."""

import sys
from typing import Any

from .._uncovered import refuse_write

_Connection = sys.modules["aiomysql"].Connection
_query = _Connection.query


async def _check(connection: Any, sql: str | bytes, *args: Any, **kwargs: Any) -> Any:
    refuse_write("aiomysql", connection, sql)
    return await _query(connection, sql, *args, **kwargs)


_Connection.query = _check
