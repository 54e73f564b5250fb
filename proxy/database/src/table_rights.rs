//! What an application's account may do with each table, as the server's catalog has it.
//!
//! The proxy captures rows in the application's own session, so that account must be able to read all that its writes change. The
//! checks of the setup use these rights to name the tables that it could write directly, but not in a global transaction.

use std::collections::{BTreeMap, BTreeSet};

/// The kinds of statement. Each `&'static str` below is one of these.
pub const WRITES: [&str; 3] = ["INSERT", "UPDATE", "DELETE"];

pub struct AccountRights {
    /// The account, as GRANT names it.
    pub grantee: String,
    /// By `schema.table`.
    pub tables: BTreeMap<String, TableRights>,
}

#[derive(Default)]
pub struct TableRights {
    /// The table, as GRANT names it.
    pub quoted: String,
    /// The statements that it may run on at least one column.
    pub writes: BTreeSet<&'static str>,
    pub reads_all_columns: bool,
    /// PostgreSQL: the statements whose row-level security policies may allow rows that the policies for SELECT hide.
    pub beyond_read_policies: BTreeSet<&'static str>,
    /// PostgreSQL: pairs of a statement on this table, and another table that its triggers write, such as `("UPDATE", "audit")`.
    /// That table's schema is not known.
    pub written_by_triggers: BTreeSet<(&'static str, String)>,
}
