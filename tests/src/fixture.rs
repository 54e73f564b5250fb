//! The fixture for MySQL tests: MySQL (`orders`), MariaDB (`accounts`), a coordinator, and a proxy for both databases.
//! In the quick tier it has no MySQL. Each test has its own schema, so the tests of one process share the servers but no
//! tables.

use crate::api::Api;
use crate::servers::binaries::Profile;
use crate::servers::database::SERVICE;
use crate::servers::{Coordinator, Database, Durability, Kind, Proxy};
use crate::tagging::TaggingConn;
use crate::tier::{self, Tier};
use crate::{Result, load, schema_owners, sql, wait};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use std::sync::OnceLock;

static SHARED: OnceLock<Fixture> = OnceLock::new();

/// Keywords of the objects through which a statement reaches tables that it does not name.
const DEPENDENCIES: [&str; 5] = ["TRIGGER", "VIEW", "PROCEDURE", "FUNCTION", "REFERENCES"];

/// The servers.
pub struct Fixture {
    databases: Vec<Database>,
    /// The coordinator.
    pub coordinator: Coordinator,
    /// The proxy for both databases.
    pub proxy: Proxy,
}

impl Fixture {
    /// Starts both servers.
    pub fn start(profile: Profile, durability: Durability) -> Result<Self> {
        Self::start_only(Kind::MYSQL_FAMILY, profile, durability)
    }

    fn start_only<const N: usize>(
        kinds: [Kind; N],
        profile: Profile,
        durability: Durability,
    ) -> Result<Self> {
        let databases = Database::each(kinds, |kind| match durability {
            Durability::Lazy => Database::lease(kind),
            Durability::Full => Database::start_with(kind, durability),
        })?;
        let coordinator = Coordinator::start(profile)?;
        let proxy = Proxy::start(profile, Some(&coordinator.grpc()), &databases.each_ref())?;
        Ok(Self { databases: databases.into(), coordinator, proxy })
    }

    /// Servers for the calling test alone. See [`Proxy::lose_reservations`].
    pub fn without_reservations() -> Self {
        let mut fixture = Self::private();
        fixture.proxy.lose_reservations().expect("the proxy restarts");
        fixture
    }

    /// The servers of the current tier, for the calling test alone.
    pub fn private() -> Self {
        let started = match tier::current() {
            Tier::Quick => Self::start_only([Kind::Maria], Profile::Debug, Durability::Lazy),
            Tier::Extended | Tier::Full => Self::start(Profile::Debug, Durability::Lazy),
        };
        started.expect("the servers start")
    }

    /// The fixture that all tests of this process share. Its proxy has the default settings.
    pub fn shared() -> &'static Self {
        load::enter();
        SHARED.get_or_init(Self::private)
    }

    /// Like [`Self::shared`], for a test binary that needs both servers in every tier.
    pub fn shared_with_mysql() -> &'static Self {
        load::enter();
        SHARED.get_or_init(|| Self::start(Profile::Debug, Durability::Lazy).expect("the servers start"))
    }

    /// The kinds of its databases.
    pub fn kinds(&self) -> Vec<Kind> {
        self.databases.iter().map(Database::kind).collect()
    }

    /// The database of this kind.
    pub fn database(&self, kind: Kind) -> &Database {
        self.databases.iter().find(|database| database.kind() == kind).expect(tier::NEEDS_EXTENDED)
    }

    /// The database of this kind, to kill or restart it.
    pub fn database_mut(&mut self, kind: Kind) -> &mut Database {
        self.databases.iter_mut().find(|database| database.kind() == kind).expect(tier::NEEDS_EXTENDED)
    }

    /// The coordinator's API.
    pub fn api(&self) -> Api {
        self.coordinator.api()
    }

    /// Creates a schema with these tables in both databases. Each statement ends with `;` at the end of a line.
    pub async fn schema(&self, name: &str, tables: &str) -> Schema<'_> {
        let schema = Schema::new(self, &format!("shop_{name}"));
        for kind in self.kinds() {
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
    is_impatient: bool,
}

impl<'a> Schema<'a> {
    /// A handle for a schema that exists or is created later.
    pub fn new(fixture: &'a Fixture, name: &str) -> Self {
        Self { fixture, name: name.to_owned(), is_impatient: false }
    }

    /// Gives the sessions of [`Self::app`] a short lock wait, for tests that expect timeouts.
    pub fn impatient(self) -> Self {
        Self { is_impatient: true, ..self }
    }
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

    /// Like [`Self::app`], for a connection that tags its statements.
    pub async fn tagging(&self, kind: Kind) -> TaggingConn {
        TaggingConn::new(self.app(kind).await)
    }

    /// The application's connection through the proxy.
    pub async fn app(&self, kind: Kind) -> Conn {
        let connected = sql::connect_app(self.fixture.proxy.port(kind), &self.name).await;
        let mut conn = connected.expect("the proxy accepts the application");
        if self.is_impatient {
            conn.query_drop(format!("SET @atone_lock_wait_ms = {}", wait::SHORT_LOCK_WAIT_MS))
                .await
                .expect("it is a setting");
        }
        conn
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
        let dumps = self.fixture.kinds().into_iter().map(|kind| self.dump(kind));
        futures_util::future::join_all(dumps).await.join("---\n")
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
        for kind in self.fixture.kinds() {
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
