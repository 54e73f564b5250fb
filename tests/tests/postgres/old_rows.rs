//! Before images that the server would not accept again. They are restored, or the write is refused.

use crate::case::{Mode, check_modes, error_of, schema};
use atone_tests::servers::{Database, Kind, Proxy, atone::Section, database::SERVICE};
use atone_tests::session::Session;

const MODES: [Mode; 2] = [Mode::Autocommit, Mode::PreparedLocal];

#[tokio::test]
async fn a_row_that_violates_a_constraint_is_not_written() {
    let tables = "CREATE DOMAIN size AS int; CREATE TABLE t (id int PRIMARY KEY, v int, s size);
        INSERT INTO t VALUES (1, -1, 1), (2, 2, -2), (3, 3, 3); CREATE TABLE k (v int); INSERT INTO k VALUES (-1), (1);
        ALTER TABLE t ADD CONSTRAINT positive CHECK (v > 0) NOT VALID; ALTER TABLE k ADD CONSTRAINT positive CHECK (v > 0) NOT VALID;
        ALTER DOMAIN size ADD CONSTRAINT positive CHECK (VALUE > 0) NOT VALID";
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "old_rows_check", tables).await;
        let (mut app, before) = (schema.raw(true).await.unwrap(), schema.dump().await);
        app.begin_global().await.unwrap();
        for write in [
            "UPDATE t SET v = 1 WHERE id = 1",
            "DELETE FROM t WHERE id = 1",
            "UPDATE t SET s = 2 WHERE id = 2",
            "DELETE FROM k",
        ] {
            let (state, message) = error_of(&mut app, write).await;
            assert!(
                state == "0A000" && message.contains("NOT VALID constraint positive"),
                "{write}: {state} {message}"
            );
        }
        for write in
            ["UPDATE t SET v = 9 WHERE id = 2", "DELETE FROM t WHERE id = 3", "DELETE FROM k WHERE v = 1"]
        {
            assert_eq!(error_of(&mut app, write).await, Default::default(), "{write}");
        }
        assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(schema.dump().await, before);
    }
}

#[tokio::test]
async fn orphans_are_restored() {
    let tables = "CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p VALUES (1);
        CREATE TABLE c (id int PRIMARY KEY, p_id bigint, v int); INSERT INTO c VALUES (1, 7), (2, 8), (3, 9), (4, 1);
        ALTER TABLE c ADD FOREIGN KEY (p_id) REFERENCES p NOT VALID;
        CREATE TABLE k (p_id int); INSERT INTO k VALUES (7), (7); ALTER TABLE k ADD FOREIGN KEY (p_id) REFERENCES p NOT VALID";
    let statements = [
        "DELETE FROM c WHERE id IN (1, 4)",
        "UPDATE c SET p_id = 1 WHERE id = 2",
        "UPDATE c SET v = 1 WHERE id = 3",
        "DELETE FROM k",
    ];
    check_modes("old_rows_orphans", tables, &statements, &MODES).await;
}

#[tokio::test]
async fn swapped_values_that_cannot_be_null_are_restored() {
    let tables = "CREATE TABLE seats (id int PRIMARY KEY, u int NOT NULL UNIQUE); INSERT INTO seats VALUES (1, 1), (2, 2), (3, 3);
        CREATE TABLE sits (id int PRIMARY KEY, seat int REFERENCES seats ON DELETE CASCADE); INSERT INTO sits VALUES (1, 1), (2, 2);
        CREATE FUNCTION swap(one int, two int) RETURNS int LANGUAGE plpgsql AS $$DECLARE a int; b int; BEGIN
            SELECT u INTO a FROM seats WHERE id = one; SELECT u INTO b FROM seats WHERE id = two; UPDATE seats SET u = -1 WHERE id = one;
            UPDATE seats SET u = a WHERE id = two; UPDATE seats SET u = b WHERE id = one; RETURN 1; END$$";
    check_modes("old_rows_swap", tables, &["SELECT swap(1, 2)", "SELECT swap(2, 3)"], &MODES).await;
}

/// Without the right to turn foreign key checks off, the undo of a swap must retrace its steps. A branch that has lost them is
/// refused.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_swap_beside_a_key_change_is_refused_or_undone() {
    const SWAP: &str = "UPDATE seats SET u = -1 WHERE id = 1; UPDATE seats SET u = 1 WHERE id = 2; UPDATE seats SET u = 2 WHERE id = 1";
    const MOVE: &str = "UPDATE seats SET id = 30 WHERE id = 3";
    let kind = Kind::Pg18;
    let database = Database::lease(kind).unwrap();
    let mut admin = Session::open_as(SERVICE, kind, database.port(), "public").await.unwrap();
    let accounts = "CREATE ROLE keeper LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data, pg_monitor, pg_signal_backend, app;
        GRANT CREATE ON DATABASE shop TO keeper; CREATE SCHEMA shop AUTHORIZATION app";
    admin.query(accounts).await.unwrap();
    let mut direct = Session::open(kind, database.port(), "shop").await.unwrap();
    let tables = "CREATE TABLE seats (id int PRIMARY KEY, u int NOT NULL UNIQUE); INSERT INTO seats VALUES (1, 1), (2, 2), (3, 3);
        CREATE TABLE sits (id int PRIMARY KEY, seat int REFERENCES seats); INSERT INTO sits VALUES (1, 1), (2, 2)";
    direct.query(tables).await.unwrap();
    let url = database.url().replace(SERVICE.0, "keeper");
    let proxy = Proxy::serving(None, &[Section::new(kind.resource(), &url, "")]).unwrap();

    for (writes, is_refused) in
        [(&[SWAP][..], false), (&[MOVE], false), (&[SWAP, MOVE], true), (&[MOVE, SWAP], true)]
    {
        let mut app = Session::open(kind, proxy.port(kind), "shop").await.unwrap();
        app.query("SELECT atone_begin()").await.unwrap();
        app.query("BEGIN").await.unwrap();
        for write in writes.iter().flat_map(|writes| writes.split(';')) {
            app.query(write).await.unwrap();
        }
        let committed = app.query("COMMIT").await;
        assert_eq!(app.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]], "{writes:?}");
        assert_eq!(committed.is_err(), is_refused, "{writes:?}: {committed:?}");
        let rows = direct.query("SELECT id, u FROM seats ORDER BY id").await.unwrap();
        assert_eq!(rows, [["1", "1"], ["2", "2"], ["3", "3"]], "{writes:?}");
    }
}
