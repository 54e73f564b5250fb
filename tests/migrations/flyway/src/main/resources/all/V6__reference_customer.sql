ALTER TABLE purchase ADD CONSTRAINT of_customer FOREIGN KEY (customer_id) REFERENCES customer (id);
