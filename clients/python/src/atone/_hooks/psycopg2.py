"""Refuses a write by psycopg2 that passes neither Django nor SQLAlchemy.

Its cursor is a type in C, whose attributes cannot be assigned. A subclass would miss the connections that are already
open, and each `cursor_factory` of the application. So the methods are replaced in the type's own dictionary.
"""

import ctypes
import functools
import gc
import re
import sys
from collections.abc import Callable
from typing import Any

from .._scope import current
from .._uncovered import refuse_write

_Cursor = sys.modules["psycopg2"].extensions.cursor
_COPY_OUT = re.compile(r"\bTO\s+STDOUT\b", re.IGNORECASE)


def _text(cursor: Any, query: Any) -> str:
    if isinstance(query, bytes):
        return query.decode(errors="replace")
    return str(query.as_string(cursor) if hasattr(query, "as_string") else query)


def _copy_text(cursor: Any, query: Any) -> str:
    text = _text(cursor, query)
    return "SELECT" if _COPY_OUT.search(text) else text


def _check(method: str, parameter: str, statement_of: Callable[[Any, Any], str]) -> None:
    """Checks each call of a method. `statement_of` gets the cursor and the first argument, which has this name."""
    send = getattr(_Cursor, method)

    @functools.wraps(send)
    def checked(cursor: Any, *args: Any, **kwargs: Any) -> Any:
        if current():
            first = args[0] if args else kwargs.get(parameter)
            refuse_write("psycopg2", cursor.connection, statement_of(cursor, first))
        return send(cursor, *args, **kwargs)

    (attributes,) = gc.get_referents(_Cursor.__dict__)
    attributes[method] = checked
    # The interpreter caches a type's methods.
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(_Cursor))


_check("execute", "query", _text)
_check("executemany", "query", _text)
_check("callproc", "procname", lambda _, name: f"SELECT {name}()")
_check("copy_expert", "sql", _copy_text)
_check("copy_from", "file", lambda *_: "COPY")
