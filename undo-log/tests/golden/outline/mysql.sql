-- Reads
SELECT * FROM orders WHERE id = 7
SELECT `o`.`id` FROM `shop`.`orders` `o` WHERE (`o`.`id` = ? AND (7 = `o`.`tenant`))
SELECT * FROM orders WHERE id IN (1, 2, 3) AND total BETWEEN 1 AND 9
SELECT * FROM orders WHERE id = 1 OR id = 2
SELECT o.id, i.sku FROM orders o JOIN items i ON i.order_id = o.id WHERE o.id = 7
SELECT COUNT(*) AS `__count` FROM `orders` WHERE `orders`.`state` = 'open'
SELECT 1 AS one FROM `users` WHERE `users`.`email` = 'a@example.com' LIMIT 1
select o1_0.id,o1_0.total from orders o1_0 where o1_0.customer_id=? order by o1_0.id desc limit ?
SELECT (SELECT MAX(total) FROM orders), name FROM customers WHERE EXISTS (SELECT 1 FROM notes)
WITH recent AS (SELECT * FROM orders WHERE id = 7) SELECT * FROM recent
(SELECT id FROM orders WHERE id = 1) UNION ALL (SELECT id FROM archive WHERE id = 2)
SELECT * FROM orders USE INDEX (by_state) WHERE state = 'open'
SELECT * FROM (orders JOIN items USING (id)) LEFT JOIN notes ON 1
TABLE orders
SELECT EXTRACT(YEAR FROM created), TRIM(BOTH 'x' FROM name) FROM orders WHERE id = 7

-- Locking reads
SELECT * FROM orders WHERE id = ? FOR UPDATE
SELECT `orders`.* FROM `orders` WHERE `orders`.`id` = 7 LIMIT 1 FOR UPDATE
SELECT * FROM jobs WHERE state = 'new' ORDER BY id LIMIT 10 FOR UPDATE SKIP LOCKED
SELECT * FROM orders WHERE id = 7 LOCK IN SHARE MODE
SELECT o.total FROM orders o JOIN items i ON i.order_id = o.id WHERE o.id = 7 FOR UPDATE
SELECT sum, count FROM totals WHERE id = 7 FOR UPDATE
SELECT SUM(total) FROM orders WHERE customer_id = 7 FOR UPDATE
SELECT * FROM (SELECT * FROM orders FOR UPDATE) d

-- Writes
INSERT INTO orders (id, total) VALUES (1, 10), (2, 20)
insert into orders (total,customer_id) values (?,?)
INSERT INTO orders SET id = 1, total = 10
INSERT IGNORE INTO orders (id) VALUES (1)
INSERT INTO stock (id, count) VALUES (1, 5) ON DUPLICATE KEY UPDATE count = count + VALUES(count)
INSERT INTO stock (id, count) VALUES (1, 5) AS new ON DUPLICATE KEY UPDATE count = new.count
INSERT INTO archive (id, total) SELECT id, total FROM orders WHERE id = 7
REPLACE INTO orders (id, total) VALUES (1, 10)
UPDATE stock SET count = count - 1 WHERE id = 7 AND count >= 1
UPDATE `orders` SET `total` = ?, `updated_at` = NOW() WHERE `orders`.`id` = ? ORDER BY `id` LIMIT 1
UPDATE orders SET note = TRIM(LEADING FROM note), code = CAST(code AS CHAR CHARACTER SET utf8mb4) WHERE id = 7
UPDATE orders o JOIN customers c ON c.id = o.customer_id SET o.total = 0 WHERE c.id = 7
UPDATE orders o, customers c SET o.total = 0, c.spent = 0 WHERE c.id = o.customer_id
DELETE FROM orders WHERE id IN (SELECT order_id FROM refunds)
DELETE o FROM orders o JOIN customers c ON c.id = o.customer_id WHERE c.id = 7
DELETE FROM orders WHERE id = 7 RETURNING total

-- Wrappers and other statements
SET STATEMENT max_statement_time = 5 FOR SELECT * FROM orders WHERE id = 7
SELECT * FROM orders WHERE id = 7; SELECT * FROM items WHERE id = 8
SELECT /*!40001 SQL_NO_CACHE */ * FROM orders
CALL settle(7)
TRUNCATE orders
LOAD DATA INFILE 'orders.csv' INTO TABLE orders

-- Unknown parts
SELECT * FROM orders /*!80000 JOIN items */
UPDATE orders SET total = 1 /*!80000 , note = '' */ WHERE id = 7
SELECT * FROM
