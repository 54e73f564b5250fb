//! Two tenants share a coordinator and a database server, each through its own proxy. Neither can access the
//! other's global transactions. A proxy's tenant comes from its certificate, or otherwise from its
//! configuration.

use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;
use std::path::Path;

/// Generates certificates with the CLI and returns the configuration for them.
fn certs(dir: &Path, arguments: &[&str]) -> String {
    let dir = dir.display().to_string();
    let (code, out, err) = atone("", &[&["certs"], arguments, &["--dir", &dir]].concat()).unwrap();
    assert_eq!(code, 0, "{err}");
    out.find('[').map(|section| out[section..].to_owned()).unwrap_or_default()
}

#[tokio::test]
async fn a_transaction_is_private_to_its_tenant() {
    let certificates = TempDir::new("certs").unwrap();
    let dir = certificates.path();
    certs(dir, &["authority"]);
    let node = certs(dir, &["node", "--host", "localhost"]);
    separate(&node, |tenant| certs(dir, &["proxy", "--name", tenant, "--tenant", tenant])).await;
}

#[tokio::test]
async fn the_configured_tenant_applies_without_a_certificate() {
    separate("", |tenant| format!("tenant = \"{tenant}\"\n")).await;
}

/// The configuration of the coordinator and of each tenant's proxy.
async fn separate(coordinator: &str, of: impl Fn(&str) -> String) {
    let coordinator = Coordinator::start_with(Profile::Debug, coordinator).unwrap();
    let database = Database::lease(Kind::Maria).unwrap();
    let mut service = sql::connect(database.port(), SERVICE, None).await.unwrap();
    for statement in [
        "CREATE DATABASE shop",
        "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)",
        "INSERT INTO shop.t VALUES (1, 10), (2, 20)",
    ] {
        service.query_drop(statement).await.unwrap();
    }
    let proxy = |tenant| {
        Proxy::start_with(Profile::Debug, Some(&coordinator.grpc()), &[&database], &of(tenant)).unwrap()
    };
    let (acme, rival) = (proxy("acme"), proxy("rival"));
    for proxy in [&acme, &rival] {
        wait::until("the proxy is ready", async || match proxy.http().get("/v1/health") {
            Ok((200, _)) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
    let mut conn = sql::connect_app(acme.port(Kind::Maria), "shop").await.unwrap();
    let xid = sql::begin(&mut conn).await.unwrap();
    conn.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();

    let mut other = sql::connect_app(rival.port(Kind::Maria), "shop").await.unwrap();
    for call in ["join", "commit", "rollback"] {
        let (code, message) = sql::error_of(&mut other, &format!("SELECT atone_{call}('{xid}')")).await;
        assert_eq!(code, 1792, "{call}: {message}");
    }
    let mut own = sql::connect_app(acme.port(Kind::Maria), "shop").await.unwrap();
    own.query_drop(format!("SELECT atone_join('{xid}')")).await.unwrap();
    own.query_drop("UPDATE t SET v = 21 WHERE id = 2").await.unwrap();
    assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
    let sum: Option<i64> = service.query_first("SELECT CAST(SUM(v) AS SIGNED) FROM shop.t").await.unwrap();
    assert_eq!(sum, Some(30));
}
