"""Global transactions through the Atone proxy."""

from ._errors import AtoneError, NotAtone, OutcomeUnknown, RolledBack
from ._scope import carry, detached, forward, is_active, on_commit
from ._transaction import transaction

__all__ = [
    "AtoneError",
    "NotAtone",
    "OutcomeUnknown",
    "RolledBack",
    "carry",
    "detached",
    "forward",
    "is_active",
    "on_commit",
    "transaction",
]
