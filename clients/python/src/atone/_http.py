"""The xid in requests and responses."""

import re
from collections.abc import Iterable, Mapping
from urllib.parse import urlsplit

from ._control import Control
from ._scope import Scope, current, forward

XID_HEADERS = ("Atone-Xid", "TX_XID")
CONFLICT_HEADER = "Atone-Conflict"


class Participant:
    """A request in its caller's transaction. If it fails after it has written, it rolls that transaction back, so that
    the caller's fallback cannot commit half of it."""

    def __init__(self, xid: str, *, is_async: bool) -> None:
        self.scope = Scope(xid, decides=False)
        self._control = Control(is_async=is_async)
        self._has_failed = self._has_rolled_back = False

    async def before_response(self, status: int = 0) -> None:
        """Rolls back if that is due. An exception counts as the status 500."""
        self._has_failed |= status >= 500
        is_due = self._has_failed and self.scope.writes > 0 or self.scope.nested_failure is not None
        if is_due and not self._has_rolled_back:
            self._has_rolled_back = True
            await self._control.rollback(self.scope.xid)

    async def end(self) -> None:
        self.scope.has_ended = True
        await self.before_response()


class Hosts:
    """The hosts that may be sent an xid: `host`, `host:port` or `*.domain`."""

    def __init__(self, entries: Iterable[str]) -> None:
        if isinstance(entries, str):
            raise TypeError("forward_to is a list of hosts")
        self._entries = [entry.lower() for entry in entries]
        for entry in self._entries:
            if not re.fullmatch(r"(?:(?:\*\.)?[\w.-]+|\[[0-9a-f:]+\])(?::\d+)?", entry):
                raise ValueError(f"{entry!r} is not host, host:port or *.domain")

    def headers(self, url: str) -> dict[str, str]:
        """What a request to this URL must add."""
        xid = forward() if current() and self._contains(url) else None
        return dict.fromkeys(XID_HEADERS, xid) if xid else {}

    def _contains(self, url: str) -> bool:
        parts = urlsplit(url)
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname or ""
        names = (host, f"{host}:{parts.port or (443 if parts.scheme == 'https' else 80)}")
        return any(name.endswith(one[1:]) if one[0] == "*" else name == one for one in self._entries for name in names)


def observe(headers: Mapping[str, str]) -> None:
    """Reads a response's headers."""
    if (scope := current()) and CONFLICT_HEADER in headers:
        scope.has_conflict = True
