//! Which coordinators decide about a database, and how far their log had come. The database itself keeps it (`atone.coordinators`):
//! a proxy that starts remembers nothing, and would believe a coordinator that was restored from an old backup, has begun anew, or
//! is not the one that other proxies of the database ask.

use super::{Backend, BackendError, Side};
use atone_protocol::client::LogPosition;
use std::{sync::atomic::Ordering, time::Duration};

/// Proxies that have noted nothing for so long are gone. They note every few seconds.
pub(super) const GONE: Duration = Duration::from_secs(10);
/// A database that does not answer in time is asked later: clients wait for a new leader meanwhile.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long a note may take, for which nobody waits.
const NOTE: Duration = Duration::from_secs(3);
/// Of several proxies that come at once with different coordinators one is the first.
const TURNS: usize = 3;

/// What a database knows.
pub(super) struct Known {
    /// Whose it was,
    pub cluster: String,
    /// by which leader that was said,
    pub run: String,
    /// and how far he had come.
    pub entry: u64,
    /// A proxy has said so a moment ago.
    pub alive: bool,
    /// There are undo records that they decide about, if they are not the ones that want to now.
    pub open: bool,
}

impl Backend {
    /// May coordinators with this log decide about it? Err: why not. One that does not answer speaks against nobody.
    pub async fn judge(&self, now: &LogPosition) -> Result<(), String> {
        self.known(now, PATIENCE).await.map(drop)
    }

    /// What it knows, if nothing of it is in their way; None: it did not say.
    async fn known(&self, now: &LogPosition, patience: Duration) -> Result<Option<Option<Known>>, String> {
        let known = async {
            match &self.side {
                Side::MySql(mysql) => mysql.coordinators(&now.cluster).await,
                Side::Postgres(postgres) => postgres.coordinators(&now.cluster).await,
            }
        };
        let why = match tokio::time::timeout(patience, known).await {
            Ok(Ok(known)) => {
                self.unasked.store(false, Ordering::Relaxed);
                let objection = known.as_ref().and_then(|known| objection(&self.name, now, known));
                return objection.map_or(Ok(Some(known)), Err);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it does not answer".to_owned(),
        };
        self.unasked.store(true, Ordering::Relaxed);
        tracing::debug!(resource = self.name, why, "which coordinators decide about it will be seen later");
        Ok(None)
    }

    /// Has them decide about it from now on, if they may. Err: why not.
    pub async fn trust(&self, now: &LogPosition) -> Result<(), String> {
        // One that has just not answered is asked with the next note.
        if self.unasked.load(Ordering::Relaxed) { Ok(()) } else { self.take(now, PATIENCE).await }
    }

    async fn take(&self, now: &LogPosition, patience: Duration) -> Result<(), String> {
        for _ in 0..TURNS {
            let Some(known) = self.known(now, patience).await? else { return Ok(()) };
            let before = known.map(|known| known.cluster);
            let noted = async {
                match (&self.side, &before) {
                    (Side::MySql(mysql), Some(before)) if *before == now.cluster => mysql.note(now).await,
                    (Side::MySql(mysql), before) => mysql.trust(now, before.as_deref()).await,
                    (Side::Postgres(postgres), Some(before)) if *before == now.cluster => {
                        postgres.note(now).await
                    }
                    (Side::Postgres(postgres), before) => postgres.trust(now, before.as_deref()).await,
                }
            };
            match tokio::time::timeout(patience, noted).await {
                // Somebody else was faster: are they the same?
                Ok(Ok(false)) => {}
                Ok(Ok(true)) | Err(_) => return Ok(()),
                Ok(Err(error)) => {
                    tracing::warn!(resource = self.name, %error, "cannot note which coordinators decide about it");
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Notes how far they have come. False: they must not decide about it.
    pub async fn note(&self, now: &LogPosition) -> Result<bool, BackendError> {
        if self.unasked.load(Ordering::Relaxed) {
            return Ok(self.take(now, NOTE).await.is_ok());
        }
        let noted = async {
            match &self.side {
                Side::MySql(mysql) => mysql.note(now).await,
                Side::Postgres(postgres) => postgres.note(now).await,
            }
        };
        let noted = tokio::time::timeout(NOTE, noted).await;
        let noted = noted.unwrap_or_else(|_| Err(BackendError::Timeout(self.name.clone())))?;
        Ok(noted || self.take(now, NOTE).await.is_ok())
    }
}

fn objection(name: &str, now: &LogPosition, known: &Known) -> Option<String> {
    let Known { cluster, run, entry, alive, open } = known;
    if now.cluster == *cluster {
        return now.lacks(*entry, run).then(|| {
            format!(
                "its log lacks entry {entry}, to which it had come when database '{name}' was used last: it \
                 was restored from an old backup, and would take transactions for undecided that are committed. Start it \
                 with its newest data. If that is lost, look at the transactions of that time yourself, then run DELETE FROM \
                 atone.coordinators in the database, and restart all its proxies"
            )
        });
    }
    if *alive {
        return Some(format!(
            "it is of cluster {}, and other proxies of database '{name}' ask coordinators of cluster {cluster}: neither would know of the \
             other's locks. Set the same coordinators in the configuration of all its proxies; if the others are gone, it is \
             free after {} s",
            now.cluster,
            GONE.as_secs()
        ));
    }
    open.then(|| {
        format!(
            "it is of cluster {}, and database '{name}' has undo records about which cluster {cluster} decides: this one has most likely \
             begun anew on an empty data_dir. Start the coordinators of {cluster} again. If their data is lost, look yourself \
             at what was under way (SELECT xid, created_at FROM atone.undo_log WHERE status = 'NORMAL'), then run DELETE FROM \
             atone.undo_log in the database",
            now.cluster
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_may_decide() {
        let log = |cluster: &str, run: &str, since| LogPosition {
            cluster: cluster.into(),
            entry: since + 100,
            run: run.into(),
            since,
            former: Vec::new(),
        };
        for (now, (alive, open), why) in [
            (log("a", "x", 5), (true, true), None),
            (log("a", "y", 9), (false, true), None),
            (log("a", "y", 6), (false, false), Some("restored from an old backup")),
            (log("b", "y", 9), (true, false), Some("neither would know of the other's locks")),
            (log("b", "y", 9), (false, true), Some("begun anew on an empty data_dir")),
            (log("b", "y", 1), (false, false), None),
        ] {
            let known = Known { cluster: "a".into(), run: "x".into(), entry: 7, alive, open };
            let told = objection("orders", &now, &known);
            assert_eq!(told.is_some(), why.is_some(), "{now}: {told:?}");
            assert!(told.unwrap_or_default().contains(why.unwrap_or_default()), "{now}");
        }
    }
}
