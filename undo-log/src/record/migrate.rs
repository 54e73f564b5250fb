//! Reads the undo records that earlier releases have stored, and converts them to the current `UndoRecord`.
//!
//! Each version has appended a part to the body, so a part that a version lacks is empty. None of these versions has an
//! *environment*, the writer's session settings on which the tables' expressions depend.
//!
//! | Version | Adds |
//! |---|---|
//! | 2 | Each change's new key |
//! | 3 | Columns with labels, such as an ENUM, in the same layout |
//! | 4 | Nothing: this number marks the proxy's signed wrapper around a record |
//! | 5 | The orphans |
//! | 6 | New rows among the orphans, in the same layout |
//! | 7 | The counters |
//! | 8 | The large objects |
//! | 9 | The writer's time zone |
//!
//! *Orphans* are rows that the undo handles without foreign key checks. An existing row is one if its parent was missing before
//! the branch, and the undo restores it all the same. A new row is one if older rows already referenced it, and the undo deletes
//! it without those children. `UndoRecord` describes the other parts.

use super::reader::Reader;
use super::{Change, UndoRecord};

/// Whether an earlier release has stored records of this version.
pub(super) fn reads(version: u8) -> bool {
    matches!(version, 1..=3 | 5..=9)
}

/// Reads a body of this version. `None` if it is malformed.
pub(super) fn record(body: &mut Reader<'_>, version: u8) -> Option<UndoRecord> {
    let change = if version >= 2 { Reader::change } else { change_without_new_key };
    let mut record = UndoRecord {
        tables: body.list(Reader::shape)?,
        rows: body.list(Reader::row_entry)?,
        changes: body.list(change)?,
        ..UndoRecord::default()
    };
    if version >= 5 {
        record.orphans = body.list(Reader::number)?;
    }
    if version >= 7 {
        record.counters = body.list(Reader::counters)?;
    }
    if version >= 8 {
        record.large_objects = body.list(Reader::number)?;
    }
    if version >= 9 {
        record.time_zone = Some(body.text()?);
    }
    Some(record)
}

fn change_without_new_key(body: &mut Reader<'_>) -> Option<Change> {
    Some(Change { row: body.number()?, before: body.row()?, moved_to: None })
}
