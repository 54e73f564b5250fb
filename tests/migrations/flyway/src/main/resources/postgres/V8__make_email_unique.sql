CREATE UNIQUE INDEX CONCURRENTLY one_email ON customer (email);
