CREATE UNIQUE INDEX one_email ON customer (email);
