//! Reads what earlier releases have stored, and turns it into today's state. No other module knows the old formats.
//!
//! * [`snapshots`] decodes every version of the snapshot.
//! * [`replay`] makes old log entries have the effect that they had in their release.
//!
//! Log entries need no conversion, because a new format only appends variants to [`Entry`](super::Entry).

mod replay;
mod snapshots;

pub(crate) use snapshots::checksum_covers_version;
