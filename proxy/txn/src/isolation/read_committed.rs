//! The limit of reads at `read_committed`. Each dialect buffers a result until `read_set` has checked its rows.

/// The largest result that is buffered until its check.
pub const BUFFER_LIMIT: usize = 64 << 20;
