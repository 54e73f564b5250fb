CREATE TABLE atone.outbox (
    id varchar(26) PRIMARY KEY,
    xid varchar(26) NOT NULL,
    target varchar(64) NOT NULL,
    message_key varchar(255) NOT NULL,
    payload text NOT NULL CHECK (octet_length(payload) <= 1048576),
    state varchar(8) NOT NULL,
    created_at bigint NOT NULL,
    attempts integer NOT NULL DEFAULT 0,
    next_at bigint NOT NULL DEFAULT 0,
    last_error varchar(255) NOT NULL DEFAULT '');
    CREATE INDEX ON atone.outbox (state, target, created_at);
    CREATE INDEX ON atone.outbox (target, message_key, created_at);
    CREATE INDEX ON atone.outbox (xid);
    REVOKE ALL ON atone.outbox FROM PUBLIC;
    GRANT INSERT (id, xid, target, message_key, payload, state, created_at) ON atone.outbox TO PUBLIC
