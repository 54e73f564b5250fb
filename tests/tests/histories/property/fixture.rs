//! One server of each kind, a coordinator and a proxy, with operations on their schemas.

use crate::property::case::Case;
use crate::property::mysql::schema as mysql;
use crate::property::postgres::schema as postgres;
use atone_tests::api::Api;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{Result, wait};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const KINDS: [Kind; 4] = [Kind::MySql, Kind::Maria, Kind::Pg15, Kind::Pg18];

/// The servers.
pub(crate) struct Fixture {
    databases: BTreeMap<Kind, Database>,
    coordinator: Coordinator,
    proxy: Proxy,
}

impl Fixture {
    /// The fixture that all property tests share.
    pub(crate) fn shared() -> &'static Self {
        static SHARED: OnceLock<Fixture> = OnceLock::new();
        SHARED.get_or_init(|| Self::start().expect("the servers start"))
    }

    fn start() -> Result<Self> {
        let databases: Result<Vec<Database>> = std::thread::scope(|scope| {
            let started = KINDS.map(|kind| scope.spawn(move || Database::lease(kind)));
            started.into_iter().map(|one| one.join().expect("no panic")).collect()
        });
        let databases = databases?;
        let coordinator = Coordinator::start(Profile::Debug)?;
        let all: Vec<&Database> = databases.iter().collect();
        let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &all)?;
        let databases = databases.into_iter().map(|database| (database.kind(), database)).collect();
        Ok(Self { databases, coordinator, proxy })
    }

    /// The port of a server.
    pub(crate) fn port(&self, kind: Kind, through_the_proxy: bool) -> u16 {
        if through_the_proxy { self.proxy.port(kind) } else { self.databases[&kind].port() }
    }

    /// The coordinator's API.
    pub(crate) fn api(&self) -> Api {
        self.coordinator.api()
    }

    /// Creates the objects that all cases share on this server.
    pub(crate) async fn prepare(&self, kind: Kind) -> Result<()> {
        match kind {
            Kind::MySql | Kind::Maria => Ok(()),
            Kind::Pg15 | Kind::Pg18 => postgres::prepare(self.port(kind, false)).await,
        }
    }

    /// Creates a schema with the tables and rows of a case, and returns its name.
    pub(crate) async fn schema(&self, case: &Case) -> Result<String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let schema = format!("shop_p{}", NEXT.fetch_add(1, Relaxed));
        let port = self.port(case.kind, false);
        match case.kind {
            Kind::MySql | Kind::Maria => mysql::make(port, &schema, case).await?,
            Kind::Pg15 | Kind::Pg18 => postgres::make(port, &schema, case).await?,
        }
        Ok(schema)
    }

    /// An exact dump of a schema.
    pub(crate) async fn dump(&self, kind: Kind, schema: &str) -> Result<String> {
        let port = self.port(kind, false);
        match kind {
            Kind::MySql | Kind::Maria => mysql::dump(port, schema).await,
            Kind::Pg15 | Kind::Pg18 => postgres::dump(port, schema).await,
        }
    }

    /// Sets all sequences of a schema to this value, which hides the values that refused statements consumed.
    pub(crate) async fn count_from(&self, kind: Kind, schema: &str, number: usize) -> Result<()> {
        match kind {
            Kind::MySql | Kind::Maria => Ok(()),
            Kind::Pg15 | Kind::Pg18 => postgres::count_from(self.port(kind, false), schema, number).await,
        }
    }

    /// Drops schemas.
    pub(crate) async fn remove(&self, kind: Kind, schemas: &[String]) -> Result<()> {
        let port = self.port(kind, false);
        match kind {
            Kind::MySql | Kind::Maria => mysql::remove(port, schemas).await,
            Kind::Pg15 | Kind::Pg18 => postgres::remove(port, schemas).await,
        }
    }

    /// Waits until a transaction is finished and holds no lock. The error describes its state otherwise.
    pub(crate) async fn finished(&self, xid: &str) -> std::result::Result<String, String> {
        let (api, deadline) = (self.api(), wait::Deadline::new());
        loop {
            let status = api.status(xid).map_err(|error| error.to_string())?;
            let locks = api.locks(&format!("xid={xid}")).map_err(|error| error.to_string())?;
            if ["committed", "rolled_back"].contains(&status.as_str()) && locks.is_empty() {
                return Ok(status);
            }
            if status == "blocked" || deadline.is_over() {
                let all = api.transaction(xid).map_err(|error| error.to_string())?;
                return Err(format!("{xid} is {status} and holds {} locks: {}", locks.len(), all.1));
            }
            tokio::time::sleep(wait::POLL_INTERVAL).await;
        }
    }

    /// Waits until these transactions have no undo record, and returns those that still do after the timeout.
    pub(crate) async fn undo_left(&self, kind: Kind, xids: &[String]) -> Result<Vec<String>> {
        let deadline = wait::Deadline::new();
        loop {
            let port = self.port(kind, false);
            let held = match kind {
                Kind::MySql | Kind::Maria => mysql::undo_records(port).await?,
                Kind::Pg15 | Kind::Pg18 => postgres::undo_records(port).await?,
            };
            let left: Vec<String> = held.into_iter().filter(|xid| xids.contains(xid)).collect();
            if left.is_empty() || deadline.is_over() {
                return Ok(left);
            }
            tokio::time::sleep(wait::POLL_INTERVAL * 4).await;
        }
    }
}
