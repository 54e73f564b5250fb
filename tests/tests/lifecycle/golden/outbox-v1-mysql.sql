CREATE TABLE IF NOT EXISTS atone.outbox (
    id VARBINARY(26) NOT NULL PRIMARY KEY,
    xid VARBINARY(26) NOT NULL,
    target VARBINARY(64) NOT NULL,
    message_key VARBINARY(255) NOT NULL,
    payload MEDIUMBLOB NOT NULL,
    state VARBINARY(8) NOT NULL,
    created_at BIGINT NOT NULL,
    attempts INT NOT NULL DEFAULT 0,
    next_at BIGINT NOT NULL DEFAULT 0,
    last_error VARBINARY(255) NOT NULL DEFAULT '',
    KEY due (state, target, created_at),
    KEY in_order (target, message_key, created_at),
    KEY of_xid (xid)
) ENGINE = InnoDB
