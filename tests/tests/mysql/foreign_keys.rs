//! A foreign key's parent row is locked while an undo may depend on it. Transactions that add or remove
//! references share the lock.

use crate::case::impatient_schema;
use atone_tests::foreign_keys::{CASES, Case, TABLES};
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

#[tokio::test]
async fn a_referenced_parent_row_is_locked() {
    for kind in Kind::mysql_servers() {
        for Case { held, waits, free } in &CASES {
            let schema = impatient_schema("references", TABLES).await;
            let (mut holder, mut local, mut global) =
                (schema.app(kind).await, schema.app(kind).await, schema.app(kind).await);
            for conn in [&mut local, &mut global] {
                conn.query_drop("SET @atone_lock_wait_ms = 100").await.unwrap();
            }
            sql::begin(&mut holder).await.unwrap();
            assert_eq!(sql::error_of(&mut holder, held).await.0, 0, "{kind:?}: {held}");
            for other in *waits {
                let (code, message) = sql::error_of(&mut local, other).await;
                assert_eq!(code, 1205, "{kind:?}: {held}, then {other} outside: {message}");
                sql::begin(&mut global).await.unwrap();
                let (code, message) = sql::error_of(&mut global, other).await;
                assert_eq!(code, 1205, "{kind:?}: {held}, then {other}: {message}");
                sql::rollback(&mut global).await.unwrap();
            }
            for other in *free {
                sql::begin(&mut global).await.unwrap();
                let reported = sql::error_of(&mut global, other).await;
                assert_eq!(reported.0, 0, "{kind:?}: {held}, then {other}: {reported:?}");
                assert_eq!(sql::rollback(&mut global).await.unwrap(), "rolled_back");
                let reported = sql::error_of(&mut local, other).await;
                assert_eq!(reported.0, 0, "{kind:?}: {held}, then {other} outside: {reported:?}");
            }
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}: {held}");
        }
    }
}
