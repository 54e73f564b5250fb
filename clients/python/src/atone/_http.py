"""The headers of requests and responses in a global transaction."""

XID_HEADERS = ("Atone-Xid", "TX_XID")
CONFLICT_HEADER = "Atone-Conflict"
JOINED_HEADER = "Atone-Joined"
UNJOINED_HEADER = "Atone-Unjoined"
"""Marks a participant's answer to a request that may have written and had no xid."""
IDEMPOTENCY_HEADER = "Idempotency-Key"

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})

ASGI_HEADERS_KEY = "atone.error_headers"
"""In an ASGI scope, the list of headers that an error handler outside the participant adds to its response."""
