//! A foreign key's parent row is locked while an undo may depend on it. Transactions that add or remove
//! references share the lock.

use crate::case::{error_of, impatient_schema};
use atone_tests::foreign_keys::{CASES, Case, TABLES};
use atone_tests::servers::Kind;

#[tokio::test]
async fn a_referenced_parent_row_is_locked() {
    for kind in Kind::postgres_versions() {
        for Case { held, waits, free } in &CASES {
            let schema = impatient_schema(kind, "references", TABLES).await;
            let mut holder = schema.raw(true).await.unwrap();
            let (mut local, mut global) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
            holder.begin_global().await.unwrap();
            assert_eq!(error_of(&mut holder, held).await, Default::default(), "{kind:?}: {held}");
            for other in *waits {
                let (state, message) = error_of(&mut local, other).await;
                assert_eq!(state, "55P03", "{kind:?}: {held}, then {other} outside: {message}");
                global.begin_global().await.unwrap();
                let (state, message) = error_of(&mut global, other).await;
                assert_eq!(state, "55P03", "{kind:?}: {held}, then {other}: {message}");
                global.roll_back_global().await.unwrap();
            }
            for other in *free {
                global.begin_global().await.unwrap();
                let reported = error_of(&mut global, other).await;
                assert_eq!(reported, Default::default(), "{kind:?}: {held}, then {other}");
                assert_eq!(global.roll_back_global().await.unwrap(), "rolled_back");
                let reported = error_of(&mut local, other).await;
                assert_eq!(reported, Default::default(), "{kind:?}: {held}, then {other} outside");
            }
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}: {held}");
        }
    }
}

/// Integers of two sizes, texts of two types, columns in another order, NULL in one of them, partitions.
#[tokio::test]
async fn the_two_columns_of_a_foreign_key_may_differ() {
    let tables = "CREATE TABLE p (a bigint, b varchar(9), PRIMARY KEY (a, b)) PARTITION BY LIST (a);
        CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1, 2, 3); INSERT INTO p VALUES (1, 'x'), (2, 'y');
        CREATE TABLE c (id int PRIMARY KEY, t text, n int, FOREIGN KEY (t, n) REFERENCES p (b, a));
        INSERT INTO c VALUES (1, 'x', 1), (2, NULL, 2);
        CREATE DOMAIN exact AS numeric CHECK (VALUE > 0); CREATE TYPE color AS ENUM ('red', 'green');
        CREATE TABLE q (a exact, b color[], PRIMARY KEY (a, b)); INSERT INTO q VALUES (1, '{red}');
        CREATE TABLE d (id int PRIMARY KEY, b color[], a exact, FOREIGN KEY (b, a) REFERENCES q (b, a))";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "references_differ", tables).await;
        for (held, other, waits) in [
            ("INSERT INTO p VALUES (3, 'z')", "INSERT INTO c VALUES (3, 'z', 3)", true),
            ("INSERT INTO p1 VALUES (3, 'z')", "INSERT INTO c VALUES (3, 'z', 3)", true),
            ("DELETE FROM c WHERE id = 1", "DELETE FROM p WHERE b = 'x'", true),
            ("DELETE FROM c WHERE id = 1", "DELETE FROM p1 WHERE b = 'x'", true),
            ("DELETE FROM c WHERE id = 2", "DELETE FROM p WHERE b = 'y'", false),
            (
                "INSERT INTO q VALUES (2.50, '{green,red}')",
                "INSERT INTO d VALUES (1, '{green,red}', 2.5)",
                true,
            ),
            ("INSERT INTO q VALUES (3, '{}')", "INSERT INTO d VALUES (1, '{red}', 1.00)", false),
        ] {
            let before = schema.dump().await;
            let (mut holder, mut global) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
            holder.one("SELECT atone_begin()").await.unwrap();
            assert_eq!(error_of(&mut holder, held).await, Default::default(), "{kind:?}: {held}");
            global.one("SELECT atone_begin()").await.unwrap();
            let (state, message) = error_of(&mut global, other).await;
            let wanted = if waits { "55P03" } else { "" };
            assert_eq!(state, wanted, "{kind:?}: {held}, then {other}: {message}");
            for mut session in [global, holder] {
                assert_eq!(
                    session.one("SELECT atone_rollback()").await.unwrap(),
                    "rolled_back",
                    "{kind:?}: {held}"
                );
            }
            assert_eq!(schema.dump().await, before, "{kind:?}: {held}");
        }
    }
}

/// A reference to an undecided row would block its undo.
#[tokio::test]
async fn an_undecided_row_cannot_be_referenced() {
    let tables = "CREATE TABLE p (id int PRIMARY KEY, note int); INSERT INTO p VALUES (1), (2);
        CREATE TABLE g (id int PRIMARY KEY, p_id int REFERENCES p); INSERT INTO g VALUES (1, 1), (2, 1);
        CREATE TABLE loose (p_id int REFERENCES p); INSERT INTO loose VALUES (1);
        CREATE TABLE seen (id int PRIMARY KEY, n int); INSERT INTO seen VALUES (1, 1);
        CREATE FUNCTION sees() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN UPDATE loose SET p_id = NEW.n; UPDATE g SET p_id = NEW.n WHERE id = 1; RETURN NULL; END';
        CREATE TRIGGER sees AFTER UPDATE ON seen FOR EACH ROW EXECUTE FUNCTION sees();
        CREATE FUNCTION refers(n int) RETURNS void LANGUAGE sql AS 'UPDATE g SET p_id = n WHERE id = 2';
        CREATE VIEW vg AS SELECT id, p_id FROM g";
    let writes = |parent: u32| {
        [
            format!("INSERT INTO g SELECT g, {parent} FROM generate_series(10, 12000) g"),
            format!("INSERT INTO g VALUES (5, {parent})"),
            format!("INSERT INTO g VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET p_id = {parent}"),
            format!("UPDATE g SET p_id = {parent} WHERE id = 2"),
            format!("BEGIN ISOLATION LEVEL REPEATABLE READ; UPDATE vg SET p_id = {parent}; COMMIT"),
            format!("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT refers({parent}); COMMIT"),
            format!("SELECT refers({parent})"),
            format!("INSERT INTO loose VALUES ({parent})"),
            format!("UPDATE loose SET p_id = {parent}"),
            format!("UPDATE seen SET n = {parent}"),
            format!("BEGIN ISOLATION LEVEL REPEATABLE READ; UPDATE seen SET n = {parent}; COMMIT"),
        ]
    };
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "references_undone", tables).await;
        let mut writer = schema.raw(true).await.unwrap();
        error_of(&mut writer, "SET atone.lock_wait = '50ms'").await;
        for (held, parent, state) in
            [("INSERT INTO p VALUES (9)", 9, "55P03"), ("UPDATE p SET note = 1 WHERE id = 2", 2, "")]
        {
            let mut holder = schema.raw(true).await.unwrap();
            holder.begin_global().await.unwrap();
            assert_eq!(error_of(&mut holder, held).await, Default::default(), "{kind:?}: {held}");
            for write in writes(parent) {
                let (reported, message) = error_of(&mut writer, &write).await;
                assert_eq!(reported, state, "{kind:?}: {held}, then {write}: {message}");
                error_of(&mut writer, "ROLLBACK").await;
                assert_eq!(error_of(&mut writer, "DELETE FROM g WHERE id > 4").await, Default::default());
            }
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}
