//! What an application's account may do with each table, as the server's catalog has it.

use std::collections::{BTreeMap, BTreeSet};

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
    /// PostgreSQL: for a statement, the name of a table that the triggers write.
    pub written_by_triggers: BTreeSet<(&'static str, String)>,
}
