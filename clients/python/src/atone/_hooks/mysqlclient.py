"""Refuses a write by mysqlclient that passes neither Django nor SQLAlchemy."""

import sys
from typing import Any

from .._uncovered import refuse_write

_Connection = sys.modules["MySQLdb.connections"].Connection
_query = _Connection.query


def _check(connection: Any, query: str | bytes, *args: Any, **kwargs: Any) -> Any:
    refuse_write("mysqlclient", connection, query)
    return _query(connection, query, *args, **kwargs)


_Connection.query = _check
