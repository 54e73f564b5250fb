//! Plans a write: its table, image query and keys, or the reason why it cannot be protected.

use super::keys::Text;
use crate::{
    backend::{BackendError, Entry, MySql},
    mysql::Settings,
    wire::mysql::params::{self, Param},
};
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{TableName, Verb, Write, assigns_itself, names_in},
        capture::{self, KeyChange},
        sql::SqlMode,
    },
    postgres::IndexValues,
    table::Table,
};
use std::sync::Arc;

/// How to capture one write.
#[derive(Debug)]
pub struct Plan {
    pub entry: Arc<Entry>,
    pub write: Arc<Write>,
    /// UPDATE, DELETE: the query that locks and reads the rows.
    pub image: Option<String>,
    /// UPDATE of key columns: how to find the new keys.
    pub key_change: Option<KeyChange>,
    /// UPDATE: the image query also returns each row's predicted after image.
    pub foreseen: bool,
    /// UPDATE, DELETE: the key literals of the only row that can match, if the WHERE clause gives the key.
    pub named: Option<Vec<String>>,
    /// INSERT: the key parts of each row.
    pub inserted: Vec<Inserted>,
    /// INSERT: key expressions that are evaluated before it.
    pub asked: Vec<Asked>,
    /// INSERT: `NO_AUTO_VALUE_ON_ZERO` is set.
    pub zero_is_zero: bool,
    /// The parameters as literals.
    pub params: Vec<String>,
}

/// The number of key expressions per query.
const VALUES_PER_QUERY: usize = 500;

impl Plan {
    /// The queries that evaluate an INSERT's key expressions. Each returns one row.
    pub fn key_queries(&self) -> Vec<String> {
        let query = |asked: &[Asked]| {
            let list: Vec<&str> = asked.iter().map(|a| a.expression.as_str()).collect();
            format!("SELECT {}", list.join(", "))
        };
        self.asked.chunks(VALUES_PER_QUERY).map(query).collect()
    }
}

/// The key parts of one row to insert.
pub type Inserted = Vec<KeyGiven>;

/// The source of one key part in an INSERT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyGiven {
    /// A literal that matches the stored value.
    Literal(String),
    /// An AUTO_INCREMENT number.
    Generated,
    /// An index into [`Plan::asked`].
    Asked(usize),
}

/// A key expression that the server evaluates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
    pub expression: String,
    /// The column's index.
    pub column: usize,
    /// The column is AUTO_INCREMENT, so NULL or 0 requests a number.
    pub auto: bool,
}

/// An analysed statement with its parameters.
pub struct Statement<'a> {
    pub sql: &'a str,
    pub write: Arc<Write>,
    /// Empty unless the statement is prepared.
    pub params: &'a [Param],
}

#[derive(Debug)]
pub enum NoPlan {
    Unsupported(Unsupported),
    /// The table cannot be protected: its name and the reason.
    Table(String, String),
    /// The table's storage engine has no transactions: its name and the reason.
    NonTransactional(String, String),
    /// The catalog has no such table.
    NoTable(TableName),
    /// The INSERT has more rows than this limit.
    TooManyRows(usize),
    /// The catalog query failed.
    Backend(BackendError),
}

impl From<BackendError> for NoPlan {
    fn from(error: BackendError) -> Self {
        Self::Backend(error)
    }
}

impl From<Unsupported> for NoPlan {
    fn from(what: Unsupported) -> Self {
        Self::Unsupported(what)
    }
}

/// Plans writes under one session's settings.
pub struct Planner<'a> {
    pub mysql: &'a MySql,
    pub settings: &'a Settings,
    /// Set for local writes, which need keys but no full images.
    pub keys_only_mode: Option<OnlyKeys>,
}

/// Options for planning a local write.
#[derive(Debug, Clone, Copy)]
pub struct OnlyKeys {
    /// The most rows to read.
    pub most: usize,
    /// Also predict the values that an UPDATE assigns to unique and foreign keys.
    pub foreseen: bool,
}

impl Planner<'_> {
    pub async fn plan(&self, statement: Statement<'_>) -> Result<Plan, NoPlan> {
        let Statement { sql, write, params } = statement;
        if params.len() != write.params.len() {
            return Err(Unsupported::new("a statement with unbound parameters").into());
        }
        if self.settings.converts() && params.iter().any(Param::is_foreign_text) {
            let what = "a text parameter when character_set_client differs from character_set_connection";
            return Err(Unsupported::new(what).into());
        }
        let entry = self.entry(&write.table).await?;
        let table = protectable(&entry)?;
        refuse_cascades(&entry, sql, self.settings.mode, &write, table)?;
        self.refuse_writers(sql.as_bytes()).await?;
        let literals = params::literals(params, &write.params, write.limit, &self.settings.charset);
        let text = Text { sql, write: &write, params, literals: &literals };
        let (mut image, mut key_change, mut given) = (None, None, (Vec::new(), Vec::new()));
        let (mut named, mut foreseen) = (None, None);
        match write.verb {
            Verb::Insert => given = self.inserted(table, &text)?,
            Verb::Update | Verb::Delete => {
                key_change = self.key_change(table, &text)?;
                named = self.named(table, &text);
                if named.is_none() && key_change.is_none() {
                    foreseen = self.foreseen(table, &text);
                }
                let expressions = key_change.as_ref().map(|change| &change.expressions);
                let more = expressions.or(foreseen.as_ref()).map_or(&[][..], Vec::as_slice);
                let most = self.keys_only_mode.map(|only| only.most);
                image = Some(capture::image_of_write(table, sql, &write, &literals, more, most))
            }
        }
        let (inserted, asked) = given;
        let (zero_is_zero, foreseen) = (self.settings.no_auto_value_on_zero, foreseen.is_some());
        Ok(Plan {
            entry,
            write,
            image,
            key_change,
            foreseen,
            named,
            inserted,
            asked,
            zero_is_zero,
            params: literals,
        })
    }

    /// Expressions for the values that an UPDATE will assign to unique columns and foreign keys.
    fn foreseen(&self, table: &Table, text: &Text<'_>) -> Option<Vec<String>> {
        let Text { sql, write, literals, .. } = *text;
        let gives = write.verb == Verb::Update
            && (table.assigns_unique(&write.assigned) || table.assigns_references(&write.assigned));
        let wanted = gives && self.keys_only_mode.is_some_and(|only| only.foreseen);
        wanted.then(|| capture::foreseen(table, sql, self.settings.mode, write, literals))?
    }

    /// A table's catalog entry, and its definition reduced to key columns. The inner `Err`: it has no usable
    /// key.
    pub async fn keyed(&self, name: &TableName) -> Result<(Arc<Entry>, Result<Table, String>), NoPlan> {
        let entry =
            Planner { mysql: self.mysql, settings: self.settings, keys_only_mode: None }.entry(name).await?;
        // A locking read needs only the row's own key.
        let keys_only = |table: &Table| Table { derived: Vec::new(), ..table.keys_only() };
        let keys = entry.table.as_ref().map(keys_only).map_err(String::clone);
        Ok((entry, keys))
    }

    async fn entry(&self, name: &TableName) -> Result<Arc<Entry>, NoPlan> {
        let schema = name.schema.as_ref().or(self.settings.schema.as_ref());
        let schema = schema
            .ok_or_else(|| Unsupported::new(format!("table {name} without a schema (none is selected)")))?;
        if schema.eq_ignore_ascii_case("atone") {
            return Err(NoPlan::Table(name.to_string(), "it is reserved for the proxy".into()));
        }
        let entry = self.mysql.table(schema, &name.name).await?.ok_or_else(|| {
            NoPlan::NoTable(TableName { schema: Some(schema.clone()), name: name.name.clone() })
        })?;
        Ok(match (&entry.table, self.keys_only_mode) {
            (Ok(table), Some(_)) => Arc::new(Entry {
                non_transactional: false,
                created: String::new(),
                name: entry.name.clone(),
                table: Ok(table.keys_only()),
                triggers: entry.triggers.clone(),
                cascades: entry.cascades.clone(),
                parents: entry.parents.clone(),
                fires: false,
                alone: false,
                quiet: None,
                layout: None,
                index_values: IndexValues::default(),
                trusted: false,
            }),
            _ => entry,
        })
    }

    /// Refuses stored functions and views that call them, because their writes are not captured.
    pub async fn refuse_writers(&self, sql: &[u8]) -> Result<(), NoPlan> {
        let names = names_in(sql, self.settings.mode);
        let names = names.ok_or_else(|| Unsupported::new("a statement with names that are not UTF-8"))?;
        if !self.settings.is_utf8() && names.all.iter().any(|n| !n.is_ascii()) {
            return Err(Unsupported::new("a non-ASCII name in a session that does not use UTF-8").into());
        }
        // A possible call of a stored function needs a fresh lookup. For views the cache is enough.
        let now = self.keys_only_mode.is_none() && !names.called.is_empty();
        let schema = self.settings.schema.as_ref().map(|s| s.to_lowercase());
        let writers = self.mysql.writers(&names, schema.as_deref(), now).await?;
        if let (Some(view), None) = (writers.locking(&names, schema.as_deref()), &self.keys_only_mode) {
            return Err(Unsupported::new(format!("view {view}, whose definition locks rows,")).into());
        }
        match writers.mentioned(&names, schema.as_deref()) {
            None => Ok(()),
            Some(name) => Err(Unsupported::new(format!(
                "{name}, which is or calls a stored function and may write rows,"
            ))
            .into()),
        }
    }
}

/// The table's definition, if its rows can be captured and restored.
fn protectable(entry: &Entry) -> Result<&Table, NoPlan> {
    let table = match &entry.table {
        Ok(table) => table,
        Err(why) if entry.non_transactional => {
            return Err(NoPlan::NonTransactional(entry.name.clone(), why.clone()));
        }
        Err(why) => return Err(NoPlan::Table(entry.name.clone(), why.clone())),
    };
    if let Some(event) = entry.triggers.first() {
        let why = format!("it has a trigger on {event}, whose writes are not captured");
        return Err(NoPlan::Table(table.full_name(), why));
    }
    Ok(table)
}

fn refuse_cascades(
    entry: &Entry,
    sql: &str,
    mode: SqlMode,
    write: &Write,
    table: &Table,
) -> Result<(), NoPlan> {
    // A generated column may change with any other column.
    let touches = |columns: &[(String, String)]| {
        columns.iter().any(|(_, mine)| {
            let mut assigned = write.assigned.iter().enumerate();
            let assigned = assigned.any(|(at, a)| {
                a.to_lowercase() == mine.to_lowercase() && !assigns_itself(sql, mode, write, at)
            });
            assigned || table.column(mine).is_none()
        })
    };
    let fires = entry.cascades.iter().find(|r| match write.verb {
        Verb::Insert => false,
        Verb::Delete => r.on_delete,
        Verb::Update => r.on_update && touches(&r.columns),
    });
    match fires {
        None => Ok(()),
        Some(r) => {
            let why = format!("a foreign key of {}.{} would cascade to that table", r.child.0, r.child.1);
            Err(NoPlan::Table(table.full_name(), why))
        }
    }
}
