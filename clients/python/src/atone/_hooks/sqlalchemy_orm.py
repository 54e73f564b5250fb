"""Follows SQLAlchemy's sessions, which hold changes that no statement has sent yet."""

import asyncio
import sys
import weakref
from collections.abc import Callable
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.session import _sessions
from sqlalchemy.util import greenlet_spawn

from .._errors import AtoneError
from .._scope import Unit, current, runner, unsent_finders

_undone: "weakref.WeakSet[InstanceState[Any]]" = weakref.WeakSet()
"""The detached objects that take a write for stored, although a global rollback has undone it."""


class _Unit(Unit):
    def __init__(self, session: Session) -> None:
        self.runner = runner()
        self._session = session
        self.inserted: weakref.WeakSet[InstanceState[Any]] = weakref.WeakSet()
        self.changed: weakref.WeakSet[InstanceState[Any]] = weakref.WeakSet()

    def has_pending(self) -> bool:
        session = self._session
        return bool(session.new or session.deleted or any(session.is_modified(one) for one in session.dirty))

    async def flush(self, is_async: bool) -> None:
        if self._session.is_active and self.has_pending():
            await self._run(self._session.flush, is_async)

    async def discard(self, is_async: bool) -> None:
        if self._session.in_transaction():
            await self._run(self._session.rollback, is_async)
        # The local rollback does not reach what the session has committed in the block.
        for state in list(self.inserted):
            if state.persistent and state.session is self._session:
                self._session.expunge(state.obj())
        self._session.expire_all()
        _undone.update(state for state in self.inserted if state.detached)
        _undone.update(state for state in self.changed if state.detached and not state.expired)

    def is_clean(self) -> bool:
        session = self._session
        if session.in_transaction() or any(state.persistent for state in self.inserted):
            return False
        return all(state.expired for state in session.identity_map.all_states())

    async def _run(self, method: Callable[[], None], is_async: bool) -> None:
        if not is_async:
            return method()
        # That module needs greenlet, which a synchronous application may lack.
        wrappers = sys.modules.get("sqlalchemy.ext.asyncio")
        if wrappers and wrappers.async_session(self._session):
            return await greenlet_spawn(method)
        await asyncio.to_thread(method)


def _used(session: Session, *_: Any) -> None:
    scope = current()
    if scope and session not in scope.units:
        scope.units[session] = _Unit(session)


def _flushed(session: Session, _context: object) -> None:
    """The session's lists still show what it has just sent."""
    scope = current()
    unit = scope.units.get(session) if scope else None
    if isinstance(unit, _Unit):
        unit.inserted.update(map(instance_state, session.new))
        unit.changed.update(map(instance_state, session.dirty))


def _refuse_undone(_session: Session, instance: object) -> None:
    """A session would send nothing for such an object, and the block would commit without it."""
    state = instance_state(instance)
    if current() and state.detached and state in _undone:
        raise AtoneError(
            f"this {type(instance).__name__} was written by a global transaction that has rolled back; "
            "create or load it inside the block"
        )
    _undone.discard(state)


def _with_unsent_changes() -> list[object]:
    """The sessions may belong to other threads, so nothing here iterates over their state."""
    sessions = [reference() for reference in _sessions.valuerefs()]
    return [
        one for one in sessions if one is not None and (one.new or one.deleted or one.identity_map.check_modified())
    ]


unsent_finders.append(_with_unsent_changes)
event.listen(Session, "after_flush", _flushed)
event.listen(Session, "before_attach", _refuse_undone)
event.listen(Session, "after_transaction_create", _used)
event.listen(Session, "before_attach", _used)
event.listen(Session, "before_flush", _used)
event.listen(Session, "do_orm_execute", lambda state: _used(state.session))
