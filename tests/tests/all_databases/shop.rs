//! A server with the schema `shop`, and a proxy with an embedded coordinator.

use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::session::Session;

pub(crate) struct Shop {
    pub kind: Kind,
    pub proxy: Proxy,
    database: Database,
}

impl Shop {
    /// Starts them, with a table `t` of two rows.
    pub(crate) async fn start(kind: Kind) -> Self {
        atone_tests::load::enter();
        Self::on(Database::lease(kind).unwrap()).await
    }

    /// Like [`Self::start`], on this server.
    pub(crate) async fn on(database: Database) -> Self {
        let kind = database.kind();
        let shop = Self { kind, proxy: Proxy::start(Profile::Debug, None, &[&database]).unwrap(), database };
        let owner = if kind.is_postgres() { "AUTHORIZATION app" } else { "" };
        shop.admin().await.query(&format!("CREATE SCHEMA shop {owner}")).await.unwrap();
        let mut direct = shop.direct().await;
        direct.query("CREATE TABLE t (id INT PRIMARY KEY, v INT, s TEXT)").await.unwrap();
        direct.query("INSERT INTO t (id, v) VALUES (1, 10), (2, 20)").await.unwrap();
        shop
    }

    /// Restarts the proxy with these further keys in its `[[database]]` section.
    pub(crate) fn restart_with(&mut self, keys: &str) {
        self.restart_at(self.database.port(), keys);
    }

    /// Like [`Self::restart_with`], and the proxy reaches the server at this port.
    pub(crate) fn restart_at(&mut self, port: u16, keys: &str) {
        let section = Section::new(self.kind.resource(), &Database::url_at(self.kind, port), keys);
        self.proxy.reconfigure(&[section]).unwrap();
    }

    pub(crate) fn restart_server(&mut self) {
        self.database.restart().unwrap();
    }

    pub(crate) fn database(&self) -> &Database {
        &self.database
    }

    /// The service account, without the proxy.
    pub(crate) async fn admin(&self) -> Session {
        let home = if self.kind.is_postgres() { "public" } else { "mysql" };
        Session::open_as(SERVICE, self.kind, self.database.port(), home).await.unwrap()
    }

    /// The application, without the proxy.
    pub(crate) async fn direct(&self) -> Session {
        Session::open(self.kind, self.database.port(), "shop").await.unwrap()
    }

    /// The application, through the proxy. It does not wait for global locks.
    pub(crate) async fn app(&self) -> Session {
        let mut app = Session::open(self.kind, self.proxy.port(self.kind), "shop").await.unwrap();
        let no_wait =
            if self.kind.is_postgres() { "SET atone.lock_wait = 0" } else { "SET @atone_lock_wait_ms = 0" };
        app.query(no_wait).await.unwrap();
        app
    }

    /// A session in a new global transaction, and its xid.
    pub(crate) async fn global(&self) -> (Session, String) {
        let mut app = self.app().await;
        let xid = app.query("SELECT atone_begin('test', 600000)").await.unwrap().concat().concat();
        (app, xid)
    }

    /// The number of rows of `t` and the sum of their values, read without the proxy.
    pub(crate) async fn totals(&self) -> String {
        self.direct().await.query("SELECT count(*), sum(v) FROM t").await.unwrap().concat().join(" ")
    }
}

/// One server of each family, and all in the full tier.
pub(crate) fn kinds() -> Vec<Kind> {
    atone_tests::tier::pick(
        vec![Kind::Maria, Kind::Pg15],
        vec![Kind::Maria, Kind::MySql, Kind::Pg15, Kind::Pg18],
    )
}

/// A session through the proxy, with the default lock wait.
pub(crate) async fn pooled(shop: &Shop) -> Session {
    Session::open_like_driver(shop.kind, shop.proxy.port(shop.kind), "shop").await.unwrap()
}

/// Runs statements that are separated by `; `, and returns the values of the last.
pub(crate) async fn run(session: &mut Session, statements: &str) -> String {
    let mut last = String::new();
    for statement in statements.split("; ") {
        last = session.query(statement).await.expect(statement).concat().join(" ");
    }
    last
}
