//! One database with its own coordinators and two proxies. All schedules reuse its tables and its direct connections.

use super::client::{Client, LONG_LOCK_WAIT_MS};
use super::coordinators::Coordinators;
use super::executor::{Executor, Route};
use super::holds::{Hold, Holds};
use super::lock_views::LockViews;
use super::schedule::{MAX_SESSIONS, Schedule, Step, TABLES, definition};
use super::trace::Trace;
use atone_tests::servers::atone::Outline;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{Result, postgres, sql};
use mysql_async::prelude::Queryable;

pub(crate) const SCHEMA: &str = "shop_schedules";

pub(crate) struct Fixture {
    pub kind: Kind,
    /// The lock wait of the sessions that use a proxy.
    pub lock_wait_ms: u32,
    direct: Vec<Option<Client>>,
    /// Fills and reads the tables, directly.
    owner: Client,
    views: LockViews,
    pub proxies: [Proxy; 2],
    /// What orders the races in each run through the proxies.
    holds: Vec<Hold>,
    coordinators: Coordinators,
    _database: Database,
}

impl Fixture {
    pub(crate) async fn start(kind: Kind, profile: Profile, nodes: usize) -> Result<Self> {
        Self::on(Database::lease(kind)?, profile, nodes, Outline::Parsed).await
    }

    pub(crate) async fn on(
        database: Database,
        profile: Profile,
        nodes: usize,
        outline: Outline,
    ) -> Result<Self> {
        let kind = database.kind();
        let port = database.port();
        create_schema(kind, port, SCHEMA).await?;
        let mut owner = Client::open(kind, port, SCHEMA, 0).await?;
        for sql in TABLES.into_iter().flat_map(|table| definition(kind, table)) {
            owner.must(&sql).await;
        }
        let coordinators = Coordinators::start(profile, nodes)?;
        let proxy = || Proxy::start(profile, Some(&coordinators.addresses()), &[&database]);
        let mut proxies = [proxy()?, proxy()?];
        for proxy in &mut proxies {
            proxy.set_outline(outline)?;
        }
        // A seed then behaves alone as it does after other seeds.
        Session::open(kind, proxies[0].port(kind), SCHEMA)
            .await?
            .enlist(&TABLES)
            .await
            .expect("the tables are enlisted");
        let mut direct = Vec::new();
        for number in 0..MAX_SESSIONS {
            direct.push(Some(Client::open(kind, port, SCHEMA, number).await?));
        }
        let views = LockViews::open(kind, port, SCHEMA).await?;
        let lock_wait_ms = LONG_LOCK_WAIT_MS;
        Ok(Self {
            kind,
            lock_wait_ms,
            direct,
            owner,
            views,
            proxies,
            holds: Vec::new(),
            coordinators,
            _database: database,
        })
    }

    /// Gives the next runs these holds, and restarts their proxies with the failpoints.
    pub(crate) fn set_holds(&mut self, holds: Vec<Hold>) -> Result<()> {
        for hold in &holds {
            // After a kill, the first global write would wait for the old leases.
            self.proxies[hold.proxy].stop()?;
            self.proxies[hold.proxy].restart_with_hold_at(hold.failpoint)?;
        }
        self.holds = holds;
        Ok(())
    }

    /// Opens new sessions through the proxies. On a connection of an earlier run, a write would depend on the rows loaded
    /// in that run.
    async fn open_proxied(&self, count: usize) -> Vec<Option<Client>> {
        let mut clients = Vec::new();
        for number in 0..count {
            // Only the last session uses the second proxy.
            let port = self.proxies[usize::from(number == MAX_SESSIONS - 1)].port(self.kind);
            let mut client = Client::open(self.kind, port, SCHEMA, number).await.expect("the proxy accepts");
            client.set_lock_wait(self.lock_wait_ms).await;
            clients.push(Some(client));
        }
        clients
    }

    /// Resets the tables and sessions as the schedule says, and runs these steps.
    pub(crate) async fn run(&mut self, route: Route, schedule: &Schedule, steps: Vec<Step>) -> Trace {
        for sql in schedule.tables.map(|table| format!("DELETE FROM {table}")).iter().chain(&schedule.setup) {
            self.owner.must(sql).await;
        }
        let mut proxied;
        let clients = match route {
            Route::Proxy => {
                proxied = self.open_proxied(schedule.levels.len()).await;
                &mut proxied
            }
            Route::Direct => &mut self.direct,
        };
        for (client, level) in clients.iter_mut().flatten().zip(&schedule.levels) {
            client.set_level(level).await;
        }
        let planned = if route == Route::Proxy { self.holds.clone() } else { Vec::new() };
        let holds = Holds::new(&mut self.proxies, planned);
        let run =
            Executor::new(route, clients, &mut self.views, &mut self.coordinators, holds, schedule, steps)
                .run()
                .await;
        self.coordinators.recover();
        let mut trace = run.unwrap_or_else(|error| panic!("{}\n{error}", schedule.preamble()));
        for table in schedule.tables {
            let rows = self.owner.must(&format!("SELECT id, n, w, u FROM {table} ORDER BY id")).await;
            trace.tables.insert(table, rows);
        }
        trace
    }
}

pub(crate) async fn create_schema(kind: Kind, port: u16, schema: &str) -> Result<()> {
    if kind.is_postgres() {
        let app = APP.0;
        let sql = format!(
            "CREATE SCHEMA {schema} AUTHORIZATION {app}; ALTER ROLE {app} SET deadlock_timeout = '50ms'"
        );
        postgres::sql::connect(port, SERVICE, None).await?.batch_execute(&sql).await?;
    } else {
        sql::connect(port, SERVICE, None).await?.query_drop(format!("CREATE DATABASE {schema}")).await?;
    }
    Ok(())
}
