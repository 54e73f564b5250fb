//! The servers: one MySQL or MariaDB, one PostgreSQL, a coordinator, and a proxy for both.

use atone_tests::api::Api;
use atone_tests::postgres;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{Result, sql};
use mysql_async::prelude::Queryable;

/// The servers.
pub(crate) struct Fixture {
    databases: [Database; 2],
    coordinator: Coordinator,
    proxy: Proxy,
}

impl Fixture {
    /// Starts them, with these failpoints in the proxy and the coordinator.
    pub(crate) fn start(profile: Profile, kinds: [Kind; 2], failpoints: &str) -> Result<Self> {
        let databases = std::thread::scope(|scope| {
            let second = scope.spawn(|| Database::lease(kinds[1]));
            let first = Database::lease(kinds[0])?;
            Ok::<_, atone_tests::Failure>([first, second.join().expect("no panic")?])
        })?;
        let mut coordinator = Coordinator::start(profile)?;
        if !failpoints.is_empty() {
            coordinator.restart_with(failpoints)?;
        }
        let mut proxy = Proxy::start(profile, Some(&coordinator.grpc()), &[&databases[0], &databases[1]])?;
        if !failpoints.is_empty() {
            proxy.restart_with(failpoints)?;
        }
        Ok(Self { databases, coordinator, proxy })
    }

    /// Kills the selected processes together, and restarts them.
    pub(crate) fn crash(&mut self, proxy: bool, coordinator: bool) -> Result<()> {
        if proxy {
            self.proxy.kill9();
        }
        if coordinator {
            self.coordinator.kill9();
            self.coordinator.restart()?;
        }
        if proxy {
            self.proxy.restart()?;
        }
        Ok(())
    }

    pub(crate) fn api(&self) -> Api {
        self.coordinator.api()
    }

    /// Creates a schema with these tables in both databases. `; ` separates the statements. `may_crash`: the proxy or
    /// the coordinator may be killed while clients use it.
    pub(crate) async fn schema(&self, name: &str, tables: &str, may_crash: bool) -> Result<Schema> {
        let schema = format!("shop_{name}");
        let [mysql, postgres] = &self.databases;
        let mut conn = sql::connect(mysql.port(), SERVICE, None).await?;
        conn.query_drop(format!("CREATE DATABASE {schema}")).await?;
        conn.query_drop(format!("USE {schema}")).await?;
        for statement in tables.split("; ") {
            conn.query_drop(statement).await?;
        }
        let service = postgres::sql::connect(postgres.port(), SERVICE, None).await?;
        service.batch_execute(&format!("CREATE SCHEMA {schema} AUTHORIZATION {}", APP.0)).await?;
        let owner = postgres::sql::connect(postgres.port(), APP, Some(&schema)).await?;
        owner.batch_execute(tables).await?;
        let kinds = [mysql.kind(), postgres.kind()];
        let direct = [mysql.port(), postgres.port()];
        Ok(Schema {
            name: schema,
            kinds,
            may_crash,
            direct,
            through: kinds.map(|kind| self.proxy.port(kind)),
        })
    }
}

/// A schema with the same name in both databases.
#[derive(Clone)]
pub(crate) struct Schema {
    pub name: String,
    pub kinds: [Kind; 2],
    pub may_crash: bool,
    /// The databases' ports.
    pub direct: [u16; 2],
    /// The proxy's ports.
    pub through: [u16; 2],
}

impl Schema {
    /// The name of a row in a history.
    pub(crate) fn row_name(&self, side: usize, id: u32) -> String {
        format!("{}.{id}", self.kinds[side].resource())
    }
}
