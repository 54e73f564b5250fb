//! A configuration with nothing but addresses is the safe one, and each weaker setting has its own key.

use crate::deployment::{app, create_shop, run, write_undecided};
use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;

/// Two proxies of one database: one with nothing but addresses, and one with `strict = false` and `commit_by = "anyone"`.
struct Site {
    bare: Proxy,
    lenient: Proxy,
    coordinator: Coordinator,
    database: Database,
}

impl Site {
    async fn start(kind: Kind) -> Self {
        let database = Database::lease(kind).unwrap();
        create_shop(&database).await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let address = coordinator.grpc();
        let proxy = |keys| Proxy::start_with(Profile::Debug, Some(&address), &[&database], keys).unwrap();
        let mut lenient = proxy("strict = false");
        lenient.add_top_level_key("commit_by = 'anyone'").unwrap();
        lenient.restart().unwrap();
        Self { bare: proxy(""), lenient, coordinator, database }
    }

    /// A session that does not wait for global locks.
    async fn session(&self, proxy: &Proxy) -> Session {
        let kind = self.database.kind();
        let mut session = app(kind, proxy.port(kind)).await;
        let setting = if kind.is_postgres() { "atone.lock_wait" } else { "@atone_lock_wait_ms" };
        run(&mut session, &format!("SET {setting} = 0")).await;
        session
    }

    /// Begins a transaction by a statement on this proxy, or by the arguments of `atone`.
    async fn begin(&self, proxy: &Proxy, how: &str) -> String {
        if how.starts_with("SELECT") {
            return run(&mut self.session(proxy).await, how).await;
        }
        let arguments = Vec::from_iter(how.split(' ').chain(["--json"]));
        let (_, output, error) = atone(&self.coordinator.url(), &arguments).unwrap();
        serde_json::from_str::<serde_json::Value>(&output).expect(&error)["xid"].as_str().unwrap().to_owned()
    }
}

#[tokio::test]
async fn a_transaction_is_strict_however_it_begins_unless_it_opts_out() {
    const HELD: &str = "UPDATE t SET v = v + 1 WHERE id = 1";
    for kind in [Kind::Maria, Kind::Pg15] {
        let site = Site::start(kind).await;
        let Site { bare, lenient, .. } = &site;
        write_undecided(&mut site.session(bare).await, HELD).await;
        // How and where it begins, where its write fails, and whether it is strict.
        let cases = [
            ("SELECT atone_create()", bare, bare, true),
            ("SELECT atone_begin(); SELECT atone_leave()", bare, bare, true),
            ("SELECT atone_create()", bare, lenient, true),
            ("SELECT atone_create()", lenient, bare, true),
            ("SELECT atone_create()", lenient, lenient, false),
            ("SELECT atone_create('', 60000, 'strict')", lenient, lenient, true),
            ("SELECT atone_create('', 60000, 'strict=false')", bare, bare, false),
            ("SELECT atone_create('', 60000, 'strict=false')", lenient, bare, false),
            ("tx begin", bare, bare, true),
            ("tx begin", lenient, lenient, false),
            ("tx begin --strict", lenient, lenient, true),
            ("tx begin --strict=false", bare, bare, false),
        ];
        for (number, (how, beginner, writer, is_strict)) in cases.into_iter().enumerate() {
            let xid = site.begin(beginner, how).await;
            let mut session = site.session(writer).await;
            run(&mut session, &format!("INSERT INTO t VALUES (10{number}, 0) /*atone_xid='{xid}'*/")).await;
            let (code, _) = session.query(&format!("{HELD} /*atone_xid='{xid}'*/")).await.unwrap_err();
            assert_eq!(code, if kind.is_postgres() { "55P03" } else { "1205" });
            let (status, page) = site.coordinator.api().commit(&xid).unwrap();
            assert_eq!(status, if is_strict { 409 } else { 200 }, "{kind:?}, case {number}, {how}: {page}");
        }
    }
}

#[tokio::test]
async fn only_the_creator_commits_unless_the_proxy_lets_anyone() {
    let site = Site::start(Kind::Pg15).await;
    let commit = format!("SELECT atone_commit('{}')", site.begin(&site.bare, "tx begin").await);
    assert_eq!(site.session(&site.bare).await.query(&commit).await.unwrap_err().0, "42501");
    assert_eq!(run(&mut site.session(&site.lenient).await, &commit).await, "committed");
}
