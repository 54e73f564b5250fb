//! Recognizes the multi-statements that need not be split.
//!
//! The proxy usually splits a multi-statement and runs its parts one by one, so that it can check the writes before each commit.
//! A text that neither writes, locks nor commits writes can go to the server whole.

use super::{
    facts::Facts,
    kind::Kind,
    words::{Inspection, inspection, may_lock},
};
use atone_proxy_io::wire::mysql::scan::{Effect, effect};
use atone_sql::mysql::{
    analyze::{Class, classify, split},
    sql::{SqlMode, is_unconditional},
};
use std::ops::Range;

/// Whether no part of a multi-statement writes, locks or commits writes. The functions and views that it uses may still do so,
/// which the caller checks. `has_writes`: the local transaction has writes or savepoints. `tables_locked`: the session is under
/// LOCK TABLES.
pub(crate) fn needs_no_split(text: &[u8], mode: SqlMode, has_writes: bool, tables_locked: bool) -> bool {
    let parts = split(text, mode).unwrap_or_default();
    let Some((_, before)) = parts.split_last() else { return false };

    // A part is harmless if it only reads or touches no row. So is a statement such as COMMIT, START TRANSACTION or USE, as long
    // as the session has neither writes nor table locks. `inspection` recognizes those by their first word, and gives `None`:
    // nothing must be checked before them.
    let is_harmless = |part: &Range<usize>| {
        let part = &text[part.clone()];
        !may_lock(part)
            && (matches!(Facts::of(part, mode).kind, Kind::Inert | Kind::Read)
                || !tables_locked && inspection(part, has_writes) == Inspection::None)
    };
    // No part before the last may change the settings, because a SET may change how the rest is lexed. The text must have no
    // version comment (`is_unconditional`), since a piece of one means something else on its own.
    before.iter().all(|part| effect(&text[part.clone()]) == Effect::None)
        && is_unconditional(text, mode)
        && parts.iter().all(is_harmless)
}

/// Whether this is a multi-statement of plain reads.
pub(crate) fn only_reads(text: &[u8], mode: SqlMode) -> bool {
    let Ok(parts) = split(text, mode) else { return false };
    let reads = |part: &[u8]| matches!(classify(part, mode), Class::Read | Class::Empty) && !may_lock(part);
    // A piece of a version comment means something else on its own.
    is_unconditional(text, mode) && parts.len() > 1 && parts.into_iter().all(|part| reads(&text[part]))
}
