"""The block that begins and decides a global transaction."""

import concurrent.futures
import contextlib
import functools
import inspect
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, cast

from . import _control, _settings
from ._control import Control, complete
from ._errors import AtoneError, OutcomeUnknown, RolledBack
from ._libraries import instrument_libraries
from ._scope import Scope, Unit, current, entered, runner, unsent_finders, variable

F = TypeVar("F", bound=Callable[..., Any])

MAX_BACKOFF_SECONDS = 0.1
_TURN_PAUSE_SECONDS = 0.005
_STILL_OPEN = (
    "a local transaction is still open at the end of the block, or a session has changes that it has not sent; "
    "commit it inside the block"
)
_UNSENT_BEFORE = (
    "a session had changes from before the block, which the rollback has dropped; make them inside the block"
)
_FOREIGN_SESSION = (
    "a session of another task or thread still holds values that were undone; close it when that task ends"
)


class _Attempt:
    """One run of a block."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._scope: Scope | None = None
        self._held = contextlib.ExitStack()
        """Releases the turn and the owner."""
        self.may_repeat = False
        """It is wholly undone, and has met a deadlock, a lock timeout or a change that was rolled back."""

    async def begin(self, name: str, timeout: float) -> None:
        instrument_libraries()
        self._name, outer = name, current()
        self._is_nested = outer is not None
        is_testing = _settings.is_testing or any(one.is_in_test_case() for one in _control.databases[:1])
        if outer is None and is_testing:
            return
        self._scope = outer or await self._create(timeout)
        self._writes_before = self._scope.writes
        self._token = variable.set(self._scope)

    async def end(self, error: BaseException | None) -> None:
        scope = self._scope
        if scope is None:
            return
        variable.reset(self._token)
        if self._is_nested:
            if error is not None and scope.writes > self._writes_before:
                scope.failure = AtoneError("a nested block has failed after it had written")
                scope.failure.__cause__ = error
            return
        try:
            await (self._commit(scope) if error is None else self._roll_back(scope))
        finally:
            self._held.close()
        if not scope.is_committed:
            return
        if not scope.writes:
            _settings.warn_once(f"the global transaction {self._name!r} committed without a write that Atone saw")
        for action in scope.on_commit or ():
            if inspect.isawaitable(result := action()):
                await result

    def obstacle_to_retry(self, unsent_before: list[object]) -> str | None:
        """Why a further attempt would not start from the state that this one has found."""
        units = dict(self._scope.units) if self._scope else {}
        if any(session in units for session in unsent_before):
            return _UNSENT_BEFORE
        if any(unit.runner is not runner() and not unit.is_clean() for unit in units.values()):
            return _FOREIGN_SESSION
        return None

    async def _create(self, timeout: float) -> Scope:
        """Waits for a turn, and begins a transaction."""
        turns, deadline = _settings.turns, time.monotonic() + timeout
        # Threads and the tasks of any event loop share the turns, so a task polls.
        while turns and not turns.acquire(timeout=0 if self._control.is_async else timeout):
            if time.monotonic() >= deadline:
                raise AtoneError("the transaction did not get its turn within its timeout; see max_concurrency")
            await self._control.pause(_TURN_PAUSE_SECONDS)
        if turns:
            self._held.callback(turns.release)
        try:
            owner = await self._control.acquire_owner()
            if owner:
                self._held.callback(owner.release)
            return Scope(await self._control.create(self._name, timeout, owner), decides=True)
        except BaseException:
            self._held.close()
            raise

    async def _commit(self, scope: Scope) -> None:
        scope.has_ended = True
        try:
            if obstacle := scope.obstacle():
                raise RolledBack(str(obstacle)) from obstacle.__cause__
            # The commit would wait for this code's own local transaction, or go on without a part of its work.
            if runner() in list(scope.open_writers.values()) or any(unit.has_pending() for unit in _own_units(scope)):
                raise RolledBack(_STILL_OPEN)
            await self._control.commit(scope)
        except OutcomeUnknown:
            scope.is_rolled_back = True
            raise
        except AtoneError:
            await self._roll_back(scope)
            raise
        scope.is_committed = True

    async def _roll_back(self, scope: Scope) -> None:
        scope.has_ended = scope.is_rolled_back = True
        try:
            # A session's row locks would hold up the undo, and a retry must not see its objects' undone values.
            with entered(None):
                for unit in _own_units(scope):
                    await unit.discard(self._control.is_async)
        finally:
            self.may_repeat = await self._control.rollback(scope.xid) and scope.has_conflict


def _own_units(scope: Scope) -> list[Unit]:
    """The sessions of this task or thread. Others may still be in use."""
    return [unit for unit in list(scope.units.values()) if unit.runner is runner()]


def _refuse_in_dependency() -> None:
    """FastAPI runs a dependency with `yield` apart from the handler, and its second half after the response."""
    frame: Any = sys._getframe(2)
    if not frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        return
    while (frame := frame.f_back) and frame.f_globals.get("__name__") == "contextlib":
        pass
    caller = frame.f_globals.get("__name__", "") if frame else ""
    advice = "in a FastAPI dependency; decorate the handler with @atone.transaction()"
    if caller.startswith("anyio."):
        raise AtoneError(f"a block would not cover the handler {advice}")
    if caller.startswith("fastapi."):
        message = f"a block may commit only after the response {advice}"
        if _settings.is_strict:
            raise AtoneError(message)
        _settings.warn_once(message)


def _finished(result: object) -> object:
    """Returns a function's result, unless its work is still to come."""
    if not inspect.isawaitable(result) and not isinstance(result, concurrent.futures.Future):
        return result
    if inspect.iscoroutine(result):
        result.close()
    raise TypeError("the function returned a coroutine or a future, which would run after the commit; await it inside")


class transaction:
    """Runs a block or a function in the current global transaction, or else in a new one.

    That commits on return, and rolls back on any exception. A commit that fails raises `RolledBack` or
    `OutcomeUnknown`. Use it with `with`, with `async with`, or as a decorator.

    `timeout` is in seconds. `retries` is how often a decorated function runs again after a deadlock, a lock timeout,
    or a read of a change that was then rolled back.
    """

    def __init__(self, name: str = "", *, timeout: float = 60, retries: int = 0) -> None:
        if not isinstance(name, str):
            raise TypeError("write @atone.transaction() with parentheses")
        if retries < 0:
            raise ValueError("retries must not be negative")
        self._name, self._timeout, self._retries = name, timeout, retries
        self._attempt: _Attempt | None = None

    def __enter__(self) -> None:
        _refuse_in_dependency()
        complete(self._enter(Control(is_async=False)))

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        complete(self.__aexit__(kind, error, traceback))

    async def __aenter__(self) -> None:
        _refuse_in_dependency()
        await self._enter(Control(is_async=True))

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        attempt, self._attempt = self._attempt, None
        assert attempt, "the block was entered"
        await attempt.end(error)

    async def _enter(self, control: Control) -> None:
        if self._retries:
            raise TypeError("a `with` block cannot run again; for retries, decorate a function")
        if self._attempt:
            raise TypeError("this block is already running; call atone.transaction() for each")
        attempt = _Attempt(control)
        await attempt.begin(self._name, self._timeout)
        self._attempt = attempt

    def __call__(self, function: F) -> F:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("a generator would run after the commit; use `with` inside it")
        name = self._name or function.__qualname__

        @functools.wraps(function)
        async def run_async(*args: Any, **kwargs: Any) -> Any:
            return await self._run(Control(is_async=True), name, lambda: function(*args, **kwargs))

        @functools.wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            async def work() -> Any:
                return _finished(function(*args, **kwargs))

            return complete(self._run(Control(is_async=False), name, work))

        return cast(F, run_async if inspect.iscoroutinefunction(function) else run)

    async def _run(self, control: Control, name: str, work: Callable[[], Awaitable[Any]]) -> Any:
        unsent_before = [session for find in unsent_finders for session in find()] if self._retries else []
        for number in range(self._retries + 1):
            attempt = _Attempt(control)
            await attempt.begin(name, self._timeout)
            try:
                try:
                    result = await work()
                except BaseException as error:
                    await attempt.end(error)
                    raise
                await attempt.end(None)
                return result
            except Exception:
                if not attempt.may_repeat or number == self._retries:
                    raise
                if obstacle := attempt.obstacle_to_retry(unsent_before):
                    _settings.warn_once(f"the global transaction {name!r} is not retried, because {obstacle}")
                    raise
            await control.pause(random.uniform(0, MAX_BACKOFF_SECONDS * (number + 1)))
