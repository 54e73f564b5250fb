//! The fixture for MySQL tests: MySQL (`orders`), MariaDB (`accounts`), a coordinator, and a proxy for both databases.
//! Each test has its own schema, so the tests of one process share the servers but no tables.

use crate::api::Api;
use crate::servers::binaries::Profile;
use crate::servers::database::SERVICE;
use crate::servers::{Coordinator, Database, Durability, Kind, Proxy};
use crate::{Result, load, schema_owners, sql, wait};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use std::sync::OnceLock;

static SHARED: OnceLock<Fixture> = OnceLock::new();

/// Keywords of the objects through which a statement reaches tables that it does not name.
const DEPENDENCIES: [&str; 5] = ["TRIGGER", "VIEW", "PROCEDURE", "FUNCTION", "REFERENCES"];

/// The servers.
pub struct Fixture {
    /// MySQL.
    pub orders: Database,
    /// MariaDB.
    pub accounts: Database,
    /// The coordinator.
    pub coordinator: Coordinator,
    /// The proxy for both databases.
    pub proxy: Proxy,
}

impl Fixture {
    /// Starts the servers.
    pub fn start(profile: Profile, durability: Durability) -> Result<Self> {
        let [orders, accounts] = Database::each(Kind::MYSQL_FAMILY, |kind| match durability {
            Durability::Lazy => Database::lease(kind),
            Durability::Full => Database::start_with(kind, durability),
        })?;
        let coordinator = Coordinator::start(profile)?;
        let proxy = Proxy::start(profile, Some(&coordinator.grpc()), &[&orders, &accounts])?;
        Ok(Self { orders, accounts, coordinator, proxy })
    }

    /// Servers for the calling test alone. See [`Proxy::lose_reservations`].
    pub fn without_reservations() -> Self {
        let mut fixture = Self::start(Profile::Debug, Durability::Lazy).expect("the servers start");
        fixture.proxy.lose_reservations().expect("the proxy restarts");
        fixture
    }

    /// Servers for the calling test alone, set up like the shared ones.
    pub fn private() -> Self {
        let mut fixture = Self::start(Profile::Debug, Durability::Lazy).expect("the servers start");
        fixture.proxy.shorten_lock_wait().expect("the proxy restarts");
        fixture
    }

    /// The fixture that all tests of this process share.
    pub fn shared() -> &'static Self {
        load::enter();
        SHARED.get_or_init(Self::private)
    }

    /// The database of this kind.
    pub fn database(&self, kind: Kind) -> &Database {
        match kind {
            Kind::Maria => &self.accounts,
            Kind::MySql => &self.orders,
            Kind::Pg15 | Kind::Pg18 => panic!("{kind:?} is not in this fixture"),
        }
    }

    /// The coordinator's API.
    pub fn api(&self) -> Api {
        self.coordinator.api()
    }

    /// Creates a schema with these tables in both databases. Each statement ends with `;` at the end of a line.
    pub async fn schema(&self, name: &str, tables: &str) -> Schema<'_> {
        let schema = Schema { fixture: self, name: format!("shop_{name}") };
        for kind in Kind::MYSQL_FAMILY {
            schema.prepare(kind, tables).await.expect("the tables can be created");
        }
        schema
    }
}

/// One test's schema in both databases.
pub struct Schema<'a> {
    /// Its servers.
    pub fixture: &'a Fixture,
    /// The schema's name, the same in both.
    pub name: String,
}

impl Schema<'_> {
    /// Drops and creates the schema in one database, with these tables.
    pub async fn prepare(&self, kind: Kind, tables: &str) -> Result<()> {
        let shared = SHARED.get().is_some_and(|shared| std::ptr::eq(shared, self.fixture));
        if shared {
            schema_owners::claim(&self.name);
        }
        let mut conn = self.service(kind).await?;
        let schema = sql::quoted(&self.name);
        conn.query_drop(format!("DROP DATABASE IF EXISTS {schema}")).await?;
        conn.query_drop(format!("CREATE DATABASE {schema}")).await?;
        conn.query_drop(format!("USE {schema}")).await?;
        for statement in tables.split(";\n").map(str::trim).filter(|statement| !statement.is_empty()) {
            conn.query_drop(statement.trim_end_matches(';')).await?;
        }
        if shared && DEPENDENCIES.iter().any(|word| tables.contains(word)) {
            self.discard_cached_catalog(kind).await?;
        }
        Ok(conn.disconnect().await?)
    }

    /// The proxy caches the dependencies of all schemas for a second, and another test may have made it read them while
    /// this schema was incomplete. Any DDL through the proxy discards them.
    async fn discard_cached_catalog(&self, kind: Kind) -> Result<()> {
        let mut app = sql::connect_app(self.fixture.proxy.port(kind), &self.name).await?;
        app.query_drop("DROP VIEW IF EXISTS no_such_view").await?;
        // The proxy discards them after it has relayed the reply.
        app.ping().await?;
        Ok(app.disconnect().await?)
    }

    /// The application's connection through the proxy.
    pub async fn app(&self, kind: Kind) -> Conn {
        sql::connect_app(self.fixture.proxy.port(kind), &self.name)
            .await
            .expect("the proxy accepts the application")
    }

    /// The application's direct connection to the database.
    pub async fn direct(&self, kind: Kind) -> Conn {
        let port = self.fixture.database(kind).port();
        sql::connect_app(port, &self.name).await.expect("the database accepts the application")
    }

    /// The service account's direct connection to the database.
    pub async fn service(&self, kind: Kind) -> Result<Conn> {
        sql::connect(self.fixture.database(kind).port(), SERVICE, None).await
    }

    /// Dumps the schema in this database.
    pub async fn dump(&self, kind: Kind) -> String {
        let mut conn = self.service(kind).await.expect("the database accepts the service account");
        sql::dump(&mut conn, &self.name).await.expect("the schema can be read")
    }

    /// Dumps the schema in both databases.
    pub async fn dump_both(&self) -> String {
        format!("{}---\n{}", self.dump(Kind::MySql).await, self.dump(Kind::Maria).await)
    }

    /// Waits until a transaction has a final status, holds no lock and has no pending undo row. Returns the status.
    pub async fn wait_until_idle(&self, xid: &str) -> String {
        let api = self.fixture.api();
        let status = wait::until(&format!("{xid} is finished"), async || {
            let status = api.status(xid).map_err(|error| error.to_string())?;
            let locks = api.locks(&format!("xid={xid}")).map_err(|error| error.to_string())?;
            let over = ["committed", "rolled_back"].contains(&status.as_str()) && locks.is_empty();
            if over { Ok(status) } else { Err(format!("{status}, {} locks", locks.len())) }
        })
        .await;
        for kind in Kind::MYSQL_FAMILY {
            self.wait_for_undo_rows(kind, xid, wait::pending_undo_rows()).await;
        }
        status
    }

    /// Waits until the sweeper has removed the last undo row of a transaction in this database.
    pub async fn no_undo_rows(&self, kind: Kind, xid: &str) {
        self.wait_for_undo_rows(kind, xid, "TRUE").await;
    }

    async fn wait_for_undo_rows(&self, kind: Kind, xid: &str, condition: &str) {
        let mut conn = self.service(kind).await.expect("the database accepts the service account");
        let sql = format!("SELECT COUNT(*) FROM atone.undo_log WHERE xid = '{xid}' AND {condition}");
        wait::until(&format!("no undo row of {xid} is left in {kind:?}"), async || {
            let count: Option<u64> = conn.query_first(&sql).await.map_err(|error| error.to_string())?;
            if count == Some(0) { Ok(()) } else { Err(format!("{count:?} rows")) }
        })
        .await;
    }
}
