"""Work in a transaction that another service decides."""

import functools

from ._control import NO_DATABASE, Control, complete
from ._errors import AtoneError, RolledBack
from ._http import CONFLICT_HEADER, JOINED_HEADER, SAFE_METHODS, UNJOINED_HEADER
from ._libraries import instrument_libraries
from ._outcomes import await_commit
from ._scope import Scope, entered, variable


def unjoined_headers(method: str) -> list[tuple[str, str]]:
    """What the response to a request without an xid must add. A caller in a block then knows that it has lost work."""
    return [] if method.upper() in SAFE_METHODS else [(UNJOINED_HEADER, "true")]


class Participant:
    """A request in its caller's transaction. If it fails after it has written, it rolls that transaction back, so that
    the caller's fallback cannot commit half of it."""

    def __init__(self, xid: str, *, is_async: bool) -> None:
        instrument_libraries()
        self.scope = Scope(xid, decides=False)
        self.scope.await_commit = functools.partial(await_commit, xid)
        self._is_async = is_async
        self._acknowledges = True

    def headers(self) -> list[tuple[str, str]]:
        """What the response must add."""
        if not self._acknowledges:
            return []
        names = (JOINED_HEADER, CONFLICT_HEADER) if self.scope.has_conflict else (JOINED_HEADER,)
        return [(name, "true") for name in names]

    async def before_response(self, status: int) -> None:
        """Rolls back if that is due. An exception counts as the status 500."""
        scope = self.scope
        scope.has_failed |= status >= 500
        try:
            # A session may commit only after the response, and its pending changes would then be local writes.
            if status < 400 and not scope.has_failed and not scope.has_ended:
                with entered(scope):
                    for unit in list(scope.units.values()):
                        await unit.flush(self._is_async)
        except BaseException:
            scope.has_failed = True
            raise
        finally:
            await self._roll_back_if_due()

    async def end(self) -> None:
        self.scope.has_ended = True
        await self._roll_back_if_due()

    def leave(self) -> None:
        """Takes this task out of the scope after the response, so that an access log can follow a rollback."""
        # A session's unsent changes belong to the request, and must fail with it.
        if not any(unit.has_pending() for unit in list(self.scope.units.values())):
            variable.set(None)

    async def _roll_back_if_due(self) -> None:
        scope = self.scope
        is_due = scope.has_failed and scope.writes > 0 or scope.obstacle() is not None
        if is_due and not scope.is_rolled_back:
            scope.is_rolled_back = True
            control = Control(is_async=self._is_async, spare_call=scope.spare_call)
            if not control.can_reach_proxy():
                # The server then answers with a 500 that has no acknowledgement, and so the caller cannot commit.
                self._acknowledges = False
                raise AtoneError(f"cannot roll back after a failure, since there is {NO_DATABASE}")
            await control.rollback(scope.xid)


class join:
    """Runs a block in the transaction of an xid that has come over any transport, with `with` or `async with`.

    If the block raises after it has written, that transaction is rolled back. Use it only for callers that you trust.
    """

    def __init__(self, xid: str) -> None:
        self._xid = xid

    def __enter__(self) -> None:
        self._enter(is_async=False)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        complete(self.__aexit__(kind, error, traceback))

    async def __aenter__(self) -> None:
        self._enter(is_async=True)

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        variable.reset(self._token)
        try:
            await self._participant.before_response(200 if error is None else 500)
        finally:
            await self._participant.end()
        if error is None and (obstacle := self._participant.scope.obstacle()):
            raise RolledBack(str(obstacle)) from obstacle

    def _enter(self, *, is_async: bool) -> None:
        self._participant = Participant(self._xid, is_async=is_async)
        self._token = variable.set(self._participant.scope)
