//! Settings that a session inherits from its role or database.

use crate::case::{TABLE, impatient_schema};
use crate::local_writes::holding;
use atone_tests::postgres::Raw;
use atone_tests::servers::Kind;
use atone_tests::servers::postgres::SHOP;

#[tokio::test]
async fn a_role_can_default_to_read_uncommitted() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "given", TABLE).await;
        let role = "CREATE ROLE auditor LOGIN PASSWORD 'counts' IN ROLE app; ALTER ROLE auditor SET search_path = shop_given;
            ALTER ROLE auditor SET atone.isolation = 'read_uncommitted'";
        schema.service().await.unwrap().batch_execute(role).await.unwrap();
        let mut holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut auditor =
            Raw::connect(schema.fixture.proxy.port(kind), ("auditor", "counts"), SHOP, &[]).await.unwrap();
        let read = "SELECT v FROM t WHERE id = 1";
        assert_eq!(auditor.one(read).await.unwrap(), "5", "{kind:?}");
        assert_eq!(schema.raw(true).await.unwrap().one(read).await.unwrap(), "10", "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(auditor.one(read).await.unwrap(), "10", "{kind:?}");
    }
}
