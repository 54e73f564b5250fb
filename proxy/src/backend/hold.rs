//! Short-lived row locks that make a SKIP LOCKED read skip globally locked rows.
//!
//! They are only an optimization: the rows that the read returns still go through the global lock check. So a
//! hold may end at any time. It always ends after a time limit, because an undo of these rows waits for it.

use super::{Backend, BackendError, Entry, Tx};
use atone_undo_log::table::Table;
use std::{pin::pin, time::Duration};
use tokio::time::{Instant, sleep_until, timeout_at};

/// The longest time that a row is held.
const LONGEST: Duration = Duration::from_secs(2);

/// Rows locked by the service account. Dropping it releases them too.
pub struct Hold {
    tx: Option<Tx>,
    until: Instant,
}

impl Hold {
    /// Starts an empty hold, and its time limit.
    pub async fn begin(backend: &Backend) -> Result<Self, BackendError> {
        let until = Instant::now() + LONGEST;
        let begun = timeout_at(until, backend.begin_holding()).await;
        let tx = begun.unwrap_or_else(|_| Err(BackendError::Timeout(backend.name().to_owned())))?;
        Ok(Self { tx: Some(tx), until })
    }

    /// Adds rows by key, skipping those that are already locked. `table` must describe at least their keys.
    /// `weak` means that the read is FOR KEY SHARE and must conflict too. False on timeout, which releases
    /// all rows.
    pub async fn take(
        &mut self,
        (entry, table): (&Entry, &Table),
        keys: &[Vec<Vec<u8>>],
        weak: bool,
    ) -> Result<bool, BackendError> {
        let Some(tx) = &mut self.tx else { return Ok(false) };
        let taken = timeout_at(self.until, tx.hold((entry, table), keys, weak)).await;
        if !matches!(taken, Ok(Ok(()))) {
            self.tx = None;
        }
        taken.map_or(Ok(false), |taken| taken.map(|()| true))
    }

    /// Adds rows with shared locks, which the holds of other sessions can have too. A failure releases all rows.
    pub async fn share(&mut self, entry: &Entry, keys: &[Vec<Vec<u8>>]) {
        if let Some(tx) = &mut self.tx
            && !matches!(timeout_at(self.until, tx.share(entry, keys)).await, Ok(Ok(())))
        {
            self.tx = None;
        }
    }

    /// Runs a future, and releases the rows if it outlasts the time limit.
    pub async fn during<T>(hold: &mut Option<Self>, run: impl Future<Output = T>) -> T {
        let mut run = pin!(run);
        if let Some(hold) = hold.as_mut().filter(|hold| hold.tx.is_some()) {
            tokio::select! {
                biased;
                done = &mut run => return done,
                () = sleep_until(hold.until) => hold.tx = None,
            }
        }
        run.await
    }

    /// Releases the rows.
    pub async fn end(self) {
        if let Some(tx) = self.tx {
            // If the connection is lost or times out, the server rolls back.
            let _ = timeout_at(self.until, tx.rollback()).await;
        }
    }
}
