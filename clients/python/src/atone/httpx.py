"""Forwards the xid in the calls that `httpx` makes."""

from collections.abc import Iterable

from ._calls import list_hosts
from ._libraries import instrument_libraries


def instrument(forward_to: Iterable[str]) -> None:
    """Like `atone.configure(forward_to=…)`. The hosts get the xid from every HTTP client that is covered."""
    list_hosts(__name__, forward_to)
    instrument_libraries()
