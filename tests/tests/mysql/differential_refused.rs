//! What of the differential test a global transaction answers otherwise: refusals, by how the lines begin.

/// Session names and the prefixes of their refused lines, in order.
pub(crate) type Refused = &'static [(&'static str, &'static [&'static str])];

/// For text statements.
pub(crate) const TEXT: Refused = &[
    ("comments", &["Q /*! SELECT 1 */", "Q /*!99999 broken */ SELECT 2", "Q /*M! SELECT 3 */"]),
    ("errors of names", &["Q CALL nothing()", "Q DROP TABLE nothing"]),
    ("errors of constraints", &["Q INSERT INTO t VALUES (1)"]),
    ("warnings", &["Q DROP TABLE IF EXISTS nothing", "Q GET DIAGNOSTICS @n = NUMBER"]),
    (
        "info strings",
        &["Q ALTER TABLE t ADD z INT", "Q CREATE TABLE made AS SELECT id FROM t", "Q TRUNCATE made"],
    ),
    ("last ids and counts", &["Q UPDATE t SET id = LAST_INSERT_ID(id + 100)"]),
    ("several statements", &["Q SELECT 'a;b'; SELECT \";\"; SELECT `id` FR"]),
    ("procedures", &["Q CALL fails()", "Q CALL two(); CALL fails(); SELECT 2"]),
    (
        "functions and triggers",
        &[
            "Q CREATE FUNCTION plus_one(a INT) RETURNS INT DETER",
            "Q CREATE TRIGGER tr BEFORE INSERT ON t FOR E",
            "Q DROP TRIGGER tr",
            "Q DROP FUNCTION plus_one",
        ],
    ),
    ("character sets", &["Q SELECT * FROM `{#e4}`"]),
    (
        "utility statements",
        &[
            "Q CHECK TABLE t",
            "Q ANALYZE TABLE c",
            "Q CHECKSUM TABLE t",
            "Q FLUSH TABLES",
            "Q OPTIMIZE TABLE c",
        ],
    ),
    (
        "handlers",
        &[
            "Q HANDLER t OPEN",
            "Q HANDLER t READ FIRST",
            "Q HANDLER t READ `PRIMARY` NEXT",
            "Q HANDLER t READ `PRIMARY` = (3)",
            "Q HANDLER nothing READ FIRST",
            "Q HANDLER t CLOSE",
            "Q HANDLER t CLOSE",
        ],
    ),
    (
        "definitions",
        &[
            "Q ALTER TABLE tt ADD b VARCHAR(5) DEFAULT 'x",
            "Q CREATE TABLE IF NOT EXISTS t (a INT)",
            "Q CREATE TABLE t (a INT)",
            "Q CREATE TABLE n (a INT, b INT AS (a + 1))",
            "Q RENAME TABLE n TO m",
            "Q CREATE INDEX i ON m (b)",
            "Q DROP TABLE m",
            "Q CREATE DATABASE forbidden",
            "Q CREATE USER x",
        ],
    ),
    (
        "loading a file",
        &["Q LOAD DATA LOCAL INFILE 'any' INTO TABLE t", "Q LOAD DATA LOCAL INFILE 'any' INTO TABLE t"],
    ),
    ("loading a file among several", &["Q SELECT 1; LOAD DATA LOCAL INFILE 'any' INT"]),
    (
        "loading a file that the client refuses",
        &[
            "Q LOAD DATA LOCAL INFILE 'any' INTO TABLE t",
            "Q LOAD DATA LOCAL INFILE 'any' INTO TABLE no",
            "Q LOAD DATA INFILE '/nowhere' INTO TABLE t",
        ],
    ),
    ("a large file", &["Q LOAD DATA LOCAL INFILE 'any' INTO TABLE l"]),
];

/// For prepared statements.
pub(crate) const BINARY: Refused = &[
    ("unknown statements", &["E 999", "E a"]),
    ("too few parameters", &["E a 1", "E a", "A a 3"]),
    ("a time that is cut short", &["E a 12:0be80702"]),
    ("without types at first", &["A a 1"]),
    ("procedures", &["E b"]),
    ("statements prepared in text", &["Q EXECUTE p USING @a", "Q EXECUTE p", "Q EXECUTE p"]),
    (
        "a table that changes under a statement",
        &["Q ALTER TABLE t ADD z INT", "Q ALTER TABLE t DROP z, DROP s", "Q DROP TABLE c, t"],
    ),
    ("empty and short commands", &["x 17", "x 1700"]),
];

/// The same on MySQL, which cannot prepare some of them.
pub(crate) const BINARY_BY_MYSQL: Refused =
    &[("warnings", &["E w"]), ("transactions", &["E b", "E s", "E r"])];

/// For local transactions.
pub(crate) const TRANSACTIONS: Refused = &[
    // The other session gets the global lock error.
    ("a lock that is not free", &["Q SELECT v FROM t WHERE id = 1 FOR UPDATE"]),
    ("implicit commits", &["Q CREATE TABLE m (a INT)", "Q LOCK TABLES t READ", "Q UNLOCK TABLES"]),
    ("locked tables", &["Q LOCK TABLES t WRITE, c READ", "Q UNLOCK TABLES"]),
    (
        "two phases",
        &[
            "Q XA START 'differential'",
            "Q XA END 'differential'",
            "Q XA PREPARE 'differential'",
            "Q XA ROLLBACK 'differential'",
            "Q XA COMMIT 'nothing'",
        ],
    ),
    ("procedures inside", &["Q CALL fails()", "Q CALL fails()"]),
];

/// For the sessions that test local writes.
pub(crate) const GUARDED: Refused = &[
    ("keys that are taken, given, and replaced", &["Q UPDATE t SET id = LAST_INSERT_ID(300) WHERE"]),
    ("local transactions and savepoints", &["Q CREATE TABLE implied (a INT)"]),
    (
        "tables that are locked",
        &["Q LOCK TABLES t WRITE", "Q UNLOCK TABLES", "Q LOCK TABLES t READ", "Q UNLOCK TABLES"],
    ),
    (
        "other tables",
        &[
            "Q CREATE TABLE m (id INT PRIMARY KEY) ENGINE ",
            "Q CREATE TABLE n (a INT)",
            "Q UPDATE w SET s = 'seen' WHERE id = 1",
        ],
    ),
    (
        "several that write",
        &["Q CALL two(); UPDATE t SET v = 6 WHERE id = 1", "Q UPDATE t SET v = 8 WHERE id = 1;;SELECT 1"],
    ),
    (
        "a procedure that fails within a local transaction of its own",
        &["Q CREATE PROCEDURE half()", "Q CALL half()"],
    ),
    ("a procedure that turns autocommit off", &["Q CREATE PROCEDURE off()", "Q CALL off()"]),
    ("reads that lock", &["Q SELECT * FROM w FOR UPDATE"]),
];
