//! Two hundred global transactions update one row at once, and a tenth roll back. Each of the others adds
//! exactly one.

use crate::case::schema;
use atone_tests::fixture::Schema;
use atone_tests::servers::Kind;
use atone_tests::sql;
use futures_util::future::join_all;

const CLIENTS: usize = 200;

/// Retryable errors.
const AGAIN: [u16; 3] = [0, 1205, 1213];

/// Adds one, retrying as needed. One in ten rolls back first and queues again.
async fn add(schema: &Schema<'_>, kind: Kind, client: usize) {
    let mut app = schema.tagging(kind).await;
    let mut gives_up = client % 10 == 9;
    loop {
        app.begin_global().await.unwrap();
        let write = match client % 2 {
            0 => "UPDATE hot SET v = v + 1 WHERE id = 1",
            _ => "BEGIN | UPDATE hot SET v = v + 1 WHERE id = 1 | COMMIT",
        };
        let (code, message) = app.first_error(write).await;
        assert!(AGAIN.contains(&code), "{kind:?}: {code} {message}");
        if code == 0 && !gives_up {
            assert_eq!(app.commit_global().await.unwrap(), "committed", "{kind:?}");
            return;
        }
        gives_up &= code != 0;
        app.query_drop("ROLLBACK").await.unwrap();
        app.roll_back_global().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn every_client_eventually_gets_a_hot_row() {
    let _alone = atone_tests::load::run_alone();
    let tables = "CREATE TABLE hot (id INT PRIMARY KEY, v INT);\nINSERT INTO hot VALUES (1, 0);\n";
    let schema = schema("hot_row", tables).await;
    for kind in Kind::mysql_servers() {
        join_all((0..CLIENTS).map(|client| add(&schema, kind, client))).await;
        let sum = sql::one(&mut schema.direct(kind).await, "SELECT v FROM hot").await.unwrap();
        assert_eq!(sum, Some(CLIENTS.to_string()), "{kind:?}");
    }
}
