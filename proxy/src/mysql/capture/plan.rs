//! From a statement to a plan: which table, which image query, which keys; or why it cannot be protected.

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

/// A write, ready to run.
#[derive(Debug)]
pub struct Plan {
    /// The table's description.
    pub entry: Arc<Entry>,
    /// What the statement says.
    pub write: Arc<Write>,
    /// UPDATE, DELETE: the query that locks and reads the rows.
    pub image: Option<String>,
    /// UPDATE: where its rows will be found, when it assigns key columns.
    pub key_change: Option<KeyChange>,
    /// UPDATE: behind each image the query tells the one that is expected afterwards.
    pub foreseen: bool,
    /// UPDATE, DELETE: the key literals of the only row that it can meet, if its WHERE gives the key.
    pub named: Option<Vec<String>>,
    /// INSERT: how its rows will be found.
    pub inserted: Vec<Inserted>,
    /// INSERT: what is asked for before it.
    pub asked: Vec<Asked>,
    /// INSERT: 0 in an auto-increment column is a 0.
    pub zero_is_zero: bool,
    /// The literals of its parameters.
    pub params: Vec<String>,
}

/// Values asked for in one query.
const VALUES_PER_QUERY: usize = 500;

impl Plan {
    /// The queries that ask for what an INSERT computes, one row each.
    pub fn key_queries(&self) -> Vec<String> {
        let query = |asked: &[Asked]| {
            let list: Vec<&str> = asked.iter().map(|a| a.expression.as_str()).collect();
            format!("SELECT {}", list.join(", "))
        };
        self.asked.chunks(VALUES_PER_QUERY).map(query).collect()
    }
}

/// A row to be inserted: what is given for each key column.
pub type Inserted = Vec<KeyGiven>;

/// A key column's value in an INSERT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyGiven {
    /// A literal that finds it.
    Literal(String),
    /// The server numbers it.
    Generated,
    /// The n-th of [`Plan::asked`].
    Asked(usize),
}

/// A key's value that the server is asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
    /// What to select.
    pub expression: String,
    /// Which column it is for.
    pub column: usize,
    /// The server numbers that column when this is NULL or 0.
    pub auto: bool,
}

/// A statement with its values.
pub struct Statement<'a> {
    /// Its text.
    pub sql: &'a str,
    /// What it says.
    pub write: Arc<Write>,
    /// Its parameters, when it was prepared.
    pub params: &'a [Param],
}

/// Why there is no plan.
#[derive(Debug)]
pub enum NoPlan {
    /// The statement cannot be protected.
    Unsupported(Unsupported),
    /// The table cannot be protected.
    Table(String, String),
    /// The table's storage engine has no transactions: its name and the reason.
    NonTransactional(String, String),
    /// The catalogue knows no such table.
    NoTable(TableName),
    /// The catalogue could not be asked.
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

/// Makes plans for one session.
pub struct Planner<'a> {
    /// The database.
    pub mysql: &'a MySql,
    /// The session's settings.
    pub settings: &'a Settings,
    /// Only keys are asked for.
    pub keys_only_mode: Option<OnlyKeys>,
}

/// What a writer outside global transactions needs.
#[derive(Debug, Clone, Copy)]
pub struct OnlyKeys {
    /// Of no more rows than that.
    pub most: usize,
    /// What an UPDATE gives to them as well, where it is worth a guess.
    pub foreseen: bool,
}

impl Planner<'_> {
    /// Plans a write.
    pub async fn plan(&self, statement: Statement<'_>) -> Result<Plan, NoPlan> {
        let Statement { sql, write, params } = statement;
        if params.len() != write.params.len() {
            return Err(Unsupported::new("a statement whose parameters are not given").into());
        }
        if self.settings.converts() && params.iter().any(Param::is_foreign_text) {
            let what = "text of a client whose character set is not the connection's";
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

    /// What an UPDATE is expected to give to unique columns and foreign keys.
    fn foreseen(&self, table: &Table, text: &Text<'_>) -> Option<Vec<String>> {
        let Text { sql, write, literals, .. } = *text;
        let gives = write.verb == Verb::Update
            && (table.assigns_unique(&write.assigned) || table.assigns_references(&write.assigned));
        let wanted = gives && self.keys_only_mode.is_some_and(|only| only.foreseen);
        wanted.then(|| capture::foreseen(table, sql, self.settings.mode, write, literals))?
    }

    /// A table as it is, and as a table of keys only. Err of either: it has none.
    pub async fn keyed(&self, name: &TableName) -> Result<(Arc<Entry>, Result<Table, String>), NoPlan> {
        let entry =
            Planner { mysql: self.mysql, settings: self.settings, keys_only_mode: None }.entry(name).await?;
        // Of what is only read and locked other keys than its own do not matter.
        let keys_only = |table: &Table| Table { derived: Vec::new(), ..table.keys_only() };
        let keys = entry.table.as_ref().map(keys_only).map_err(String::clone);
        Ok((entry, keys))
    }

    async fn entry(&self, name: &TableName) -> Result<Arc<Entry>, NoPlan> {
        let schema = name.schema.as_ref().or(self.settings.schema.as_ref());
        let schema = schema
            .ok_or_else(|| Unsupported::new(format!("table {name} without a schema (none is selected)")))?;
        if schema.eq_ignore_ascii_case("atone") {
            return Err(NoPlan::Table(name.to_string(), "it is kept by the proxy".into()));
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
            }),
            _ => entry,
        })
    }

    /// Stored functions, and views that call them, may write rows that nobody captures.
    pub async fn refuse_writers(&self, sql: &[u8]) -> Result<(), NoPlan> {
        let names = names_in(sql, self.settings.mode);
        let names = names.ok_or_else(|| Unsupported::new("a statement with names that are not UTF-8"))?;
        if !self.settings.is_utf8() && names.all.iter().any(|n| !n.is_ascii()) {
            return Err(Unsupported::new("a name beyond ASCII in a session that does not use UTF-8").into());
        }
        // A call of what may be stored is looked up now; the views a moment ago are good enough.
        let now = self.keys_only_mode.is_none() && !names.called.is_empty();
        let schema = self.settings.schema.as_ref().map(|s| s.to_lowercase());
        let writers = self.mysql.writers(&names, schema.as_deref(), now).await?;
        if let (Some(view), None) = (writers.locking(&names, schema.as_deref()), &self.keys_only_mode) {
            return Err(Unsupported::new(format!("view {view}, whose own text locks rows,")).into());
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

/// The table, if rows of it can be captured and put back.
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
    // A generated column may change with any other.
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
            let why =
                format!("a foreign key of {}.{} would change rows there on its own", r.child.0, r.child.1);
            Err(NoPlan::Table(table.full_name(), why))
        }
    }
}
