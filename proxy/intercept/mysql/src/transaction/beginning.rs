//! What a local transaction has done so far, as far as that decides whether it can begin again as an XA transaction.
//!
//! XA START needs a connection without an open transaction. So if the xid arrives after the BEGIN, the proxy ends that
//! transaction, starts the XA one, and sets the level and the savepoints again. If that would lose something, it stays an
//! ordinary transaction (`global::xa`).

use crate::plan::Plan;
use atone_sql::mysql::{
    analyze::{Class, Completion},
    sql::{SqlMode, tokens},
};

/// The most savepoints that are set again. A transaction with more is `pinned`.
const MAX_SAVEPOINTS: usize = 1000;

/// What the local transaction has done, as far as it matters for beginning it again.
#[derive(Default)]
pub(crate) struct Beginning {
    /// The isolation level that SET TRANSACTION gave it.
    pub level: Option<&'static str>,
    /// The names of its savepoints, oldest first.
    pub savepoints: Vec<String>,
    /// The transaction may have read a table or taken its snapshot. It then cannot begin again if the server guards those reads
    /// against other writers: at SERIALIZABLE, or at REPEATABLE READ with MariaDB's snapshot isolation.
    pub has_read: bool,
    /// The transaction cannot begin again: it may have written or locked, which a new beginning would lose, or it has too many
    /// savepoints.
    pub pinned: bool,
}

impl Beginning {
    /// Records a statement that is about to run. `open`: a transaction is open.
    pub(crate) fn note(&mut self, plan: &Plan, open: bool) {
        let class = &plan.facts().class;
        match class {
            Class::Begin => {
                // WITH CONSISTENT SNAPSHOT takes the snapshot at once. If a transaction is open, `level` belongs to that one,
                // which the BEGIN commits. Otherwise it was set for the new one.
                let has_read = plan.says(b"SNAPSHOT");
                *self = Self { level: self.level.filter(|_| !open), has_read, ..Self::default() };
            }
            Class::Commit(next) | Class::Rollback(next) => {
                // AND CHAIN begins the next transaction at the same level.
                *self = Self { level: self.level.filter(|_| *next == Completion::Chain), ..Self::default() };
            }
            Class::Set if !open => self.level = level(plan.text(), plan.mode()).or(self.level),
            Class::Savepoint(name) => {
                self.savepoints.retain(|earlier| earlier != name);
                self.pinned |= self.savepoints.len() >= MAX_SAVEPOINTS;
                self.savepoints.extend((!self.pinned).then(|| name.clone()));
            }
            Class::RollbackTo(name) | Class::Release(name) => {
                // Both drop the later savepoints. ROLLBACK TO keeps the named one, and RELEASE drops that too.
                if let Some(at) = self.savepoints.iter().position(|earlier| earlier == name) {
                    self.savepoints.truncate(at + usize::from(matches!(class, Class::RollbackTo(_))));
                }
            }
            Class::Read | Class::Set => {
                self.has_read |= plan.may_read_table();
                self.pinned |= plan.may_lock();
            }
            // `carries_data` means `atone_tcc`, `atone_barrier` or `atone_publish`, which may write to one of the proxy's tables
            // in this transaction.
            Class::Control(control) => self.pinned |= control.function.carries_data(),
            Class::Write | Class::Unsupported(_) => self.pinned = true,
            Class::Empty | Class::Autocommit(_) | Class::Use => {}
        }
    }
}

/// The level in `SET TRANSACTION ISOLATION LEVEL …`, which holds for one transaction.
fn level(text: &[u8], mode: SqlMode) -> Option<&'static str> {
    let all =
        tokens(text, mode).ok().filter(|all| all.get(1).is_some_and(|t| t.is_word(text, "TRANSACTION")))?;
    let has = |level: &&str| level.split(' ').all(|word| all.iter().any(|t| t.is_word(text, word)));
    ["SERIALIZABLE", "REPEATABLE READ", "READ COMMITTED", "READ UNCOMMITTED"].into_iter().find(has)
}
