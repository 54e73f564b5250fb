//! What the leader knows of one database's `atone.progress`, and whether the database may have been restored.
//!
//! Before a proxy deletes undo records, it writes a time into that table: the database has every transaction that had committed
//! by then. The leader keeps the newest such time. If a proxy later finds an older one, the database has gone back. Its
//! *contents*, which are its time and its undo records, are then logged and compared with the leader's transactions.

use atone_tc_server_raft::state::Millis;
use std::time::Duration;
use tokio::time::Instant;

/// The time is written to the Raft log at most this often, so the leader may have a newer one only in its memory. It notices a
/// restore that goes back to between the two. If it fails first, the next leader knows only the logged time, and does not.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// How far the check for a restore has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::leader) enum RestoreCheck {
    /// No restore is suspected.
    #[default]
    None,
    /// A proxy has found an older time than the database had. The leader waits for the database's contents.
    AwaitsContents,
    /// The comparison is on its way to the log.
    Proposed,
}

#[derive(Default)]
pub(in crate::leader) struct KnownProgress {
    /// The newest time that the database is known to hold, or 0.
    newest: Millis,
    logged_at: Option<Instant>,
    pub check: RestoreCheck,
}

impl KnownProgress {
    pub(crate) fn newest(&self) -> Millis {
        self.newest
    }

    pub(crate) fn advance(&mut self, time: Millis) {
        self.newest = self.newest.max(time);
    }

    /// Notes that the database's contents are being logged. The known time is reset, so that the time in those contents replaces
    /// it even if that is older.
    pub(crate) fn propose_comparison(&mut self) {
        self.newest = 0;
        self.check = RestoreCheck::Proposed;
    }

    /// Adopts the time that the Raft log has, after the leader's last proposal has ended. If a comparison has failed to reach the
    /// log, `logged` is the time from before the restore. A proxy then finds the older time again, and the check starts over.
    pub(crate) fn follow_log(&mut self, logged: Millis) {
        self.advance(logged);
        if self.check == RestoreCheck::Proposed {
            self.check = RestoreCheck::None;
        }
    }

    /// The time to write to the Raft log now, if one is due. `logged` is the time that the log has.
    pub(crate) fn take_due(&mut self, logged: Millis) -> Option<Millis> {
        if self.newest <= logged || self.logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return None;
        }
        self.logged_at = Some(Instant::now());
        Some(self.newest)
    }
}
