//! Sessions whose answers depend on when the server parses, plans and rewrites, in the language of
//! `atone_tests::postgres::script`.

/// Session names and scripts.
pub(crate) const PARSING: &[(&str, &str)] = &[
    (
        "a syntax error after a commit",
        "Q begin; insert into t values (7); commit; selec 2\nQ SELECT count(*) FROM t
         Q drop table c; commit; selec\nQ SELECT count(*) FROM c
         Q INSERT INTO t VALUES (7); END; SELECT 'é' FROM; SELECT 1\nQ INSERT INTO t VALUES (7); COMMIT; BEGIN nonsense
         Q INSERT INTO t VALUES (7); COMMIT; RETURN 1\nQ INSERT INTO t VALUES (7); COMMIT; SELECT (1
         Q INSERT INTO t VALUES (7); COMMIT; SELECT 'open\nQ SELECT count(*) FROM t",
    ),
    (
        "a syntax error in a block",
        "Q BEGIN\nQ INSERT INTO t VALUES (7)\nQ COMMIT; selec\nQ ROLLBACK; INSERT INTO t VALUES (8); selec
         Q SELECT 1\nQ ROLLBACK; INSERT INTO t VALUES (8)\nQ SELECT id FROM t ORDER BY id",
    ),
    (
        "errors that are found after parsing",
        "Q INSERT INTO t VALUES (7); COMMIT; SELECT nope\nQ INSERT INTO t VALUES (8); COMMIT; TABLE nothing
         Q BEGIN; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; INSERT INTO t VALUES (9); COMMIT
         Q BEGIN\nQ SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; DELETE FROM t WHERE id = 9; COMMIT
         Q SELECT id FROM t ORDER BY id",
    ),
    (
        "a notice at commit",
        "Q CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE WARNING ''late''; RETURN NULL; END'
         Q CREATE CONSTRAINT TRIGGER g AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION warn()
         Q INSERT INTO t VALUES (7)\nQ INSERT INTO t VALUES (8); SELECT 1\nQ BEGIN\nQ INSERT INTO t VALUES (9)\nQ COMMIT
         P - INSERT INTO t VALUES (10)\nB - -\nE -\nS\nQ DROP FUNCTION warn CASCADE",
    ),
    (
        "a notice while planning",
        "Q CREATE FUNCTION planned() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RAISE NOTICE ''early''; RETURN 7; END'
         Q INSERT INTO t VALUES (planned())\nQ UPDATE t SET v = 1 WHERE id = planned() RETURNING id
         P - DELETE FROM t WHERE id = planned()\nB - -\nE -\nS\nQ DROP FUNCTION planned",
    ),
    (
        "a rule that turns a write into a query",
        "Q CREATE TABLE w (id int PRIMARY KEY)\nQ create rule r as on insert to w do instead select 42; insert into w values (1)
         Q insert into w values (2)\nQ BEGIN\nQ insert into w values (3); SELECT 1\nQ COMMIT\nQ insert into w values ('x')
         P - insert into w values (4)\nB - -\nE -\nS\nQ SELECT count(*) FROM w",
    ),
    (
        "RETURNING on a view with a rule",
        "Q CREATE VIEW v AS SELECT id FROM t\nQ CREATE RULE r AS ON INSERT TO v DO INSTEAD INSERT INTO t VALUES (NEW.id)
         Q insert into v values (7) returning id\nQ insert into v values (8)
         P - insert into v values (9) returning id\nB - -\nE -\nS\nQ SELECT id FROM t ORDER BY id",
    ),
];
