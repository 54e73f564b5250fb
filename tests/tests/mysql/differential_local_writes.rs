//! Sessions that write outside global transactions. The lock check must be invisible to them.

/// Session names and scripts.
pub(crate) const GUARDED: &[(&str, &str)] = &[
    (
        "what writes leave to be asked for",
        "Q SELECT SQL_CALC_FOUND_ROWS id FROM t ORDER BY id LIMIT 1\nQ UPDATE t SET v = 11 WHERE id = 1\nQ SELECT FOUND_ROWS()\nQ SELECT id FROM t\nQ BEGIN
         Q UPDATE t SET v = 12 WHERE id = 1\nQ UPDATE t SET v = 13 WHERE id > 1\nQ SELECT ROW_COUNT(), FOUND_ROWS(), LAST_INSERT_ID()\nQ SELECT v FROM t\nQ DELETE FROM c WHERE id = 1\nQ COMMIT\nQ SELECT FOUND_ROWS()
         Q INSERT INTO t (v, s) VALUES (5, 'a'), (6, 'b')\nQ SELECT ROW_COUNT() AS r, LAST_INSERT_ID() l\nQ DELETE FROM t WHERE v = 5\nQ SELECT ROW_COUNT()\nQ SELECT ROW_COUNT()\nQ SELECT id FROM t\nQ DELETE FROM t WHERE v = 6\nQ SELECT FOUND_ROWS()\nQ UPDATE t SET v = v\nQ SELECT FOUND_ROWS()\nQ SELECT id FROM t\nQ REPLACE INTO t VALUES (1, 1, 'x')\nQ SELECT FOUND_ROWS()",
    ),
    (
        "what is closed before it is asked about",
        "Q SET sql_mode = ''\nP w UPDATE t SET v = ? WHERE id = 1\nE w 'x\nC w\nQ SHOW WARNINGS\nP w UPDATE t SET v = v + 1 WHERE id < ?\nE w 3\nC w\nQ SELECT ROW_COUNT()\nQ SELECT id FROM t\nP w DELETE FROM t WHERE id = ?\nE w 90\nC w\nQ SELECT FOUND_ROWS()",
    ),
    (
        "writes that match nothing or change nothing",
        "Q UPDATE t SET v = 1 WHERE id = 99\nQ UPDATE t SET v = v\nQ DELETE FROM t WHERE id = 99\nQ BEGIN\nQ UPDATE t SET v = 1 WHERE id = 99\nQ SELECT ROW_COUNT()\nQ COMMIT\nQ INSERT INTO t SELECT id + 9, v, s FROM t WHERE FALSE",
    ),
    (
        "writes that warn",
        "Q SET sql_mode = ''\nQ UPDATE t SET v = 'x', s = REPEAT('y', 30) WHERE id = 1\nQ SHOW WARNINGS LIMIT 1\nQ SHOW WARNINGS\nQ SHOW COUNT(*) WARNINGS\nQ SHOW ERRORS
         Q UPDATE t SET v = 'x' WHERE id = 2\nQ SELECT @@warning_count, @@error_count\nQ INSERT IGNORE INTO t VALUES (1, 1, 'x'), (80, 1, 'x')\nQ SHOW WARNINGS\nQ REPLACE INTO t VALUES (80, 'y', 'y')\nQ SELECT @@warning_count AS w, ROW_COUNT()
         Q BEGIN\nQ INSERT INTO t (v) VALUES ('z')\nQ SHOW WARNINGS\nQ ROLLBACK",
    ),
    (
        "writes that fail",
        "Q INSERT INTO t VALUES (1, 1, 'x')\nQ SHOW ERRORS\nQ SHOW COUNT(*) ERRORS\nQ UPDATE t SET id = 1 WHERE id = 2\nQ SELECT @@error_count\nQ UPDATE t SET nope = 1\nQ SHOW WARNINGS\nQ UPDATE t SET v = 1 WHERE nope = 1\nQ UPDATE nothing SET v = 1
         Q DELETE FROM t WHERE id = 1\nQ SELECT ROW_COUNT()\nQ UPDATE t SET v = 99999999999 WHERE id = 1\nQ UPDATE t SET v = 1 WHERE id = 1 WHERE\nQ BEGIN\nQ UPDATE t SET id = 1 WHERE id = 2\nQ SHOW WARNINGS\nQ UPDATE t SET v = 3 WHERE id = 2\nQ COMMIT",
    ),
    (
        "keys that are taken, given, and replaced",
        "Q INSERT INTO t (id, v) VALUES (1, 7) ON DUPLICATE KEY UPDATE v = 7\nQ SELECT ROW_COUNT(), LAST_INSERT_ID()\nQ INSERT INTO t (v) VALUES (8) ON DUPLICATE KEY UPDATE v = 9\nQ SELECT LAST_INSERT_ID()\nQ REPLACE INTO t VALUES (2, 2, 'x')
         Q INSERT INTO t (id, v) VALUES (NULL, 1), (50, 2), (NULL, 3)\nQ SELECT LAST_INSERT_ID()\nQ INSERT INTO t (v) VALUES (LAST_INSERT_ID()), (12)\nQ UPDATE t SET id = id + 100 WHERE id > 2\nQ UPDATE t SET id = LAST_INSERT_ID(300) WHERE id = 2\nQ SELECT LAST_INSERT_ID()",
    ),
    (
        "local transactions and savepoints",
        "Q BEGIN\nQ UPDATE t SET v = 1 WHERE id = 1\nQ SAVEPOINT a\nQ DELETE FROM t WHERE id = 3\nQ ROLLBACK TO a\nQ RELEASE SAVEPOINT a\nQ ROLLBACK TO a\nQ COMMIT AND CHAIN\nQ UPDATE t SET v = 2 WHERE id = 2\nQ ROLLBACK AND CHAIN\nQ INSERT INTO t (v) VALUES (3)
         Q CREATE TABLE implied (a INT)\nQ ROLLBACK\nQ BEGIN\nQ UPDATE t SET v = 4 WHERE id = 1\nQ START TRANSACTION READ ONLY\nQ UPDATE t SET v = 5 WHERE id = 1\nQ COMMIT\nQ SELECT v FROM t ORDER BY id",
    ),
    (
        "without autocommit",
        "Q SET autocommit = 0\nQ UPDATE t SET v = 1 WHERE id = 1\nQ SELECT ROW_COUNT()\nQ INSERT INTO t VALUES (1, 1, 'x')\nQ SHOW WARNINGS\nQ ROLLBACK\nQ DELETE FROM c\nQ SET autocommit = 1\nQ SELECT COUNT(*) FROM c\nQ SET TRANSACTION READ ONLY\nQ UPDATE t SET v = 2 WHERE id = 1",
    ),
    (
        "a procedure that fails within a local transaction of its own",
        "Q CREATE PROCEDURE half() BEGIN START TRANSACTION; UPDATE t SET v = 1 WHERE id = 1; SIGNAL SQLSTATE '45000'; COMMIT; END\nQ CALL half()\nQ SHOW WARNINGS\nQ UPDATE t SET v = 2 WHERE id = 2\nQ ROLLBACK\nQ SELECT id, v FROM t",
    ),
    (
        "a procedure that turns autocommit off",
        "Q CREATE PROCEDURE off() BEGIN UPDATE t SET v = 1 WHERE id = 1; SET autocommit = 0; END\nQ CALL off()\nQ UPDATE t SET v = 2 WHERE id = 2\nQ ROLLBACK\nQ SELECT id, v FROM t\nQ SET autocommit = 1\nQ UPDATE t SET v = 3 WHERE id = 2\nQ SELECT id, v FROM t",
    ),
    (
        "several that write",
        "Q UPDATE t SET v = 1 WHERE id = 1; SELECT ROW_COUNT(); INSERT INTO t (v) VALUES (4), (5); SELECT LAST_INSERT_ID(), ROW_COUNT(); SHOW WARNINGS
         Q BEGIN; DELETE FROM t WHERE id = 2; SAVEPOINT s; DELETE FROM t WHERE id = 3; ROLLBACK TO s; COMMIT\nQ SELECT id FROM t ORDER BY id\nQ UPDATE t SET v = 2; UPDATE t SET id = 1; SELECT 3
         Q UPDATE t SET v = 3; SELEC 1; SELECT 2\nQ CALL two(); UPDATE t SET v = 6 WHERE id = 1; CALL fails(); SELECT 1\nQ UPDATE t SET v = 7 WHERE id = 1; -- end\nQ UPDATE t SET s = ';' WHERE id = 1;\nQ UPDATE t SET v = 8 WHERE id = 1;;SELECT 1",
    ),
    (
        "several that are not allowed",
        "opt 1\nQ UPDATE t SET v = 5 WHERE id = 1\nQ UPDATE t SET v = 6 WHERE id = 1; UPDATE t SET v = 7 WHERE id = 1\nQ UPDATE t SET v = 8 WHERE id = 1; -- end\nQ UPDATE t SET v = 9 WHERE id = 1;\nQ SELECT 1; SELECT 2\nQ SELECT v FROM t WHERE id = 1\nopt 0\nQ SELECT 1; SELECT 2",
    ),
    (
        "tables that are locked",
        "Q LOCK TABLES t WRITE\nQ UPDATE t SET v = 1 WHERE id = 1\nQ SELECT v FROM t WHERE id = 1\nQ UPDATE c SET t_id = 1\nQ INSERT INTO t (v) VALUES (4)\nQ UNLOCK TABLES\nQ UPDATE t SET v = 2 WHERE id = 1\nQ LOCK TABLES t READ\nQ UPDATE t SET v = 3\nQ BEGIN\nQ UPDATE t SET v = 4 WHERE id = 1\nQ UNLOCK TABLES\nQ ROLLBACK",
    ),
    (
        "other tables",
        "Q CREATE TEMPORARY TABLE x (id INT PRIMARY KEY, v INT)\nQ INSERT INTO x VALUES (1, 1), (2, 2)\nQ UPDATE x SET v = 3\nQ SELECT ROW_COUNT()\nQ CREATE TABLE m (id INT PRIMARY KEY) ENGINE = MyISAM\nQ INSERT INTO m VALUES (1), (2)\nQ DELETE FROM m WHERE id = 1
         Q CREATE TABLE n (a INT)\nQ INSERT INTO n VALUES (1), (2)\nQ UPDATE n SET a = 3\nQ UPDATE w SET s = 'seen' WHERE id = 1\nQ DELETE n, x FROM n JOIN x ON n.a = x.v",
    ),
    (
        "reads that lock",
        "Q SELECT id, v FROM t FOR UPDATE\nQ SELECT FOUND_ROWS(), ROW_COUNT()\nQ SELECT * FROM t ORDER BY id DESC LIMIT 2 FOR UPDATE\nQ SELECT COUNT(*), SUM(v) FROM t LOCK IN SHARE MODE\nQ SELECT t.id, c.id FROM t LEFT JOIN c ON c.t_id = t.id FOR UPDATE
         Q SELECT id FROM t WHERE id = 99 FOR UPDATE\nQ SELECT nope FROM t FOR UPDATE\nQ BEGIN\nQ SELECT s FROM t WHERE id = 1 FOR UPDATE\nQ SELECT FOUND_ROWS()\nQ UPDATE t SET v = 1 WHERE id = 1\nQ COMMIT\nQ SELECT 'x' + 1, id FROM t FOR UPDATE\nQ SHOW WARNINGS
         P a SELECT id, s FROM t WHERE id >= ? FOR UPDATE\nE a 2\nE a 99\nO a 1\nF a 9\nQ SELECT * FROM w FOR UPDATE",
    ),
    (
        "prepared",
        "Q SELECT id FROM t\nP a UPDATE t SET v = ? WHERE id = ?\nE a 5 | 1\nE a 5 | 1\nE a 6 | 99\nA a 7 | 2\nQ SELECT ROW_COUNT(), FOUND_ROWS()\nP i INSERT INTO t (v, s) VALUES (?, ?)\nE i 1 | 'x\nE i 1 | 'x\nQ SHOW WARNINGS\nE i NULL | NULL\nQ SELECT LAST_INSERT_ID()
         P d DELETE FROM t WHERE s = ?\nE d 'x\nL d 0 ten\nE d '\nQ BEGIN\nE a 8 | 3\nP c COMMIT\nE c\nP n SELECT ROW_COUNT(), LAST_INSERT_ID()\nE a 9 | 3\nE n\nP r REPLACE INTO t VALUES (?, 1, 'r')\nE r 3\nE r 4\nP x CALL two()\nE x",
    ),
    (
        "prepared, by key",
        "P a UPDATE k SET i8 = ?, ch = ? WHERE id = ?\nQ SELECT id FROM t\nE a 5 | 'x | 1\nQ SELECT ROW_COUNT(), FOUND_ROWS(), LAST_INSERT_ID()\nE a 5 | 'x | 1\nQ SELECT FOUND_ROWS()\nE a 6 | 'x | 99\nE a 500 | 'x | 1\nQ SHOW WARNINGS\nQ SHOW COUNT(*) ERRORS\nQ SELECT @@error_count
         Q SET sql_mode = ''\nP a UPDATE k SET i8 = ?, ch = ? WHERE id = ?\nE a 500 | 'toolong | 2\nQ SHOW WARNINGS\nQ SHOW COUNT(*) WARNINGS\nE a 501 | 'x | 2\nQ SELECT @@warning_count, ROW_COUNT()\nE a d:7 | NULL | d:1\nping\nA a d:8 | NULL | d:2\nQ SELECT i8, ch FROM k
         P d DELETE FROM t WHERE id = ?\nE d 1\nQ SHOW ERRORS\nE d 2\nQ SELECT ROW_COUNT()\nE d 2\nP e DELETE FROM c WHERE id = ?\nE e 1\nE d 1",
    ),
    (
        "writes of several warnings",
        "Q SET sql_mode = ''\nQ REPLACE INTO k (id, i8, ch) VALUES (9, 500, 'toolong')\nQ SHOW WARNINGS\nQ SHOW COUNT(*) WARNINGS\nQ SHOW COUNT(*) ERRORS",
    ),
    (
        "prepared, by key, in local transactions",
        "P a UPDATE k SET i8 = ? WHERE id = ?\nP d DELETE FROM k WHERE id = ?\nQ BEGIN\nQ SELECT id FROM t\nE a 5 | 1\nQ SELECT ROW_COUNT(), FOUND_ROWS()\nE a 500 | 1\nQ SHOW WARNINGS\nE d 2\nE a 1 | 2\nQ SELECT id, i8 FROM k\nQ COMMIT\nQ SELECT FOUND_ROWS()
         P i INSERT INTO q VALUES (?, ?)\nP u UPDATE q SET v = ? WHERE code = ?\nP x DELETE FROM q WHERE code = ?\nE i 'a | 1\nQ SELECT FOUND_ROWS(), ROW_COUNT()\nE i 'a | 1\nQ SHOW WARNINGS\nE u 2 | 'A
         Q BEGIN\nE i 'b | 1\nE u 3 | 'a\nE u 3 | 'a\nQ SAVEPOINT s\nE u 4 | 'b\nE x 'a\nQ SELECT ROW_COUNT()\nQ ROLLBACK TO s\nE u 9 | 'none\nQ COMMIT\nQ SELECT * FROM q",
    ),
    (
        "prepared, with numbers of the server's",
        "P i INSERT INTO t (v, s) VALUES (?, ?)\nP m INSERT INTO t (v, s) VALUES (?, 'm'), (?, 'n')\nP u UPDATE t SET s = ? WHERE id = ?\nQ SELECT id FROM t LIMIT 1\nE i 1 | 'x\nQ SELECT LAST_INSERT_ID(), ROW_COUNT(), FOUND_ROWS()\nE m 5 | 6\nQ SELECT LAST_INSERT_ID(), ROW_COUNT()\nE i 1 | 'x\nQ SHOW ERRORS
         E i 1 | 'this is far too long for it\nQ SHOW WARNINGS\nE u 'ten | 1\nE u 'new | 1\nQ SELECT FOUND_ROWS()\nE u 'x | 1\nQ SET sql_mode = ''\nP i INSERT INTO t (v, s) VALUES (?, ?)\nE i 2 | 'this is far too long for it\nQ SHOW WARNINGS\nQ SELECT LAST_INSERT_ID()\nQ SELECT * FROM t",
    ),
];

/// Sessions that run while other connections hold row locks. In a global transaction they would block the
/// others.
pub(crate) const WAITING: &[(&str, &str)] = &[
    (
        "prepared writes that wait in vain, alone and not",
        "2 Q BEGIN\n2 Q UPDATE k SET i8 = 1 WHERE id = 2\nP u UPDATE k SET i8 = ? WHERE id + 0 = ?\nP x DELETE FROM q WHERE v > ?\nQ SET innodb_lock_wait_timeout = 1\nE u 5 | 2\nQ SHOW WARNINGS\nQ SHOW COUNT(*) ERRORS\nQ SELECT @@error_count, ROW_COUNT()
         Q BEGIN\nE u 5 | 1\nE u 5 | 2\nQ SHOW WARNINGS\nE x 5\nQ SELECT i8 FROM k WHERE id = 1\n2 Q COMMIT\nE u 6 | 2\nQ COMMIT\nQ SELECT id, i8 FROM k
         2 Q BEGIN\n2 Q UPDATE k SET i8 = 1\nQ SET autocommit = 0\nE u 7 | 1\nQ SHOW ERRORS\n2 Q COMMIT\nE u 8 | 1\nQ ROLLBACK\nQ SELECT id, i8 FROM k",
    ),
    (
        "prepared writes that a deadlock ends",
        "P u UPDATE k SET i8 = ? WHERE id + 0 = ?\nQ INSERT INTO q VALUES ('a', 1), ('b', 1), ('c', 1), ('d', 1), ('e', 1), ('f', 1)\nQ BEGIN\nQ UPDATE k SET i8 = 5 WHERE id = 1
         2 Q BEGIN\n2 Q UPDATE q SET v = 2\n2 Q UPDATE k SET i8 = 6 WHERE id = 2\n2 q UPDATE k SET i8 = 7 WHERE id = 1\nE u 8 | 2\nQ SHOW WARNINGS\nQ SELECT @@error_count\n2 < results\n2 Q COMMIT\nE u 9 | 2\nQ ROLLBACK\nQ SELECT id, i8 FROM k",
    ),
];
