//! Finds the databases that a section's `also_serve` matches, as they are created and dropped.
//!
//! A *section* is one `[[database]]` of the configuration file, and `also_serve` is its pattern for other databases of the same
//! PostgreSQL server. A *listing* is the names of all that server's databases.

use crate::checks::databases_of_server;
use atone_proxy_config::{Config, Database};
use atone_proxy_database::Backend;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// How often the databases are listed if no client asks for an unknown one.
const INTERVAL: Duration = Duration::from_secs(10);
/// The shortest pause between two lists. Clients can ask for one before they have authenticated.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// The time that the proxy gets to stop serving a database before another one takes its name.
const REOPEN_PAUSE: Duration = Duration::from_secs(2);

/// For each section with a pattern, the names of all databases of its server.
pub(crate) type Listings = BTreeMap<String, Vec<String>>;

/// The configured sections, followed by one for each matched database.
pub(crate) fn expand(configured: &[Database], listings: &Listings) -> Result<Vec<Database>, String> {
    let mut all = configured.to_vec();
    for section in configured.iter().filter(|section| section.also_serve.is_some()) {
        let names = listings.get(&section.name).map_or(&[][..], Vec::as_slice);
        for matched in section.matched_sections(names, &all)? {
            if all.iter().any(|other| other.name == matched.name) {
                tracing::error!(
                    resource = matched.name,
                    "a matched database is not served, because another section has its name"
                );
            } else {
                all.push(matched);
            }
        }
    }
    Ok(all)
}

/// Like [`expand`], but it fetches the listings itself, once. It is for commands such as `doctor`, which run no `Discovery`.
pub(crate) async fn all_sections(config: &Config) -> Result<Vec<Database>, String> {
    let mut listings = Listings::new();
    for section in config.databases.iter().filter(|section| section.also_serve.is_some()) {
        let names = databases_of_server(&section.name, &section.account()?).await;
        listings.insert(section.name.clone(), names.map_err(|error| error.to_string())?);
    }
    expand(&config.databases, &listings)
}

/// The listings of a running proxy.
#[derive(Default)]
pub(crate) struct Discovery {
    pub listings: watch::Sender<Listings>,
    /// When the query for each section's listing began.
    listed_at: watch::Sender<BTreeMap<String, Instant>>,
    /// Asks for new listings at once.
    requested: Notify,
}

impl Discovery {
    /// Keeps one section's listing up to date, forever.
    pub(crate) async fn run(self: Arc<Self>, backend: Arc<Backend>) {
        let section = backend.name();

        // The OID of each database in the last listing.
        let mut previous = BTreeMap::new();
        loop {
            let requested = self.requested.notified();
            let begun = Instant::now();
            let mut pause = INTERVAL;
            // After a failure the old listing stays, and the monitor of the primary reports the cause.
            if let Ok(Ok(current)) = tokio::time::timeout(INTERVAL, backend.databases_of_server()).await {
                // A database that was dropped and created again is left out once, so that it is opened anew.
                let kept =
                    current.iter().filter(|(name, oid)| previous.get(*name).is_none_or(|old| old == *oid));
                let names = Vec::from_iter(kept.map(|(name, _)| name.clone()));
                if names.len() < current.len() {
                    pause = REOPEN_PAUSE;
                }
                previous = current;
                self.listings
                    .send_if_modified(|all| all.insert(section.to_owned(), names.clone()) != Some(names));
                self.listed_at.send_modify(|all| {
                    all.insert(section.to_owned(), begun);
                });
            }
            tokio::time::sleep(MIN_PAUSE).await;
            tokio::select! {
                () = requested, if pause == INTERVAL => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Whether the server of a section has this database now. It waits for a new listing.
    pub(crate) async fn exists(&self, section: &str, database: &str) -> bool {
        let now = Instant::now();
        self.requested.notify_waiters();
        // The sender is a field of `self`, so it cannot be gone.
        let _ = self.listed_at.subscribe().wait_for(|all| all.get(section) >= Some(&now)).await;
        self.listings.borrow().get(section).is_some_and(|names| names.iter().any(|name| name == database))
    }
}
