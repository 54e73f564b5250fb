//! What is measured of one database, for `/metrics`. Every label has few values: they are all named here.

use atone_protocol::{
    TaskKind,
    measure::{Page, Times, labels},
};
use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// How the local commit of a branch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// It is there.
    Committed,
    /// A global lock was not free in time.
    LockWait,
    /// It would have waited in a circle.
    Deadlock,
    /// A lock's holder was being rolled back.
    HolderUndone,
    /// The global transaction was decided already.
    Decided,
    /// Something in it cannot be protected, or was too large.
    Unprotected,
    /// The database said no.
    Database,
    /// The coordinator did not answer.
    NoCoordinator,
    /// A connection was lost, and it surely did not commit.
    Lost,
    /// Nobody knows yet.
    InDoubt,
}

/// Why phase two of a branch will be tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Again {
    /// The database answered with an error, or not at all.
    Database,
    /// No connection in time.
    NoConnection,
    /// The server is not the primary, or not as it must be.
    NotPrimary,
    /// Too much is under way here.
    Busy,
}

const ENDED: [(Ended, &str); 10] = [
    (Ended::Committed, "committed"),
    (Ended::LockWait, "lock wait"),
    (Ended::Deadlock, "deadlock"),
    (Ended::HolderUndone, "holder rolls back"),
    (Ended::Decided, "already decided"),
    (Ended::Unprotected, "not protected"),
    (Ended::Database, "database"),
    (Ended::NoCoordinator, "no coordinator"),
    (Ended::Lost, "connection lost"),
    (Ended::InDoubt, "in doubt"),
];

const AGAIN: [(Again, &str); 4] = [
    (Again::Database, "database"),
    (Again::NoConnection, "no connection"),
    (Again::NotPrimary, "not the primary"),
    (Again::Busy, "busy"),
];

/// Kinds of tasks; a look is one whatever it looks at.
const KINDS: [&str; 6] = ["resolve", "roll back", "restore", "keep", "forget", "look"];

fn kind(task: TaskKind) -> usize {
    match task {
        TaskKind::Resolve => 0,
        TaskKind::RollBack => 1,
        TaskKind::Restore => 2,
        TaskKind::Keep => 3,
        TaskKind::Forget => 4,
        TaskKind::Look { .. } => 5,
    }
}

/// What is in the undo table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Undo {
    /// Rows, up to [`Undo::COUNTED`].
    pub rows: u64,
    /// How old the oldest is.
    pub age: Duration,
}

impl Undo {
    /// More are not counted: it must stay cheap when something is wrong.
    pub const COUNTED: u64 = 10_000;
}

/// The numbers.
#[derive(Debug, Default)]
pub struct Measured {
    /// Until the coordinator has registered a branch, with its wait for locks.
    pub register: Times,
    /// Until the undo record and the local transaction are committed.
    pub commit: Times,
    /// The whole local commit.
    pub whole: Times,
    ended: [AtomicU64; ENDED.len()],
    tasks: [Times; KINDS.len()],
    again: [AtomicU64; AGAIN.len()],
    undo: Mutex<Option<Undo>>,
    /// The last look at it failed.
    unreached: AtomicBool,
}

impl Measured {
    /// A look at it has succeeded, or not.
    pub fn reached(&self, reached: bool) {
        self.unreached.store(!reached, Relaxed);
    }

    /// A local commit has ended.
    pub fn ended(&self, how: Ended, begun: Instant) {
        self.ended[how as usize].fetch_add(1, Relaxed);
        if how == Ended::Committed {
            self.whole.note(begun.elapsed());
        }
    }

    /// A task of phase two was carried out, or will be again.
    pub fn task(&self, task: TaskKind, begun: Instant, result: Result<(), Again>) {
        match result {
            Ok(()) => self.tasks[kind(task)].note(begun.elapsed()),
            Err(why) => drop(self.again[why as usize].fetch_add(1, Relaxed)),
        }
    }

    /// What the undo table holds now; None when the database does not say.
    pub fn undo(&self, undo: Option<Undo>) {
        *self.undo.lock().unwrap_or_else(PoisonError::into_inner) = undo;
    }
}

/// Writes what was measured of these databases.
pub fn render(page: &mut Page, all: &[(&str, &Measured)]) {
    let of = |database: &str, name: &str, value: &str| labels(&[("database", database), (name, value)]);
    let each =
        |name: &'static str, words: fn(usize) -> &'static str, counts: fn(&Measured) -> &[AtomicU64]| {
            let lines = all.iter().flat_map(move |(database, measured)| {
                let counts = counts(measured).iter().enumerate();
                counts.map(move |(at, count)| (of(database, name, words(at)), count.load(Relaxed)))
            });
            lines.collect::<Vec<_>>()
        };
    page.family(
        "atone_proxy_branches_total",
        "counter",
        "Local commits inside global transactions, by how they ended.",
        &each("outcome", |at| ENDED[at].1, |measured| &measured.ended),
    );
    let parts = all.iter().flat_map(|(database, measured)| {
        let parts =
            [("register", &measured.register), ("commit", &measured.commit), ("whole", &measured.whole)];
        parts.map(|(part, times)| (of(database, "part", part), times))
    });
    page.times(
        "atone_proxy_branch_seconds",
        "How long a local commit inside a global transaction took: until the branch was registered, with its wait for \
         locks, until undo record and changes were committed, and all of it.",
        &parts.collect::<Vec<_>>(),
    );
    let tasks = all.iter().flat_map(|(database, measured)| {
        KINDS.iter().zip(&measured.tasks).map(|(kind, times)| (of(database, "kind", kind), times))
    });
    page.times(
        "atone_proxy_task_seconds",
        "How long tasks of phase two took that were carried out.",
        &tasks.collect::<Vec<_>>(),
    );
    page.family(
        "atone_proxy_task_retries_total",
        "counter",
        "Tasks of phase two that have to be tried again, by reason.",
        &each("reason", |at| AGAIN[at].1, |measured| &measured.again),
    );
    let reached = |(database, measured): &(&str, &Measured)| {
        (labels(&[("database", database)]), u64::from(!measured.unreached.load(Relaxed)))
    };
    page.family(
        "atone_proxy_database_reached",
        "gauge",
        "Whether the proxy's own account reaches the database.",
        &all.iter().map(reached).collect::<Vec<_>>(),
    );
    let undo = |of: fn(Undo) -> u64| {
        let known = all.iter().filter_map(|(database, measured)| {
            let undo = *measured.undo.lock().unwrap_or_else(PoisonError::into_inner);
            Some((labels(&[("database", database)]), of(undo?)))
        });
        known.collect::<Vec<_>>()
    };
    page.family(
        "atone_proxy_undo_rows",
        "gauge",
        "Rows in the undo table; at most 10000 are counted.",
        &undo(|undo| undo.rows),
    );
    page.family(
        "atone_proxy_undo_age_seconds",
        "gauge",
        "How old the oldest row of the undo table is; 0 when it is empty.",
        &undo(|undo| undo.age.as_secs()),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_word_stands_at_its_own_number() {
        assert!(ENDED.iter().enumerate().all(|(at, (ended, _))| *ended as usize == at));
        assert!(AGAIN.iter().enumerate().all(|(at, (again, _))| *again as usize == at));
    }
}
