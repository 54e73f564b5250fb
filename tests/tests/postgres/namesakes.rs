//! A write does not wait for the undecided rows of another schema whose tables have the same names.

use crate::case::{Mode, run};
use crate::local_writes::holding;
use atone_tests::postgres::PgFixture;
use atone_tests::servers::Kind;

const TABLES: &str = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0), (2, 0);
    CREATE TABLE source (id int PRIMARY KEY, v int); INSERT INTO source VALUES (1, 5), (3, 7)";

/// Only the other schema has it.
const TRIGGER: &str = "CREATE TABLE seen (id int PRIMARY KEY, v int); INSERT INTO seen VALUES (1, 0);
    CREATE FUNCTION sees() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE seen SET v = v + 1 WHERE v = 0; RETURN NULL; END';
    CREATE TRIGGER sees AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION sees()";

/// The second hides `t` by a temporary table.
const PREPARATIONS: [&str; 2] = ["SELECT 1", "CREATE TEMP TABLE t AS SELECT 1 AS id, 0 AS v"];

const WRITES: [&str; 5] = [
    "INSERT INTO t SELECT id + 10, v FROM source",
    "UPDATE t SET v = 1 WHERE id = 1",
    "UPDATE t SET v = s.v FROM source s WHERE s.id = t.id",
    "DELETE FROM t WHERE id = 2 RETURNING (SELECT max(v) FROM source)",
    "MERGE INTO t USING source s ON s.id = t.id WHEN MATCHED THEN UPDATE SET v = 9 WHEN NOT MATCHED THEN INSERT VALUES (s.id, 8)",
];

/// The first case meets names that the proxy has never looked up. Each later one meets the cached names of dropped tables.
#[tokio::test]
async fn another_schemas_rows_delay_no_write() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let other = fixture.schema(kind, "namesakes_other", &format!("{TABLES}; {TRIGGER}")).await;
        let own = fixture.schema(kind, "namesakes_own", TABLES).await.impatient();
        let mut holders = Vec::new();
        for write in ["DELETE FROM t", "DELETE FROM source", "DELETE FROM seen"] {
            holders.push(holding(&other, write).await);
        }

        for mode in [Mode::Prepared, Mode::Autocommit, Mode::PreparedLocal] {
            for (preparation, write) in PREPARATIONS.iter().flat_map(|one| WRITES.map(|write| (one, write))) {
                let mut replies = Vec::new();
                for through_the_proxy in [true, false] {
                    own.prepare(TABLES).await.unwrap();
                    let mut session = own.raw(through_the_proxy).await.unwrap();
                    session.query(preparation).await.unwrap();
                    replies.push(run(&mut session, &[write], mode).await);
                }
                assert_eq!(replies[0], replies[1], "{kind:?}, {mode:?}: {preparation}; {write}");
            }
        }
        for mut holder in holders {
            assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        }
    }
}
