//! Follows what a local transaction does to large objects. An undo can delete one that the transaction has created, as JPA's `@Lob`
//! does. It cannot restore one that existed before, so every other change is refused.
//!
//! Drivers use large objects through FunctionCall messages, which show their effects. The effects of SQL show in the *row
//! counters*, the server's counts of changed rows, for the catalogs that store large objects. `LargeObjectWrites` collects the
//! effects of both. A *page* is one row of `pg_largeobject`, which holds a piece of an object.
//!
//! This file only takes notes. `commit::large_objects` later finds the new objects, and proves that all writes went to them: they
//! have at least the counted pages, only they were opened for writing, and no committed page was overwritten.

use super::{counted_writes::LargeObjectWrites, counters::UncapturedChange};
use crate::error;
use atone_proxy_branch::ClientError;

/// The OIDs of `pg_largeobject`, which has the pages, of `pg_largeobject_metadata`, and of `pg_shdepend`, which has the owners.
const PAGES: u32 = 2613;
const OBJECTS: u32 = 2995;
const OWNERS: u32 = 1214;
/// The flag of `lo_open` for writing.
const INV_WRITE: u32 = 0x0002_0000;

/// The start of the error message for a change that cannot be undone. `error::unprotected` completes the sentence after the
/// comma.
pub(crate) const CHANGES_EXISTING: &str = "a change to a large object that this local transaction has not created, which cannot be undone \
    (store the new content in a new large object, and delete the old one after the commit),";

/// The function of a FunctionCall message, if it is one of those for large objects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LargeObjectCall {
    Reads,
    Creates,
    /// `lo_open` for writing, of the object with this OID.
    OpensForWriting(u32),
    /// The call writes or truncates an open large object.
    Writes,
    Deletes,
}

impl LargeObjectCall {
    /// Reads the body of a FunctionCall message. The OIDs of built-in functions are the same in every version.
    pub(crate) fn of(body: &[u8]) -> Option<Self> {
        let (function, rest) = body.split_first_chunk::<4>()?;
        Some(match u32::from_be_bytes(*function) {
            // lo_close, loread, lo_lseek, lo_tell, lo_lseek64, lo_tell64
            953 | 954 | 956 | 958 | 3170 | 3171 => Self::Reads,
            // lo_create, lo_creat
            715 | 957 => Self::Creates,
            // lowrite, lo_truncate, lo_truncate64
            955 | 1004 | 3172 => Self::Writes,
            // lo_unlink
            964 => Self::Deletes,
            // lo_open
            952 => match two_integers(rest)? {
                [oid, mode] if mode & INV_WRITE != 0 => Self::OpensForWriting(oid),
                _ => Self::Reads,
            },
            _ => return None,
        })
    }

    pub(crate) fn changes_data(self) -> bool {
        matches!(self, Self::Creates | Self::Writes | Self::Deletes)
    }

    /// Records this call among the transaction's `writes`. `has_other_change` stands for a change that cannot be undone.
    pub(crate) fn note_in(self, writes: &mut LargeObjectWrites) {
        match self {
            Self::Reads => {}
            Self::Creates => writes.created += 1,
            Self::OpensForWriting(oid) => drop(writes.opened_for_writing.insert(oid)),
            Self::Writes => writes.has_written_open_object = true,
            Self::Deletes => writes.has_other_change = true,
        }
    }
}

/// The arguments of a FunctionCall, if they are two integers of four bytes in binary format.
fn two_integers(after_function: &[u8]) -> Option<[u32; 2]> {
    // The body has the number of formats, the formats, the number of arguments, and each argument after its length.
    let (count, rest) = after_function.split_first_chunk::<2>()?;
    let (formats, rest) = rest.split_at_checked(2 * usize::from(u16::from_be_bytes(*count)))?;
    let is_binary = !formats.is_empty() && formats.chunks(2).all(|format| format == [0, 1]);

    // There must be 2 arguments, each of length 4.
    let (first, rest) = rest.strip_prefix(&[0, 2, 0, 0, 0, 4])?.split_first_chunk::<4>()?;
    let second = rest.strip_prefix(&[0, 0, 0, 4])?.first_chunk::<4>()?;
    is_binary.then(|| [u32::from_be_bytes(*first), u32::from_be_bytes(*second)])
}

/// Notes a change of one table that the row counters show, and returns whether it belongs to large objects. `all` are the changes
/// of all tables in the same reading of the counters.
pub(crate) fn note_counted(
    writes: &mut LargeObjectWrites,
    change: &UncapturedChange,
    all: &[UncapturedChange],
) -> bool {
    match change.oid {
        OBJECTS => writes.created += change.versions.created,
        PAGES => {
            // `counted` is the sum of inserts, updates and deletes. An insert creates a row version, a delete removes one, and an
            // update does both. So `counted - created` is the deletes, and `counted - removed` is the inserts. For example, 2
            // inserts and 1 update give 3 counted, 3 created and 1 removed.
            let has_deleted = change.counted > change.versions.created;
            let has_updated_or_deleted = change.versions.removed > 0;
            let has_new_object = writes.created > 0 || all.iter().any(|other| other.oid == OBJECTS);
            writes.counted_pages += change.counted.saturating_sub(change.versions.removed);
            writes.has_overwritten_page |= has_updated_or_deleted;
            // An overwritten page may belong to a new object, but only if there is one.
            writes.has_other_change |= has_deleted || has_updated_or_deleted && !has_new_object;
            return true;
        }
        // Each new object adds a row for its owner. So such a change belongs to large objects if the two counts are equal.
        OWNERS if all.iter().any(|other| other.oid == OBJECTS && other.counted == change.counted) => {}
        _ => return false,
    }

    // A removed row version means that an object or its owner was deleted or altered.
    writes.has_other_change |= change.versions.removed > 0;
    true
}

pub(crate) fn refusal() -> ClientError {
    error::unprotected(CHANGES_EXISTING)
}
