CREATE TABLE profile (customer_id BIGINT PRIMARY KEY, FOREIGN KEY (customer_id) REFERENCES customer (id));
INSERT INTO profile (customer_id) SELECT id FROM customer;
