"""The socket below a driver's connection. The DB-API has neither a network timeout nor a way to handle a fork."""

import contextlib
import os
import socket
from collections.abc import Callable
from typing import Any

_LOCATIONS: list[Callable[[Any], Any]] = [
    lambda connection: connection,  # psycopg, psycopg2 and mysqlclient
    lambda connection: connection._sock,  # PyMySQL
    lambda connection: connection._transport.get_extra_info("socket"),  # asyncpg
    lambda connection: connection._writer.get_extra_info("socket"),  # aiomysql
]


class DriverSocket:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._identity = os.fstat(descriptor)

    @classmethod
    def find(cls, connection: object) -> "DriverSocket | None":
        """Returns None for an unknown driver."""
        for locate in _LOCATIONS:
            # An error means that this is another driver's location.
            with contextlib.suppress(Exception):
                return cls(locate(connection).fileno())
        return None

    def limit_retransmission(self, seconds: float) -> None:
        """Makes a statement to a dead host fail after this long. Otherwise TCP's own limit applies."""
        if not hasattr(socket, "TCP_USER_TIMEOUT"):
            return
        # A Unix socket refuses the option, and does not need it.
        with contextlib.suppress(OSError):
            was_blocking = os.get_blocking(self._descriptor)
            with socket.socket(fileno=os.dup(self._descriptor)) as copy:
                # Under a default timeout, the copy has changed the mode that it shares with the driver.
                os.set_blocking(self._descriptor, was_blocking)
                copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(seconds * 1000))

    def drop_inherited(self) -> None:
        """Closes a forked child's copy, and sends nothing. The number stays in use, because the driver still has it."""
        # The driver may have closed the socket just before the fork. Its number is then free, or another file's.
        with contextlib.suppress(OSError):
            if os.path.samestat(self._identity, os.fstat(self._descriptor)):
                with open(os.devnull, "r+b", buffering=0) as null:
                    os.dup2(null.fileno(), self._descriptor, inheritable=False)
