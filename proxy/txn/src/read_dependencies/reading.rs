//! [`Reading`]: whether a statement's rows are checked. Both dialects ask this of every statement, whatever its route.

use atone_undo_log::condition::Conditions;

/// What a statement does with the rows that it reads without a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// It returns them, or keeps them in the session. Its reply shows which.
    Returns,
    /// It is a write, which may store them. It first waits for their writers.
    Copies,
    Exempt(Exemption),
}

/// Each reason for which a statement is not checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exemption {
    /// It names no table, or does not run its query, as CREATE VIEW and PREPARE do not.
    ReadsNoTable,
    /// It uses only the rows that it writes or locks, and waits for those.
    OnlyLockedRows,
    /// The session's isolation level makes no dependencies, or its writes pass unchecked.
    Unprotected,
    /// It only fetches more rows of a statement that has been checked.
    Continues,
}

impl Reading {
    /// For a statement that may write or lock rows. Without `conditions`, it may read any table that it names.
    pub fn beside_locks(conditions: Option<&Conditions>, writes: bool) -> Self {
        match conditions {
            Some(all) if all.uses().next().is_none() => Self::Exempt(Exemption::ReadsNoTable),
            Some(all) if !all.uses().any(|one| one.is_plain_read()) => {
                Self::Exempt(Exemption::OnlyLockedRows)
            }
            Some(all) if all.is_query() => Self::Returns,
            None if !writes => Self::Returns,
            Some(_) | None => Self::Copies,
        }
    }
}
