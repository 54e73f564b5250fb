//! The fixture for PostgreSQL tests: MySQL (`orders`), PostgreSQL 15 (`ledger`), PostgreSQL 18 (`archive`), a
//! coordinator, and a proxy for all three. In the quick tier it has only PostgreSQL 15. Each test has its own schema.

use super::raw::Raw;
use super::sql;
use crate::api::Api;
use crate::servers::binaries::Profile;
use crate::servers::database::{APP, SERVICE};
use crate::servers::postgres::SHOP;
use crate::servers::{Coordinator, Database, Durability, Kind, Proxy};
use crate::tier::{self, Tier};
use crate::{Result, load, schema_owners, wait};
use std::sync::{Arc, OnceLock};
use tokio::sync::Mutex;
use tokio_postgres::Client;

static SHARED: OnceLock<PgFixture> = OnceLock::new();

/// The servers.
pub struct PgFixture {
    databases: Vec<Database>,
    /// The coordinator.
    pub coordinator: Coordinator,
    /// The proxy for all databases.
    pub proxy: Proxy,
}

impl PgFixture {
    /// Starts the servers.
    pub fn start(profile: Profile, durability: Durability) -> Result<Self> {
        Self::start_only([Kind::MySql, Kind::Pg15, Kind::Pg18], profile, durability)
    }

    /// Starts a coordinator and a proxy with only these databases.
    pub fn start_only<const N: usize>(
        kinds: [Kind; N],
        profile: Profile,
        durability: Durability,
    ) -> Result<Self> {
        let databases = Database::each(kinds, |kind| Database::start_with(kind, durability))?;
        let coordinator = Coordinator::start(profile)?;
        let proxy = Proxy::start(profile, Some(&coordinator.grpc()), &databases.each_ref())?;
        Ok(Self { databases: databases.into(), coordinator, proxy })
    }

    /// One database, a coordinator and a proxy for the calling test alone.
    pub fn private(kind: Kind) -> Self {
        Self::start_only([kind], Profile::Debug, Durability::Lazy).expect("the servers start")
    }

    /// Like [`Self::private`]. See [`Proxy::lose_reservations`].
    pub fn without_reservations(kind: Kind) -> Self {
        let mut fixture = Self::private(kind);
        fixture.proxy.lose_reservations().expect("the proxy restarts");
        fixture
    }

    /// The fixture that all tests of this process share. Its proxy has the default settings.
    pub fn shared() -> &'static Self {
        load::enter();
        SHARED.get_or_init(|| match tier::current() {
            Tier::Quick => Self::private(Kind::Pg15),
            Tier::Extended | Tier::Full => {
                Self::start(Profile::Debug, Durability::Lazy).expect("the servers start")
            }
        })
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

    /// Creates a schema in this database and runs these statements in it.
    pub async fn schema(&self, kind: Kind, name: &str, tables: &str) -> PgSchema<'_> {
        let schema = PgSchema::new(self, kind, name);
        schema.prepare(tables).await.unwrap_or_else(|error| panic!("{name} on {kind:?}: {error}"));
        schema
    }
}

/// One test's schema in one database. The application owns it and its tables.
pub struct PgSchema<'a> {
    /// Its servers.
    pub fixture: &'a PgFixture,
    /// Its database.
    pub kind: Kind,
    /// The schema's name.
    pub name: String,
    /// Cached connections of the service account and of the owner. Connecting costs more than most of their queries.
    kept: [Mutex<Option<Arc<Client>>>; 2],
    is_impatient: bool,
}

impl<'a> PgSchema<'a> {
    /// A handle for a schema that exists or is created later.
    pub fn new(fixture: &'a PgFixture, kind: Kind, name: &str) -> Self {
        Self { fixture, kind, name: format!("shop_{name}"), kept: Default::default(), is_impatient: false }
    }

    /// Gives its sessions through the proxy a short lock wait, for tests that expect timeouts.
    pub fn impatient(self) -> Self {
        Self { is_impatient: true, ..self }
    }

    /// The search path of a session, and any further settings.
    fn settings(&self, through_the_proxy: bool) -> String {
        match self.is_impatient && through_the_proxy {
            true => format!("{} -c atone.lock_wait={}ms", self.name, wait::SHORT_LOCK_WAIT_MS),
            false => self.name.clone(),
        }
    }
}

impl PgSchema<'_> {
    /// Drops and creates the schema, with these tables.
    pub async fn prepare(&self, tables: &str) -> Result<()> {
        if SHARED.get().is_some_and(|shared| std::ptr::eq(shared, self.fixture)) {
            schema_owners::claim(&format!("{} on PostgreSQL", self.name));
        }
        let service = self.keeper().await?;
        let schema = sql::quoted(&self.name);
        service.batch_execute(&format!("DROP SCHEMA IF EXISTS {schema} CASCADE")).await?;
        service.batch_execute(&format!("CREATE SCHEMA {schema} AUTHORIZATION {}", APP.0)).await?;
        let owner = self.kept(1, APP, Some(&self.name)).await?;
        owner.batch_execute("DISCARD ALL").await?;
        Ok(owner.batch_execute(tables).await?)
    }

    async fn keeper(&self) -> Result<Arc<Client>> {
        self.kept(0, SERVICE, None).await
    }

    async fn kept(&self, which: usize, user: (&str, &str), schema: Option<&str>) -> Result<Arc<Client>> {
        let mut kept = self.kept[which].lock().await;
        if let Some(client) = kept.as_ref().filter(|client| !client.is_closed()) {
            return Ok(client.clone());
        }
        let client = Arc::new(sql::connect(self.fixture.database(self.kind).port(), user, schema).await?);
        *kept = Some(client.clone());
        Ok(client)
    }

    /// The application's connection through the proxy.
    pub async fn app(&self) -> Client {
        sql::connect(self.fixture.proxy.port(self.kind), APP, Some(&self.settings(true)))
            .await
            .expect("the proxy accepts the application")
    }

    /// The application's direct connection to the database.
    pub async fn direct(&self) -> Client {
        sql::connect(self.fixture.database(self.kind).port(), APP, Some(&self.name))
            .await
            .expect("the database accepts the application")
    }

    /// The service account's direct connection to the database.
    pub async fn service(&self) -> Result<Client> {
        sql::connect(self.fixture.database(self.kind).port(), SERVICE, None).await
    }

    /// The application's raw connection, through the proxy or direct.
    pub async fn raw(&self, through_the_proxy: bool) -> Result<Raw> {
        let port = if through_the_proxy {
            self.fixture.proxy.port(self.kind)
        } else {
            self.fixture.database(self.kind).port()
        };
        let options = format!("-c search_path={}", self.settings(through_the_proxy));
        Raw::connect(port, APP, SHOP, &[("options", &options)]).await
    }

    /// Dumps the schema.
    pub async fn dump(&self) -> String {
        let client = self.keeper().await.expect("the database accepts the service account");
        sql::dump(&client, &self.name).await.expect("the schema can be read")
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
        self.wait_for_undo_rows(xid, wait::pending_undo_rows()).await;
        status
    }

    /// Waits until the sweeper has removed the last undo row of a transaction.
    pub async fn no_undo_rows(&self, xid: &str) {
        self.wait_for_undo_rows(xid, "TRUE").await;
    }

    async fn wait_for_undo_rows(&self, xid: &str, condition: &str) {
        let client = self.keeper().await.expect("the database accepts the service account");
        let sql = format!("SELECT count(*) FROM atone.undo_log WHERE xid::text = '{xid}' AND {condition}");
        wait::until(&format!("no undo row of {xid} is left in {:?}", self.kind), async || {
            match sql::one(&client, &sql).await {
                Ok(Some(count)) if count == "0" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}
