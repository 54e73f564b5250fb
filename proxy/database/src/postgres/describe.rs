//! Builds a table's *entry* from `pg_catalog`: all that the proxy must know to capture, lock and restore its rows.
//!
//! A table that cannot be captured gets an entry too. That has the reason, and the facts that are needed to check ordinary writes
//! to it for global locks.
//!
//! An entry is built in two steps. `basic_entry` has what is known of every table, such as its triggers. `Entry::table` then gets
//! either the columns and keys, or the reason why the table cannot be captured. The rows of each catalog query are read by the
//! module that holds its text.
//!
//! `TableFacts` is the result of the query on the table itself. Its `locked_as` is the name under which the rows get global
//! locks, which for a partition is that of its root. A table *is ordinary* if it is neither partitioned nor a view. `children`
//! are the foreign keys that reference the table, and `parents` are its own. `Entry` and `PostgresEntry` document the fields that
//! are filled here.

use super::{
    foreign_keys::{self, AllForeignKeys},
    forms,
    keys::{self, Index},
    neighbors, owners,
    partition_tree::TREE,
    plain::{self, Types},
    pool::{CatalogQueries, Connection, Session},
    requirements::can_suppress_triggers,
    table_columns::{self, CatalogColumn, TableColumns},
    table_facts::{self, TableFacts},
};
use crate::{BackendError, DialectEntry, Entry, RowSecurity, catalog::entry::PostgresEntry};
use atone_sql::{postgres::row_changes_in, table::Table};
use atone_undo_log::images::postgres::{Form, Layout, column_default};
use tokio_postgres::{
    Error,
    types::{ToSql, Type},
};

impl Session {
    /// The table with this OID. None if it does not exist or is temporary.
    pub(crate) async fn describe(&mut self, oid: u32) -> Result<Option<Entry>, BackendError> {
        // `ask` marks the connection as busy, and `finish` marks it idle again and converts the error.
        let client = self.ask();
        let entry = describe(&client, oid).await;
        self.finish(entry)
    }

    /// The OID of the table with this name.
    pub(crate) async fn number(&mut self, schema: &str, table: &str) -> Result<Option<u32>, BackendError> {
        let query = "SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
            WHERE n.nspname = $1::text AND c.relname = $2::text";
        let rows = self.recurring_query(query, &[(&schema, Type::TEXT), (&table, Type::TEXT)]).await?;
        let oid = rows.first().map(|row| row.try_get(0)).transpose();
        self.finish(oid)
    }
}

impl Connection {
    /// The catalog queries, which are prepared at their first use.
    pub(super) async fn catalog_queries(&self) -> Result<&CatalogQueries, Error> {
        let by_oid = async |sql: String| self.prepare_typed(&sql, &[Type::OID]).await;
        let prepare = async || {
            let (table, columns, keys, children, parents, forms, types, properties, owner, authors) = tokio::try_join!(
                // `TREE` lists a table and its partitions. The last two queries find the roles whose code a write may run.
                by_oid(format!("{TREE}{}", table_facts::QUERY)),
                by_oid(table_columns::QUERY.into()),
                by_oid(format!("{TREE}{}", keys::QUERY)),
                by_oid(foreign_keys::children()),
                by_oid(foreign_keys::parents()),
                by_oid(forms::QUERY.into()),
                by_oid(plain::TYPES.into()),
                by_oid(format!("{TREE}{}", plain::PROPERTIES)),
                self.prepare_typed(owners::QUERY, &[Type::TEXT]),
                self.prepare(neighbors::AUTHORS),
            )?;
            Ok(CatalogQueries {
                table,
                columns,
                keys,
                children,
                parents,
                forms,
                types,
                properties,
                owner,
                authors,
            })
        };
        self.catalog.get_or_try_init(prepare).await
    }
}

async fn describe(client: &Connection, oid: u32) -> Result<Option<Entry>, Error> {
    // Read the catalog, in one round trip.
    let queries = client.catalog_queries().await?;
    let param: [&(dyn ToSql + Sync); 1] = [&oid];
    let (table, columns, indexes, children, parents, types, properties) = tokio::try_join!(
        client.query(&queries.table, &param),
        client.query(&queries.columns, &param),
        client.query(&queries.keys, &param),
        client.query(&queries.children, &param),
        client.query(&queries.parents, &param),
        client.query(&queries.types, &param),
        client.query(&queries.properties, &param),
    )?;
    let facts = table.first().map(TableFacts::read).transpose()?;
    let Some(facts) = facts.filter(|facts| !facts.is_temporary()) else { return Ok(None) };
    let types = Types::read(&types)?;
    let indexes = keys::read(&indexes)?;
    let foreign_keys = foreign_keys::read(&children, &parents)?;

    // Build the part that every table has. An undo suppresses triggers by setting `session_replication_role`. Some hosted
    // services allow that without showing it in the catalog, so each connection tries it once.
    let may_suppress_triggers = facts.may_set_replication_role
        || *client.can_suppress_triggers.get_or_try_init(|| can_suppress_triggers(client)).await?;
    let mut entry = basic_entry(&facts, &foreign_keys, may_suppress_triggers);

    // A table's *neighbors* are its partitions, and the tables at the other end of foreign keys.
    entry.as_postgres_mut().has_neighbors =
        !facts.is_ordinary() || !children.is_empty() || !parents.is_empty();

    // Stop here if its kind or one of its columns rules out an undo. `columns.all` has every column, and `columns.fields`
    // describes the same columns as the fields of a binary row. `columns.stored` has only those that an image holds, which leaves
    // out generated columns.
    let columns = match facts.obstacle() {
        Some(why) => Err(why),
        None => TableColumns::of(columns.iter().map(CatalogColumn::read).collect::<Result<_, _>>()?, &types),
    };
    let columns = match columns {
        Ok(columns) => columns,
        Err(why) => {
            entry.table = Err(why);
            return Ok(Some(entry));
        }
    };

    // `super::plain` lists the types and properties with which an undo is known to work. Note those of this table that are
    // *unlisted* there. Some of them, such as an unknown table access method, make the proxy refuse writes. With others, such
    // as an unknown type, each local commit first tries a part of its undo.
    let stored_types = columns
        .fields
        .iter()
        .filter_map(|field| Some((columns.stored[field.column?].name.as_str(), field.kind)));
    entry.as_postgres_mut().unlisted = types.unlisted(&Vec::from_iter(stored_types), &properties)?;

    // A column's *form* says how equal values get one lock key. The forms of common types are known. `unclear` finds the unique
    // or foreign keys on other types, which need a query.
    let mut forms = forms::known(&columns.fields);
    if keys::unclear(&indexes, &forms, &columns.all) || foreign_keys.unclear(&columns.stored, &columns.fields)
    {
        forms = forms::read(&client.query(&queries.forms, &param).await?, &columns.fields)?;
    }

    // Choose the key, and describe the rows. `identities` are the columns that are GENERATED ALWAYS AS IDENTITY. `exact_indexes`
    // are the unique indexes on expressions whose values the proxy computes exactly as the index compares them.
    let description = describe_rows(&facts, &columns, &indexes, &forms);
    let postgres = entry.as_postgres_mut();
    postgres.identities = columns.identities.iter().map(|at| columns.stored[*at].name.clone()).collect();
    let stored = columns.all.iter().filter(|column| column.stored.is_some());
    postgres.defaults = stored.clone().map(|column| column.default.clone().map(column_default)).collect();
    postgres.exact_indexes = description.iter().flat_map(|table| keys::exact(&indexes, table)).collect();
    entry.table = description.and_then(|table| with_foreign_keys(table, &entry, &foreign_keys, &forms));
    if entry.table.is_ok() {
        entry.as_postgres_mut().layout = Some(Layout {
            oid,
            nullable: stored.map(|column| !column.not_null).collect(),
            fields: columns.fields,
            forms: forms.into_iter().map(|form| form.unwrap_or(Form::Plain)).collect(),
            nulls_equal: keys::nulls_equal(&indexes),
            deferrable: keys::deferrable(&indexes),
            unvalidated: facts.has_unvalidated_constraint,
            partitioned: facts.is_partitioned(),
            locked_as: facts.locked_as(),
        });
    }
    Ok(Some(entry))
}

/// An entry with the table's triggers, policies and foreign keys, but without its columns.
fn basic_entry(facts: &TableFacts, foreign_keys: &AllForeignKeys, may_suppress_triggers: bool) -> Entry {
    // An undo fires the triggers that it cannot suppress. Suppressing them also turns off the checks of foreign keys. So nothing
    // is suppressed if the table has a constraint that the undo cannot verify by itself.
    let suppresses_triggers = may_suppress_triggers && !facts.has_unverifiable_constraint;
    let mut triggers = facts.always_enabled_triggers.clone();
    if !suppresses_triggers {
        triggers.extend_from_slice(&facts.ordinary_triggers);
    }

    let row_security = facts.has_row_security.then_some(RowSecurity {
        binds_owner: facts.policies_bind_owner,
        may_write_unreadable_rows: facts.may_write_unreadable_rows,
    });
    // A policy may call functions, so a table with row-level security counts as having code outside its triggers.
    let has_code_only_in_triggers = facts.has_code_only_in_triggers && !facts.has_row_security;

    // Each text is a collation and a column name, with a space between them.
    let collations = facts.nondeterministic_collations.iter().filter_map(|text| text.split_once(' '));
    Entry {
        name: facts.locked_as(),
        // `describe` replaces this with the description, or with the real reason.
        table: Err(String::new()),
        non_transactional: facts.is_non_transactional(),
        triggers,
        suppressible_foreign_keys: suppresses_triggers.then(|| foreign_keys.keys.clone()),
        cascades: foreign_keys
            .keys
            .children
            .iter()
            .filter(|key| key.on_delete || key.on_update)
            .cloned()
            .collect(),
        parents: foreign_keys.parents_locked_as(),
        related_by_check: facts.related_by_check.clone(),
        confirmed: Default::default(),
        shape: Default::default(),
        specific: DialectEntry::Postgres(PostgresEntry {
            has_triggers: !facts.ordinary_triggers.is_empty(),
            trigger_remedy: facts.trigger_remedy(may_suppress_triggers),
            row_security,
            nondeterministic_collations: collations
                .map(|(collation, column)| (column.to_owned(), collation.to_owned()))
                .collect(),
            heirs: facts.heirs.clone(),
            policy_columns: facts.policy_columns.clone(),
            self_contained: has_code_only_in_triggers
                && !facts.has_enabled_triggers
                && !foreign_keys.cascades,
            has_code_only_in_triggers,
            trigger_bodies: facts.trigger_bodies.iter().map(|body| row_changes_in(body)).collect(),
            stands_alone: facts.is_ordinary()
                && facts.locked_as() == format!("{}.{}", facts.schema, facts.name),
            foreign_keys: foreign_keys.keys.parents.clone(),
            ..PostgresEntry::default()
        }),
    }
}

/// The table's columns and unique keys. `key` identifies a row, and `derived` has the keys on expressions or generated columns.
/// `only` makes the proxy's statements say `ONLY`, so that they leave inheriting tables alone. The error says why the rows cannot
/// be identified.
fn describe_rows(
    facts: &TableFacts,
    columns: &TableColumns,
    indexes: &[Index],
    forms: &[Option<Form>],
) -> Result<Table, String> {
    let (key, uniques) = keys::choose(indexes, forms, &columns.all)?;
    Ok(Table {
        schema: facts.schema.clone(),
        name: facts.name.clone(),
        key,
        uniques,
        derived: keys::derived(indexes, forms, &columns.all),
        referenced: Vec::new(),
        parents: Vec::new(),
        columns: columns.stored.clone(),
        // On PostgreSQL this is the column that is GENERATED ALWAYS AS IDENTITY. The field has room for only one, and
        // `PostgresEntry::identities` lists them all.
        auto_increment: columns.identities.last().copied(),
        insert_order: columns.all.iter().map(|column| column.name.clone()).collect(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: facts.is_ordinary(),
        builtins: Default::default(),
    })
}

/// Adds the foreign keys to the table's description. The error says why one of them rules out an undo.
fn with_foreign_keys(
    mut table: Table,
    entry: &Entry,
    foreign_keys: &AllForeignKeys,
    forms: &[Option<Form>],
) -> Result<Table, String> {
    foreign_keys.link(&mut table, forms);

    // `unseen` refuses a foreign key that cascades on a column which images lack.
    if let Some(why) = entry.cascades.iter().find_map(|reference| reference.unseen(&table)) {
        return Err(why);
    }
    // The rows of a table without a key are restored by DELETE and INSERT, which the referencing rows would notice.
    if table.is_keyless() && !foreign_keys.keys.children.is_empty() {
        return Err("foreign keys reference it, but it has no key. Add a primary key".into());
    }
    Ok(table)
}
