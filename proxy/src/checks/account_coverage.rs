//! Why an application's account could not write a table in a global transaction, although the server lets it.
//!
//! The proxy captures rows in the application's own session. So its account must be able to read all that a write changes.

use atone_proxy_config::WriteRules;
use atone_proxy_database::{AccountRights, Entry, WRITES};
use atone_sql::mysql::analyze::Verb;
use std::collections::{BTreeMap, BTreeSet};

/// An application's account, with the tables and rules of its database.
pub(crate) struct Writer<'a> {
    pub rights: &'a AccountRights,
    pub tables: &'a BTreeMap<&'a str, &'a Entry>,
    pub rules: &'a WriteRules,
}

impl<'a> Writer<'a> {
    /// Whether the server lets the account run this kind of statement on a `schema.table`. Here and below, `statement` is
    /// `INSERT`, `UPDATE` or `DELETE`.
    pub(crate) fn may_run(&self, statement: &str, table: &str) -> bool {
        self.rights.tables.get(table).is_some_and(|rights| rights.writes.contains(statement))
    }

    /// Why the account's INSERT, UPDATE or DELETE on this table would be refused. Each text has its reason in the first sentence,
    /// and its fix in the second.
    ///
    /// The account must be able to read all columns of each table that the write reaches, unless that is in `exclude_tables`. On
    /// PostgreSQL, the table's row-level policies must also let it read each row that they let it write.
    pub(crate) fn refusals(&self, statement: &'static str, entry: &'a Entry) -> Vec<String> {
        let grantee = &self.rights.grantee;
        let mut refusals = Vec::new();
        for table in self.reached(statement, entry).into_iter().filter(|table| !self.rules.excludes(table)) {
            let Some(rights) = self.rights.tables.get(table) else { continue };
            let grant = format!("Run GRANT SELECT ON {} TO {grantee}", rights.quoted);
            if table != entry.name {
                if !rights.reads_all_columns {
                    refusals.push(format!("its triggers or cascades write {table}, which {grantee} may not read. {grant}, or add {table} to exclude_tables"));
                }
            } else if !rights.reads_all_columns {
                refusals.push(format!(
                    "{grantee} may not read all its columns, so its rows cannot be captured. {grant}"
                ));
            } else if rights.beyond_read_policies.contains(statement) {
                refusals.push(format!(
                    "its policies may let {grantee} write rows that it cannot read, and those cannot be captured. Add a policy \
                     FOR SELECT with the same condition"
                ));
            }
        }
        refusals
    }

    /// The table, and all that this statement may change through triggers and cascades.
    fn reached(&self, statement: &'static str, entry: &'a Entry) -> BTreeSet<&'a str> {
        let mut seen = BTreeSet::new();
        let mut open = vec![(statement, entry)];
        while let Some((statement, entry)) = open.pop() {
            if !seen.insert((entry.name.as_str(), statement)) {
                continue;
            }

            // Follow the foreign keys that act on their child tables. `ON DELETE SET NULL` updates the child's rows.
            for key in &entry.cascades {
                let on_child = match statement {
                    "DELETE" if key.on_delete && !key.sets_null => "DELETE",
                    "DELETE" if key.on_delete => "UPDATE",
                    "UPDATE" if key.on_update => "UPDATE",
                    _ => continue,
                };
                open.extend(self.table(&key.child.0, &key.child.1).map(|child| (on_child, child)));
            }

            // The kind of a trigger's write is not followed, so it counts as all three.
            for written in self.written_by_triggers(statement, entry) {
                open.extend(WRITES.map(|any| (any, written)));
            }
        }
        seen.into_iter().map(|(table, _)| table).collect()
    }

    /// The tables that the triggers of this table may write when this statement fires them.
    fn written_by_triggers(&self, statement: &str, entry: &Entry) -> Vec<&'a Entry> {
        let Ok(table) = &entry.table else { return Vec::new() };
        let event = match statement {
            "INSERT" => Verb::Insert,
            "UPDATE" => Verb::Update,
            _ => Verb::Delete,
        };
        let on_mysql = entry.analyzed_triggers().iter().filter(|trigger| trigger.event == event);
        let mut written = Vec::from_iter(
            on_mysql
                .flat_map(|trigger| trigger.written(&table.schema))
                .filter_map(|(schema, name)| self.table(schema, name)),
        );

        // On PostgreSQL only the name of a written table is known. Prefer the one in the schema of the trigger's table, and
        // otherwise take all tables of that name.
        let on_postgres =
            self.rights.tables.get(&entry.name).into_iter().flat_map(|rights| &rights.written_by_triggers);
        for (_, name) in on_postgres.filter(|(event, _)| *event == statement) {
            match self.table(&table.schema, name) {
                Some(beside) => written.push(beside),
                None => written.extend(
                    self.tables
                        .values()
                        .filter(|other| other.table.as_ref().is_ok_and(|other| other.name == *name)),
                ),
            }
        }
        written
    }

    fn table(&self, schema: &str, name: &str) -> Option<&'a Entry> {
        self.tables.get(format!("{schema}.{name}").as_str()).copied()
    }
}
