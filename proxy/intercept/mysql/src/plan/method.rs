//! [`RunPlan`]: the queries and keys by which the rows of one write are found.
//!
//! A *table plan* is what the proxy has worked out once for a statement's template and its tables (`super::write`). The *image
//! query* locks and reads the rows of an UPDATE or DELETE before it runs. Where that cannot name the written rows exactly, they
//! are found *by comparison*: a wider set of rows is read before and after the write.
//!
//! A *run* is one execution of the statement, with its values. The proxy's queries contain those values as SQL literals. The
//! *children* of a row are the rows that reference it by foreign keys.

use super::{
    given::GivenValues,
    keys::{Inserted, KeyExpression, KeyGiven, VALUES_PER_QUERY},
    reads::Prediction,
    row_effect::RowEffect,
};
use atone_proxy_database::Entry;
use atone_sql::{
    mysql::analyze::{Conflict, Source, Verb, Write},
    table::Table,
};
use atone_undo_log::images::mysql::{KeyChange, Literal};
use std::sync::Arc;

/// How to capture one run of a write. It is the write's table plan, with the run's values filled in.
#[derive(Debug)]
pub(crate) struct RunPlan {
    /// The catalog's description of the written table. In a join, it is the first such table.
    pub(crate) entry: Arc<Entry>,
    /// The analysis of the statement's text.
    pub(crate) write: Arc<Write>,
    pub(crate) method: Method,
    /// UPDATE, DELETE: the query that locks and reads the rows.
    pub(crate) image: Option<String>,
    /// The image query as a prepared statement with the client's own parameters. `image` has a literal for each parameter, which
    /// the server may compare in another way. This is set in two cases:
    ///
    /// * `image` might choose other rows than the write, and no later check would show that.
    /// * A value is known to compare differently, such as a short year or a time with a zone, so that the write would fail.
    pub(crate) prepared_image: Option<PreparedQuery>,
    /// How reliably the rows of the image query are those that the write will change.
    pub(crate) prediction: Prediction,
    /// Two statements, to run before and after the image query. They save and restore the user variables that it assigns.
    pub(crate) keep_variables: Option<[String; 2]>,
    /// UPDATE of key columns: how to find the new keys.
    pub(crate) key_change: Option<KeyChange>,
    /// UPDATE, DELETE: the key literals of the only row that can match, if the WHERE clause gives the key.
    pub(crate) named: Option<Vec<String>>,
    /// INSERT: for each row, the value of each key column, or where it will come from.
    pub(crate) inserted: Vec<Inserted>,
    /// INSERT: key expressions that are evaluated before it.
    pub(crate) key_expressions: Vec<KeyExpression>,
    /// INSERT: `NO_AUTO_VALUE_ON_ZERO` is set, so a key of 0 is stored as it is and generates no number.
    pub(crate) zero_is_zero: bool,
    /// The run's values, as literals.
    pub(crate) params: Arc<[Literal]>,
    /// The write only adds to declared counter columns.
    pub(crate) is_counter_update: bool,
    /// The form of the values rules out that the server converts them. So a query with their literals finds the same rows that
    /// the write finds or stores.
    pub(crate) has_proven_values: bool,
}

/// One of the proxy's queries, with markers for parameters of the client's statement.
#[derive(Debug)]
pub(crate) struct PreparedQuery {
    pub(crate) text: String,
    /// For each marker, the index of the client's parameter.
    pub(crate) parameters: Vec<usize>,
}

/// How the rows of a write are found.
#[derive(Debug)]
pub(crate) enum Method {
    /// The written rows are those of the image query, or those at the inserted keys.
    Direct,
    /// An UPDATE or DELETE by comparison. The written rows are among those that the condition matches in these tables, and their
    /// children.
    Matching(Arc<[Target]>),
    /// An INSERT by comparison. The written rows are among those that have the values which the INSERT gives, and their children.
    Given(Box<GivenValues>),
}

/// A table that an UPDATE or DELETE writes.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) entry: Arc<Entry>,
    /// The table's place in the join, if there is one.
    pub(crate) source: Option<Source>,
    /// Whether its rows may be deleted, and which of their columns may change.
    pub(crate) effect: RowEffect,
}

impl RunPlan {
    /// The table's definition, if it has usable keys.
    pub(crate) fn table(&self) -> Option<&Table> {
        self.entry.table.as_ref().ok()
    }

    /// The tables of an UPDATE or DELETE whose rows are found by comparison. It is empty for any other write.
    pub(crate) fn targets(&self) -> &[Target] {
        if let Method::Matching(targets) = &self.method { targets } else { &[] }
    }

    /// Whether the capture relies on the plan's list of columns, so that it could miss rows after DDL has added or reordered
    /// columns.
    pub(crate) fn assumes_columns(&self) -> bool {
        let tables = || {
            self.targets().iter().filter_map(|target| target.entry.table.as_ref().ok()).chain(self.table())
        };
        let lacks = |column: &String| tables().any(|table| table.column(column).is_none());
        let Write { verb, rows, conflict, assigned, .. } = &*self.write;

        // An INSERT without a column list gives its values by position. After such DDL, the plan would take the key from the
        // wrong value.
        let gives_values_by_position = *verb == Verb::Insert && rows.columns.is_none();

        // A comparison would miss a row in which only a new column has changed. A REPLACE may change any column, and so may an
        // assignment to a column that the plan does not know.
        let is_compared = !matches!(self.method, Method::Direct);
        gives_values_by_position
            || *conflict == Conflict::Replace
            || (is_compared && assigned.iter().any(lacks))
    }

    /// Whether an UPDATE assigns no key, unique, referenced or foreign-key column.
    pub(crate) fn keeps_links(&self) -> bool {
        let assigned = &self.write.assigned;
        self.key_change.is_none()
            && self
                .table()
                .is_some_and(|table| !table.assigns_unique(assigned) && !table.assigns_references(assigned))
    }

    /// Whether the write is an INSERT that leaves a key to AUTO_INCREMENT.
    pub(crate) fn generates_keys(&self) -> bool {
        let numbered = self.table().and_then(|table| table.auto_increment);
        match &self.method {
            Method::Given(given) => numbered.is_some_and(|column| !given.columns.contains(&column)),
            Method::Direct | Method::Matching(_) => {
                self.inserted.iter().flatten().any(|part| *part == KeyGiven::Generated)
            }
        }
    }

    /// Whether the write may generate several AUTO_INCREMENT keys. The server reports only the first, so the proxy then needs the
    /// step between them, `auto_increment_increment`.
    pub(crate) fn needs_step(&self) -> bool {
        let may_be_generated = |part: &KeyGiven| match part {
            KeyGiven::Literal(_) => false,
            KeyGiven::Generated => true,
            KeyGiven::Computed(at) => self.key_expressions.get(*at).is_some_and(|expression| expression.auto),
        };
        self.inserted.len() > 1 && self.inserted.iter().flatten().any(may_be_generated)
    }

    /// The queries that evaluate an INSERT's key expressions. Each returns one row, and its LIMIT ensures that even if the
    /// session has set `sql_select_limit` to 0.
    pub(crate) fn key_queries(&self) -> Vec<String> {
        let query = |key_expressions: &[KeyExpression]| {
            let list: Vec<&str> = key_expressions.iter().map(|a| a.expression.as_str()).collect();
            format!("SELECT {} LIMIT 1", list.join(", "))
        };
        self.key_expressions.chunks(VALUES_PER_QUERY).map(query).collect()
    }
}
