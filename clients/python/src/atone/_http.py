"""The headers of requests and responses in a global transaction."""

XID_HEADERS = ("Atone-Xid", "TX_XID")
CONFLICT_HEADER = "Atone-Conflict"
JOINED_HEADER = "Atone-Joined"
