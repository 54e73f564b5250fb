//! What an undo in batches asks of a transaction, and the answers that it gets.
//!
//! Such an undo sends its statements together, to save round trips. It locks its tables or rows, runs the reverse statements (its
//! *steps*), and compares the rows before and after them with the undo record.

use crate::Entry;
use atone_sql::table::{Captured, Datum, Table};

/// Some rows of one table, by key.
pub struct KeyedRows<'a> {
    /// The catalog's cached description of the table.
    pub entry: &'a Entry,
    /// The table's columns and keys.
    pub table: &'a Table,
    /// The values of each row's key columns.
    pub keys: Vec<Vec<Datum>>,
    /// The undo only updates these rows, and changes no value that a foreign key references. So they are locked in a mode that
    /// lets others go on adding children to them. See [`Tx::rows`](crate::Tx::rows).
    pub keeps_keys: bool,
}

/// The rows that exist, table by table. `None` if a table no longer matches its *entry*, the catalog's cached description of it.
pub type Found = Option<Vec<Vec<Captured>>>;

/// What must be locked and read before the steps of an undo can be planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// The steps depend on the current values, as those of a counter do.
    Rows,
    /// The steps follow from the undo record alone. The rows may be compared afterwards, if that is cheaper.
    Tables,
}

/// What a transaction has locked.
pub enum Locked {
    /// The tables and these rows, table by table.
    Rows(Vec<Vec<Captured>>),
    /// Only the tables. The rows will be in [`Taken::before`].
    Tables,
    /// A table does not match its entry, or the rows cannot be read in one batch.
    Mismatch,
}

/// The rows before and after the steps of an undo have been taken.
pub struct Taken {
    /// The rows as they were locked just before the steps. `None` if a table no longer matches its entry, or if they were not
    /// read at that moment. Only an undo that runs as the tables' owner on PostgreSQL reads them then. Any other has read them
    /// earlier, in [`Locked::Rows`].
    pub before: Found,
    /// The rows after the steps. `None` if a table no longer matches its entry, or if the steps could not be taken in one batch.
    pub after: Found,
}
