//! Refuses the constructs that would make the capture of a write wrong.
//!
//! The proxy captures a write with *image queries*, which select its rows before and after it. The *outline* is the structure of
//! a statement: its query blocks, with their tables, conditions and clauses (`crate::outline`).

use super::names::TableName;
use crate::{
    outline::{Block, ClauseKind, Outline},
    unsupported::Unsupported,
};

/// Fails if the write has such a construct. `write` is the statement's own block, and `table` its target.
pub(super) fn refuse_forbidden(
    outline: &Outline<'_>,
    blocks: &[Block],
    write: &Block,
    table: &TableName,
) -> Result<(), Unsupported> {
    let refuse = |what: &str| Err(Unsupported::new(what));
    let all = outline.cursor();
    let modifiers = outline.part(&write.modifiers);

    // With DELAYED, the server may insert the rows after its reply. DELETE HISTORY removes the old row versions of MariaDB's
    // system-versioned tables, which an image query does not return.
    if modifiers.has("DELAYED") {
        return refuse("INSERT DELAYED (leave out DELAYED)");
    } else if modifiers.has("HISTORY") {
        return refuse("DELETE HISTORY");
    } else if blocks.iter().any(|block| block.clause(ClauseKind::Into).is_some()) {
        return refuse("a write with INTO in its query");
    }
    if let Some(returning) = write.clause(ClauseKind::Returning) {
        if write.insert.is_none() {
            return refuse("RETURNING in an UPDATE or DELETE (read the rows with SELECT … FOR UPDATE)");
        }
        // A subquery there could lock rows and return them.
        if blocks.iter().any(|block| returning.span.contains(&block.span.start)) {
            return refuse("INSERT … RETURNING of a subquery");
        }
    }

    // The image query that runs first would change what these functions return.
    for name in ["ROW_COUNT", "FOUND_ROWS"] {
        if all.indexes().any(|at| all.is_call(at) && all.spells(at, name)) {
            return refuse(&format!("{name}() inside a write (select it into a variable first)"));
        }
    }
    // The hint would not apply to the image queries.
    let says = |words: &[u8]| all.sql().windows(words.len()).any(|here| here.eq_ignore_ascii_case(words));
    if says(b"/*+") && says(b"SET_VAR") {
        return refuse("a write with a SET_VAR optimizer hint");
    }

    // The proxy cannot tell which rows a subquery with FOR UPDATE or FOR SHARE locks, so it cannot take global locks on them. A
    // job queue uses such a subquery on the target table to pick the rows to write, and those get global locks as written rows.
    // To allow that, the write passes if any subquery starts with a table of the target's name, whichever subquery has the
    // clause.
    let reads_own = |block: &Block| {
        let first = block.sources.first().and_then(|source| outline.part(source.table()?).last_name());
        !block.verb.writes() && first.as_ref() == Some(&table.name)
    };
    if outline.locking_clauses() > 0 && !blocks.iter().any(reads_own) {
        return refuse(
            "a locking subquery on another table inside a write (lock its rows with a SELECT first)",
        );
    }
    Ok(())
}
