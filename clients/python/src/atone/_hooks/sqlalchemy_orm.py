"""Follows SQLAlchemy's sessions, which hold changes that no statement has sent yet."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from .._scope import Unit, current, runner


class _Unit(Unit):
    def __init__(self, session: Session) -> None:
        self.runner = runner()
        self._session = session

    def has_pending(self) -> bool:
        session = self._session
        return bool(session.new or session.deleted or any(session.is_modified(one) for one in session.dirty))

    async def flush(self, is_async: bool) -> None:
        if self._session.is_active and self.has_pending():
            await self._run(self._session.flush, is_async)

    async def discard(self, is_async: bool) -> None:
        if self._session.in_transaction():
            await self._run(self._session.rollback, is_async)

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


event.listen(Session, "after_transaction_create", _used)
event.listen(Session, "before_attach", _used)
event.listen(Session, "before_flush", _used)
event.listen(Session, "do_orm_execute", lambda state: _used(state.session))
