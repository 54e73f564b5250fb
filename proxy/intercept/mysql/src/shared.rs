//! What all sessions of one database share: its resource, its service account and a few caches.

use super::{
    plan::{Planner, Plans, Scope},
    settings::{Settings, SettingsCache},
};
use atone_proxy_branch::resource::Resource;
use atone_proxy_database::MySql;
use atone_proxy_io::net::{password_key::PasswordKey, route::Route};
use quick_cache::sync::Cache;
use std::{sync::Arc, time::Instant};
use tokio::sync::Semaphore;

/// State shared by all sessions of one MySQL or MariaDB database.
pub struct Frontend {
    /// The database's state that does not depend on the protocol.
    pub resource: Arc<Resource>,
    /// The service account's access to the server and its catalog.
    pub(crate) mysql: Arc<MySql>,
    /// The cache of analysed statements.
    pub(crate) plans: Plans,
    /// Predicts a session's settings from the statements that it has run.
    pub(crate) settings_cache: SettingsCache,
    /// The limit and the caches for the reads that the service account runs for sessions.
    pub(crate) service_reads: ServiceReads,
    /// Decrypts the passwords of clients without TLS.
    pub password_key: Arc<PasswordKey>,
    /// The server's address, and the listener's rules for TLS, access and connection limits.
    pub route: Route,
}

impl Frontend {
    pub fn new(
        resource: Arc<Resource>,
        mysql: Arc<MySql>,
        password_key: Arc<PasswordKey>,
        route: Route,
    ) -> Self {
        let plans = Plans::new(resource.backend.metrics().plans.clone());
        let settings_cache = SettingsCache::default();
        let service_reads = ServiceReads::default();
        Self { resource, mysql, plans, settings_cache, service_reads, password_key, route }
    }

    /// A planner for a session with these settings. It makes the part of a plan that depends on the tables' definitions. `scope`
    /// says whether the statement runs in a global transaction.
    pub(crate) fn planner<'a>(&'a self, settings: &'a Settings, scope: Scope) -> Planner<'a> {
        Planner::new(&self.mysql, &self.plans, settings, scope)
    }
}

/// How many reads the service account runs for sessions at once. They share their pool with the catalog queries.
const CONCURRENT_READS: usize = 4;

/// The most entries in each cache of `ServiceReads`.
const REMEMBERED_RIGHTS: usize = 2000;

/// An account, its default schema and the names in a query.
type ReadRight = (String, Option<String>, Arc<[String]>);

/// The service account runs some reads for sessions, with the conditions of their statements (`crate::service_reads`). This
/// limits those reads, and remembers what the sessions' own accounts may read.
pub(crate) struct ServiceReads {
    /// Has a permit for each read that may run at once.
    pub(crate) running: Semaphore,
    /// When an account was last found to be allowed a query with these names.
    pub(crate) allowed: Cache<ReadRight, Instant>,
    /// When an account was last found to be allowed a query on one table. The key is the account and the query's text.
    pub(crate) readable: Cache<(String, String), Instant>,
}

impl Default for ServiceReads {
    fn default() -> Self {
        Self {
            running: Semaphore::new(CONCURRENT_READS),
            allowed: Cache::new(REMEMBERED_RIGHTS),
            readable: Cache::new(REMEMBERED_RIGHTS),
        }
    }
}
