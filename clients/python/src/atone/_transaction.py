"""The block that begins and decides a global transaction."""

import functools
import inspect
import random
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, cast

from ._control import Control, complete
from ._errors import AtoneError, OutcomeUnknown, RolledBack
from ._scope import Scope, current, variable

F = TypeVar("F", bound=Callable[..., Any])

MAX_BACKOFF_SECONDS = 0.1


class _Attempt:
    """One run of a block."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self.may_repeat = False
        """It is wholly undone, and has met a deadlock, a lock timeout or a change that was rolled back."""

    async def begin(self, name: str, timeout: float) -> None:
        outer = current()
        self._is_nested = outer is not None
        self._scope = outer or Scope(await self._control.create(name, timeout), decides=True)
        self._writes_before = self._scope.writes
        self._token = variable.set(self._scope)

    async def end(self, error: BaseException | None) -> None:
        variable.reset(self._token)
        scope = self._scope
        if self._is_nested:
            if error is not None and scope.writes > self._writes_before:
                scope.nested_failure = error
            return
        scope.has_ended = True
        if error is not None:
            return await self._roll_back()
        try:
            if scope.nested_failure is not None:
                raise RolledBack("a nested block has failed after it had written") from scope.nested_failure
            await self._control.commit(scope)
        except OutcomeUnknown:
            raise
        except AtoneError:
            await self._roll_back()
            raise
        for action in scope.on_commit or ():
            if inspect.isawaitable(result := action()):
                await result

    async def _roll_back(self) -> None:
        self.may_repeat = await self._control.rollback(self._scope.xid) and self._scope.has_conflict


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
        complete(self._enter(Control(is_async=False)))

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        complete(self.__aexit__(kind, error, traceback))

    async def __aenter__(self) -> None:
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
                return function(*args, **kwargs)

            return complete(self._run(Control(is_async=False), name, work))

        return cast(F, run_async if inspect.iscoroutinefunction(function) else run)

    async def _run(self, control: Control, name: str, work: Callable[[], Awaitable[Any]]) -> Any:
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
            await control.pause(random.uniform(0, MAX_BACKOFF_SECONDS * (number + 1)))
