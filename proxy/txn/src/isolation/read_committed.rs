//! The limits of reads at `read_committed`.
//!
//! An undo mark is a position in the sequence of undos that the proxy's view has seen. Given a mark from before a read, the view
//! can tell whether rows of its tables were undone since. Each dialect buffers the result until then.

/// The largest result that is buffered until its check.
pub const BUFFER_LIMIT: usize = 64 << 20;
/// The maximum number of attempts for a read that sees undone rows.
pub const MAX_READS: usize = 5;
