-- Reads
SELECT * FROM orders WHERE id = 7
SELECT "o"."id" FROM "shop"."orders" AS "o" WHERE ("o"."id" = $1 AND (7 = "o"."tenant"))
SELECT orders.id FROM orders WHERE orders.id = $1::INTEGER
SELECT * FROM orders WHERE id = ANY($1)
SELECT * FROM orders WHERE id IN (1, 2, 3) AND total BETWEEN 1 AND 9
SELECT * FROM orders WHERE id = 1 OR id = 2
SELECT o.id, i.sku FROM orders o JOIN items i ON i.order_id = o.id WHERE o.id = 7
SELECT 1 AS "a" FROM "users" WHERE "users"."email" = 'a@example.com' LIMIT 1
SELECT DISTINCT ON (customer_id) * FROM ONLY orders ORDER BY customer_id, id DESC
SELECT * FROM customers c, LATERAL (SELECT * FROM orders WHERE customer_id = c.id LIMIT 3) o
WITH recent AS MATERIALIZED (SELECT * FROM orders WHERE id = 7) SELECT * FROM recent
(SELECT id FROM orders WHERE id = 1) UNION ALL (SELECT id FROM archive WHERE id = 2)
SELECT * FROM unnest($1::int[]) WITH ORDINALITY AS u (id, place) JOIN orders USING (id)
SELECT a IS DISTINCT FROM b, EXTRACT(YEAR FROM created) FROM orders WHERE id = 7
TABLE orders

-- Locking reads
SELECT * FROM orders WHERE id = $1 FOR UPDATE
select o1_0.id,o1_0.total from orders o1_0 where o1_0.id=$1 for no key update
SELECT * FROM jobs WHERE state = 'new' ORDER BY id LIMIT 10 FOR UPDATE SKIP LOCKED
SELECT o.total FROM orders o JOIN items i ON i.order_id = o.id WHERE o.id = 7 FOR UPDATE OF o NOWAIT
SELECT sum, count FROM totals WHERE id = 7 FOR SHARE
SELECT * FROM (SELECT * FROM orders FOR UPDATE) d

-- Writes
INSERT INTO orders (id, total) VALUES (1, 10), (2, 20)
INSERT INTO "orders" ("total") VALUES ($1) RETURNING "orders"."id"
INSERT INTO orders DEFAULT VALUES
INSERT INTO orders (id) VALUES (1) ON CONFLICT DO NOTHING
INSERT INTO stock AS s (id, count) VALUES (1, 5) ON CONFLICT (id) DO UPDATE SET count = s.count + excluded.count
INSERT INTO archive (id, total) SELECT id, total FROM orders WHERE id = 7
UPDATE stock SET count = count - 1 WHERE id = 7 AND count >= 1
UPDATE "orders" SET ("total", "note") = ($1, $2) WHERE "orders"."id" = $3 RETURNING *
UPDATE orders o SET total = 0 FROM customers c WHERE c.id = o.customer_id AND c.id = 7
DELETE FROM orders WHERE id IN (SELECT order_id FROM refunds)
DELETE FROM orders o USING customers c WHERE c.id = o.customer_id RETURNING o.id
WITH gone AS (DELETE FROM orders WHERE id = 7 RETURNING *) INSERT INTO archive SELECT * FROM gone
MERGE INTO stock s USING arrivals a ON s.id = a.id WHEN MATCHED THEN UPDATE SET count = a.count

-- Wrappers and other statements
COPY (SELECT * FROM orders WHERE id = 7) TO STDOUT
COPY orders FROM STDIN
DECLARE recent CURSOR FOR SELECT * FROM orders WHERE id = 7
EXPLAIN ANALYZE DELETE FROM orders WHERE id = 7
SELECT * FROM orders WHERE id = 7; SELECT * FROM items WHERE id = 8
CALL settle(7)
TRUNCATE orders

-- Unknown parts
SELECT * FROM
UPDATE orders FOR PORTION OF valid FROM 1 TO 2 SET total = 1
