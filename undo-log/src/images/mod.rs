//! Row images: how the rows that a statement changes are read exactly, and which lock keys they have.

pub mod committed;
pub mod display;
pub mod existence;
pub mod mysql;
pub mod postgres;

/// What the canonical value of a key is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compared {
    /// The same key of other rows of its table.
    WithinTable,
    /// The other side of a foreign key, which may have another type. Both sides then share one encoding, so that, for example,
    /// PostgreSQL's `int4` child and its `int8` parent get the same lock key.
    AcrossForeignKey,
}
