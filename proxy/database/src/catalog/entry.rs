//! Catalog entries: what the proxy knows about a table.
//!
//! An `Entry` is read from the database's catalog and cached. It says how to capture the table's rows, and what else a write or
//! an undo would cause, such as triggers and cascades.
//!
//! A table is *plain* if all its types, indexes and properties are on a list of those that are known to be safe for an undo.
//! Anything else is *unlisted*. A write to such a table is refused, or its commit must first *prove* that the server would accept
//! the undo.
//!
//! The *enlisted name* of a table is the name under which the coordinator records that global transactions use it. It is in lower
//! case and has no schema.
//!
//! To *capture* a table is to read the before and after images of its written rows. *Stored* columns are those that are not
//! generated. On PostgreSQL an undo normally *suppresses* triggers, so that they do not fire. On MySQL it cannot.
//!
//! Three levels say how far a table can be undone. `Entry::table` is `Ok` if its rows can be captured. `protectable` also demands
//! that no unlisted property forbids writes. `restorable` also demands that the undo would fire no trigger.

use super::column_limits::ColumnLimits;
use super::expressions::{Dependence, ZonedExpression};
use super::id_tables::{ID_TABLES, IdTable};
use super::schema_version::Confirmed;
use atone_protocol::enlistment::enlisted_name;
use atone_sql::{
    postgres::RowChange,
    table::{ColumnDefault, ColumnKind, Table},
};
use atone_undo_log::{
    images::postgres::{IndexValues, Layout, TableKeys},
    record::Shape,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

/// The enlisted names of a table and of the tables that foreign keys connect it with. An ordinary write can skip the check for
/// global locks only if none of them is enlisted.
pub type Neighborhood = Arc<[String]>;

/// The catalog's description of one table.
#[derive(Debug)]
pub struct Entry {
    /// `schema.table`, as lock keys name it.
    pub name: String,
    /// The table's description, or the reason why it cannot be captured.
    pub table: Result<Table, String>,
    /// Not even an XA branch may write it. On MySQL its storage engine has no transactions. On PostgreSQL it is unlogged,
    /// foreign, a system catalog or the proxy's own.
    pub non_transactional: bool,
    /// Triggers that an undo would fire: their whole definitions on MySQL, their names on PostgreSQL.
    pub triggers: Vec<String>,
    /// The table's foreign keys, if an undo can turn off the server's checks of them. On PostgreSQL that is when its
    /// triggers can be suppressed.
    pub suppressible_foreign_keys: Option<ForeignKeys>,
    /// Foreign keys of other tables that reference this one and cascade.
    pub cascades: Vec<Reference>,
    /// The tables that its foreign keys reference, as lock keys name them.
    pub parents: Vec<String>,
    /// The stored columns that a CHECK constraint relates to another column.
    pub related_by_check: Vec<String>,
    /// The *schema version* at which this entry was last known to be accurate. That is a number which is cheap to read from the
    /// server, and which DDL on the table changes.
    pub confirmed: Confirmed,
    /// The part of `table` that undo records store: its name, its columns and its key. The first record that needs it fills this
    /// in, and all share it.
    pub shape: OnceLock<Arc<Shape>>,
    pub specific: DialectEntry,
}

/// What only one dialect knows of a table. Code for both dialects reads it through the properties of [`Entry`].
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "entries are few and shared, and statements read them often")]
pub enum DialectEntry {
    MySql(MySqlEntry),
    Postgres(PostgresEntry),
}

impl Entry {
    /// Marks the table as one that cannot be captured if the configuration's key `schemas` does not list its schema. The service
    /// account could not undo a write there.
    pub(crate) fn limit_to(&mut self, schemas: &atone_proxy_config::WritableSchemas) {
        if let Ok(table) = &self.table
            && let Some(why) = schemas.refusal(&table.schema)
        {
            self.table = Err(why);
            if let DialectEntry::Postgres(postgres) = &mut self.specific {
                postgres.layout = None;
            }
        }
    }

    /// For code that serves only MySQL and MariaDB, and so gets no other entry.
    pub fn as_mysql(&self) -> &MySqlEntry {
        match &self.specific {
            DialectEntry::MySql(mysql) => mysql,
            DialectEntry::Postgres(_) => unreachable!("{} is a PostgreSQL table", self.name),
        }
    }

    pub(crate) fn as_mysql_mut(&mut self) -> &mut MySqlEntry {
        match &mut self.specific {
            DialectEntry::MySql(mysql) => mysql,
            DialectEntry::Postgres(_) => unreachable!("{} is a PostgreSQL table", self.name),
        }
    }

    /// For code that serves only PostgreSQL, and so gets no other entry.
    pub fn as_postgres(&self) -> &PostgresEntry {
        match &self.specific {
            DialectEntry::MySql(_) => unreachable!("{} is a MySQL table", self.name),
            DialectEntry::Postgres(postgres) => postgres,
        }
    }

    pub(crate) fn as_postgres_mut(&mut self) -> &mut PostgresEntry {
        match &mut self.specific {
            DialectEntry::MySql(_) => unreachable!("{} is a MySQL table", self.name),
            DialectEntry::Postgres(postgres) => postgres,
        }
    }
}

/// What is known only of a MySQL or MariaDB table.
#[derive(Debug, Clone, Default)]
pub struct MySqlEntry {
    /// The output of SHOW CREATE TABLE.
    pub created: String,
    /// The generated columns in their order, each with its name and its expression.
    pub generated: Vec<(String, String)>,
    pub triggers: Vec<super::trigger_definition::Trigger>,
    /// The table's expressions whose results may depend on the session, mostly on its time zone.
    pub zoned: Vec<ZonedExpression>,
    /// The values that each column can hold, by the column's name in lower case.
    pub limits: BTreeMap<String, ColumnLimits>,
    /// The collation of each column that has one, by the column's name.
    pub collations: BTreeMap<String, String>,
    /// Why no write to it is accepted, if its definition has something that is not listed as safe.
    pub unlisted: Option<String>,
    /// One of its columns may hold a value that no statement can store.
    pub may_hold_unstorable: bool,
}

/// What is known only of a PostgreSQL table.
#[derive(Debug, Clone, Default)]
pub struct PostgresEntry {
    /// The table has triggers that the undo suppresses.
    pub has_triggers: bool,
    /// What to do about the triggers that the undo cannot suppress.
    pub(crate) trigger_remedy: &'static str,
    /// The size of the table and its partitions. Only `atone check` reads it.
    pub bytes: Option<u64>,
    /// Set if row-level security is enabled.
    pub row_security: Option<RowSecurity>,
    /// The stored columns that its policies read. `None` if one may read any, as by the whole row or a generated column.
    pub(crate) policy_columns: Option<Vec<String>>,
    /// The collations under which different strings may be equal, by the name of their column.
    pub nondeterministic_collations: BTreeMap<String, String>,
    /// The tables that inherit from it, directly or not, as lock keys name them. A statement on it also uses their rows.
    pub(crate) heirs: Vec<String>,
    /// For each function of its enabled triggers, the UPDATE and DELETE statements in it.
    pub trigger_bodies: Vec<Vec<RowChange>>,
    /// A write to it has no side effects. It has no triggers, no cascading foreign keys, and no user functions in its
    /// defaults, constraints, indexes or types.
    pub self_contained: bool,
    /// It would be self-contained without its triggers and cascading foreign keys.
    pub(crate) has_code_only_in_triggers: bool,
    /// It is neither partitioned nor a partition.
    pub stands_alone: bool,
    /// Its own foreign keys.
    pub foreign_keys: Vec<Parent>,
    /// It has partitions, or a foreign key leads from or to it.
    pub(crate) has_neighbors: bool,
    /// The binary row format, if the table can be captured.
    pub layout: Option<Layout>,
    /// The expressions and predicates of its unique indexes, as last read.
    pub index_values: IndexValues,
    /// The default of each stored column.
    pub defaults: Vec<Option<ColumnDefault>>,
    /// The unique indexes on expressions whose values the proxy computes exactly as the index compares them. See
    /// [`TableKeys::exact_indexes`].
    pub exact_indexes: Vec<String>,
    /// Its owner's code may run as the service account.
    pub(crate) trusted: bool,
    /// Its owner, if the service account takes that role for its statements on the table.
    pub(crate) runs_as_owner: Option<String>,
    /// It has no partitions, user types or stored expressions other than defaults.
    pub(crate) is_simple: bool,
    /// What the results of its CHECKs, domains, indexes and generated columns depend on: only the row, also the session's time or
    /// settings, or also functions that may run any SQL.
    pub(crate) dependence: Dependence,
    /// Its types, indexes and properties that are not on the list of those known to be safe.
    pub unlisted: Unlisted,
    /// The columns that are GENERATED ALWAYS AS IDENTITY, which an UPDATE cannot assign.
    pub identities: Vec<String>,
}

/// What keeps a PostgreSQL table from being plain. Apart from `refusal`, each field names something that a commit must prove.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unlisted {
    /// Why no write is accepted, if there is no proof for what it has.
    pub(crate) refusal: Option<String>,
    /// The columns whose types are not listed. The commit must prove that the server gives their old values back unchanged.
    pub columns: Vec<String>,
    /// Why the server may reject a kind of statement on the table. The commit must prove that the server can plan the undo's
    /// statements.
    pub(crate) statements: Option<String>,
    /// An index or a property that is not listed. The commit must prove that a temporary copy of the table accepts the old rows.
    pub(crate) storage: Option<String>,
}

impl Unlisted {
    /// Whether each commit must prove something.
    pub fn needs_proof(&self) -> bool {
        !self.columns.is_empty() || self.statements.is_some() || self.storage.is_some()
    }
}

impl PostgresEntry {
    /// Whether the service account's statements on the table run as its owner, and its expressions call no function that may run
    /// SQL (`Dependence::Code`).
    pub(crate) fn is_read_as_owner(&self) -> bool {
        self.runs_as_owner.is_some() && self.dependence < Dependence::Code
    }

    /// Whether the service account can evaluate this entry's expressions as itself, and with its usual settings. That needs a trusted
    /// owner, and expressions that depend only on the row. Otherwise it needs a `Runner`, which chooses the role and the settings.
    /// A statement on the table itself always needs one, because the table may have changed since this entry was read.
    pub(crate) fn needs_no_runner(&self) -> bool {
        self.trusted && self.dependence == Dependence::Row
    }
}

/// The row-level security of a PostgreSQL table.
#[derive(Debug, Clone, Copy)]
pub struct RowSecurity {
    /// The policies also apply to the table's owner.
    pub(crate) binds_owner: bool,
    /// A policy may allow an UPDATE or DELETE of a row that no policy lets the same role read.
    pub may_write_unreadable_rows: bool,
}

impl Entry {
    /// Whether a table of an undo record is this one.
    pub fn is(&self, shape: &Shape) -> bool {
        self.name.strip_prefix(&shape.schema).and_then(|rest| rest.strip_prefix('.')) == Some(&shape.name)
    }

    /// PostgreSQL: all that is known of its keys. `None` if it cannot be captured.
    pub fn table_keys(&self) -> Option<TableKeys<'_>> {
        let PostgresEntry { layout, index_values, defaults, exact_indexes, .. } = self.as_postgres();
        Some(TableKeys {
            table: self.table.as_ref().ok()?,
            layout: layout.as_ref()?,
            index_values,
            defaults,
            exact_indexes,
        })
    }

    /// Whether one of its own expressions may give another result in another session.
    pub fn depends_on_session(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(mysql) => !mysql.zoned.is_empty(),
            DialectEntry::Postgres(postgres) => postgres.dependence > Dependence::Row,
        }
    }

    /// MySQL: whether it is a view. A view has no table definition in `created`, and no storage engine that could make it
    /// `non_transactional`.
    pub fn is_view(&self) -> bool {
        matches!(&self.specific, DialectEntry::MySql(mysql) if mysql.created.is_empty())
            && !self.non_transactional
    }

    /// The table's description, or the reason why no write to it can be undone. Its triggers may forbid some writes too.
    pub fn protectable(&self) -> Result<&Table, String> {
        let table = self.table.as_ref().map_err(String::clone)?;
        self.unlisted_property().map_or(Ok(table), |why| Err(why.to_owned()))
    }

    /// The table's description, or the reason why an undo that fires no trigger could not restore its rows.
    pub fn restorable(&self) -> Result<&Table, String> {
        if let Some(trigger) = self.triggers.first() {
            let remedy = match &self.specific {
                DialectEntry::MySql(_) => "",
                DialectEntry::Postgres(postgres) => postgres.trigger_remedy,
            };
            return Err(format!("it has the trigger {trigger}, which the undo would fire. {remedy}"));
        }
        self.protectable()
    }

    /// The names of its [`Neighborhood`].
    pub fn neighborhood(&self) -> impl Iterator<Item = String> {
        let children = self
            .suppressible_foreign_keys
            .iter()
            .flat_map(|keys| &keys.children)
            .map(|reference| &reference.child.1);
        std::iter::once(&self.name).chain(&self.parents).chain(children).map(|name| enlisted_name(name))
    }

    /// The entry with only the stored columns that have these indexes. See [`Table::project`].
    pub fn project(&self, used: &[usize]) -> Self {
        Self {
            name: self.name.clone(),
            table: self.table.as_ref().map(|table| table.project(used)).map_err(Clone::clone),
            non_transactional: self.non_transactional,
            triggers: self.triggers.clone(),
            suppressible_foreign_keys: self.suppressible_foreign_keys.clone(),
            cascades: self.cascades.clone(),
            parents: self.parents.clone(),
            related_by_check: self.related_by_check.clone(),
            confirmed: Confirmed::default(),
            shape: Default::default(),
            specific: match &self.specific {
                DialectEntry::MySql(mysql) => DialectEntry::MySql(mysql.clone()),
                DialectEntry::Postgres(postgres) => DialectEntry::Postgres(PostgresEntry {
                    layout: postgres.layout.as_ref().map(|layout| layout.project(used)),
                    ..postgres.clone()
                }),
            },
        }
    }

    /// Whether it has the form of a table from which Hibernate takes blocks of ids. That is the one column `next_val`, as in
    /// `Sale_SEQ` and `hibernate_sequence`, or that and `sequence_name`, as in `hibernate_sequences`.
    pub fn looks_like_sequence_table(&self) -> bool {
        let Ok(table) = &self.table else { return false };
        let is_named = |column: &String| {
            ["next_val", "sequence_name"].iter().any(|name| column.eq_ignore_ascii_case(name))
        };
        let is_number = |kind: &ColumnKind| {
            if let ColumnKind::Postgres(name) = kind {
                return matches!(
                    name.strip_prefix("pg_catalog."),
                    Some("int2" | "int4" | "int8" | "numeric")
                );
            }
            *kind == ColumnKind::Number
        };
        table.column("next_val").is_some_and(|at| is_number(&table.columns[at].kind))
            && table.insert_order.iter().all(is_named)
    }

    /// Whether it has the columns by which the id generators Leaf and Tinyid hand out blocks of ids. Applications often rename
    /// that table.
    pub fn looks_like_id_segments(&self) -> bool {
        let Ok(table) = &self.table else { return false };
        let has = |name: &str| table.insert_order.iter().any(|column| column.eq_ignore_ascii_case(name));
        has("max_id") && has("step")
    }

    /// Whether it has both the name and the columns of one of the [`ID_TABLES`], from which well-known libraries take blocks of
    /// ids. `insert_order` has the names of all visible columns.
    fn is_known_id_table(&self) -> bool {
        let Ok(table) = &self.table else { return false };
        let has = |name: &&str| table.insert_order.iter().any(|column| column.eq_ignore_ascii_case(name));
        let is_it =
            |known: &IdTable| table.name.eq_ignore_ascii_case(known.name) && known.columns.iter().all(has);
        ID_TABLES.iter().any(is_it)
    }

    /// Whether its columns show it to be a table of ids, which the setting `exclude_sequence_tables` exempts from locks and
    /// undos. A library keeps its block of ids in memory, so after an undo the same ids would be handed out again.
    ///
    /// Hibernate's form counts only on MySQL, because Hibernate has real sequences on PostgreSQL. A table with triggers that an
    /// undo would fire never counts.
    pub fn is_sequence_table(&self) -> bool {
        let is_hibernates =
            matches!(self.specific, DialectEntry::MySql(_)) && self.looks_like_sequence_table();
        (is_hibernates || self.is_known_id_table()) && self.triggers.is_empty()
    }

    /// Whether it is never locked or undone, because the configuration excludes it or because it is a table of ids without
    /// cascades. Unlike `is_excluded`, this includes the proxy's own tables `atone.outbox` and `atone.barrier`, into which
    /// applications insert.
    pub fn is_unprotected(&self, rules: &atone_proxy_config::WriteRules) -> bool {
        rules.excludes(&self.name)
            || (rules.excludes_sequence_tables && self.is_sequence_table() && self.cascades.is_empty())
    }

    /// Whether it is one of the application's tables that are never locked or undone.
    pub fn is_excluded(&self, rules: &atone_proxy_config::WriteRules) -> bool {
        self.is_unprotected(rules) && !self.name.starts_with("atone.")
    }

    /// The tables that reference it, as lock keys name them. They are known only if `suppressible_foreign_keys` is set.
    pub fn children(&self) -> impl Iterator<Item = String> {
        let children = self.suppressible_foreign_keys.iter().flat_map(|keys| &keys.children);
        children.map(|Reference { child: (schema, name), .. }| format!("{schema}.{name}"))
    }

    /// Whether the two entries have the same description, triggers and foreign keys, so that a write has the same effects.
    pub fn acts_like(&self, other: &Self) -> bool {
        self.table == other.table
            && self.triggers == other.triggers
            && self.has_suppressed_triggers() == other.has_suppressed_triggers()
            && self.suppressible_foreign_keys == other.suppressible_foreign_keys
            && self.cascades == other.cascades
    }
}

impl Reference {
    /// MySQL: why its cascade from `parent` to `child` cannot be captured, if it cannot.
    pub fn unfollowable(&self, parent: &Table, child: Option<&Entry>) -> Option<String> {
        let is_timestamp = |(_, referenced): &(String, String)| {
            parent.column(referenced).is_some_and(|at| parent.columns[at].kind == ColumnKind::Timestamp)
        };
        let why = match child.map(Entry::protectable) {
            None => "the service account cannot see it".to_owned(),
            Some(Err(why)) => why,
            Some(Ok(_)) if self.columns.iter().any(is_timestamp) => {
                "the foreign key has a TIMESTAMP column (use DATETIME)".to_owned()
            }
            Some(Ok(_)) => return None,
        };
        Some(self.unprotected(&why))
    }

    /// The reason for refusing a cascade to a child that cannot be protected.
    pub fn unprotected(&self, why: &str) -> String {
        format!(
            "a foreign key would cascade to {}.{}, which cannot be protected: {why}",
            self.child.0, self.child.1
        )
    }

    /// The reason for refusing the table, if this foreign key cascades on a column that images do not
    /// contain.
    pub(crate) fn unseen(&self, table: &Table) -> Option<String> {
        let (_, column) = self.columns.iter().find(|(_, mine)| table.column(mine).is_none())?;
        let (schema, child) = &self.child;
        (self.on_delete || self.on_update).then(|| {
            format!("a cascading foreign key of {schema}.{child} references its generated column {column} (reference an ordinary column)")
        })
    }
}

/// Tables whose global locks are checked as a whole, and not row by row. They are named as lock keys name them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tables {
    /// Tables that are written.
    pub written: BTreeSet<String>,
    /// The parents of written tables, whose rows may have gained references through foreign keys.
    pub referred: BTreeSet<String>,
}

impl Tables {
    /// Written tables, with no new foreign key references.
    pub fn only(written: BTreeSet<String>) -> Self {
        Self { written, referred: BTreeSet::new() }
    }

    /// Treats every row of this table as written, and every row of its parents as newly referenced.
    pub fn whole(&mut self, entry: &Entry) {
        self.written.insert(entry.name.clone());
        self.referred.extend(entry.parents.iter().cloned());
    }

    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.referred.is_empty()
    }
}

/// The tables that a statement may write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    Tables(Tables),
    Everything,
}

impl Reach {
    pub fn is_nothing(&self) -> bool {
        matches!(self, Self::Tables(tables) if tables.written.is_empty())
    }

    pub fn writes(&self, table: &str) -> bool {
        match self {
            Self::Tables(tables) => tables.written.contains(table),
            Self::Everything => true,
        }
    }

    pub fn only(written: BTreeSet<String>) -> Self {
        Self::Tables(Tables::only(written))
    }
}

/// The foreign keys of a table, cascading or not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignKeys {
    /// Its own.
    pub parents: Vec<Parent>,
    /// Those that reference this table.
    pub children: Vec<Reference>,
}

/// A foreign key of the table itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    /// The referenced schema and table.
    pub table: (String, String),
    /// That table's OID. 0 on MySQL.
    pub oid: u32,
    /// Pairs of referencing and referenced column.
    pub columns: Vec<(String, String)>,
}

/// A foreign key of another table that references this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// The referencing schema and table.
    pub child: (String, String),
    /// That table's OID. 0 on MySQL.
    pub oid: u32,
    /// Pairs of referencing and referenced column.
    pub columns: Vec<(String, String)>,
    /// A DELETE cascades to the child.
    pub on_delete: bool,
    /// That cascade updates the child's foreign key, and does not delete the child.
    pub sets_null: bool,
    /// An UPDATE of the referenced columns cascades to the child.
    pub on_update: bool,
}
