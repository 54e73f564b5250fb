"""Global transactions through the Atone proxy."""

from ._configure import configure
from ._errors import AtoneError, NotAtone, OutcomeUnknown, RolledBack
from ._participant import join
from ._scope import carry, detached, forward, is_active, on_commit
from ._scope import current_xid as current
from ._transaction import transaction

__all__ = [
    "AtoneError",
    "NotAtone",
    "OutcomeUnknown",
    "RolledBack",
    "carry",
    "configure",
    "current",
    "detached",
    "forward",
    "is_active",
    "join",
    "on_commit",
    "transaction",
]
