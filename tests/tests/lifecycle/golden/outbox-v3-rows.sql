INSERT INTO atone.outbox (id, xid, target, message_key, payload, state, created_at) VALUES
    ('01ARZ3NDEKTSV4RRFFQ69G5FA1', '', 'events', 'k', 'atone:01ARZ3NDEKTSV4RRFFQ69G5FA1:3:base64:AAAAAAf/lgE=', 'ready', 1),
    ('01ARZ3NDEKTSV4RRFFQ69G5FA2', '', 'events', 'k', 'atone:01ARZ3NDEKTSV4RRFFQ69G5FA2:3:null', 'ready', 2),
    ('01ARZ3NDEKTSV4RRFFQ69G5FA3', '', 'events', 'k', 'atone:01ARZ3NDEKTSV4RRFFQ69G5FA2:3:null', 'ready', 3)
