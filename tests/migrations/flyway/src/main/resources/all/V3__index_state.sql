CREATE INDEX by_state ON purchase (state);
