//! Plans a write: its table, image query and keys, or the reason why it cannot be protected.

use super::{
    counter_update::is_counter_update,
    given::GivenValues,
    keys::Text,
    reads::{Prediction, keeping_variables, refuse_unrepeatable},
    watch::Effect,
};
use crate::{
    backend::{BackendError, Entry, MySql},
    mysql::{Connection, Settings, isolation_level::IsolationLevel},
    wire::mysql::{params, params::Param},
};
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{
            Conflict, Selection, Source, TableName, Verb, Write, analyze_write, assigned_on_conflict,
            assigns_itself, names_in,
        },
        capture,
        capture::KeyChange,
    },
    table::Table,
};
use bytes::Bytes;
use std::sync::Arc;

/// How to capture one write.
#[derive(Debug)]
pub struct Plan {
    /// The table written. In a join, the first target.
    pub entry: Arc<Entry>,
    pub write: Arc<Write>,
    pub method: Method,
    /// UPDATE, DELETE: the query that locks and reads the rows.
    pub image: Option<String>,
    /// What the result of that query is worth.
    pub prediction: Prediction,
    /// The statements around it that keep the user variables as they are.
    pub keep_variables: Option<[String; 2]>,
    /// UPDATE of key columns: how to find the new keys.
    pub key_change: Option<KeyChange>,
    /// UPDATE, DELETE: the key literals of the only row that can match, if the WHERE clause gives the key.
    pub named: Option<Vec<String>>,
    /// INSERT: the key parts of each row.
    pub inserted: Vec<Inserted>,
    /// INSERT: key expressions that are evaluated before it.
    pub key_expressions: Vec<KeyExpression>,
    /// INSERT: `NO_AUTO_VALUE_ON_ZERO` is set.
    pub zero_is_zero: bool,
    /// The parameters as literals.
    pub params: Vec<String>,
    pub is_counter_update: bool,
}

/// How the rows of a write are found.
#[derive(Debug)]
pub enum Method {
    /// They are the rows of the image query, or those at the inserted keys.
    Direct,
    /// They are among the rows that its condition matches in these tables, and their children.
    Matching(Vec<Target>),
    /// They are among the rows that have the values which the INSERT gives, and their children.
    Given(GivenValues),
}

/// A table that an UPDATE or DELETE writes.
#[derive(Debug)]
pub struct Target {
    pub entry: Arc<Entry>,
    /// Its place in the join, if there is one.
    pub source: Option<Source>,
    pub effect: Effect,
}

/// The number of key expressions per query.
pub const VALUES_PER_QUERY: usize = 500;

impl Plan {
    /// The table's definition, if it has usable keys.
    pub fn table(&self) -> Option<&Table> {
        self.entry.table.as_ref().ok()
    }

    /// Whether an UPDATE assigns no key, unique, referenced or foreign-key column.
    pub fn keeps_links(&self) -> bool {
        let assigned = &self.write.assigned;
        self.key_change.is_none()
            && self
                .table()
                .is_some_and(|table| !table.assigns_unique(assigned) && !table.assigns_references(assigned))
    }

    /// Whether it is an INSERT that leaves a key to AUTO_INCREMENT.
    pub fn generates_keys(&self) -> bool {
        let numbered = self.table().and_then(|table| table.auto_increment);
        match &self.method {
            Method::Given(given) => numbered.is_some_and(|column| !given.columns.contains(&column)),
            Method::Direct | Method::Matching(_) => {
                self.inserted.iter().flatten().any(|part| *part == KeyGiven::Generated)
            }
        }
    }

    /// The queries that evaluate an INSERT's key expressions. Each returns one row.
    pub fn key_queries(&self) -> Vec<String> {
        let query = |key_expressions: &[KeyExpression]| {
            let list: Vec<&str> = key_expressions.iter().map(|a| a.expression.as_str()).collect();
            format!("SELECT {} LIMIT 1", list.join(", "))
        };
        self.key_expressions.chunks(VALUES_PER_QUERY).map(query).collect()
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
    /// An index into [`Plan::key_expressions`].
    Computed(usize),
}

/// A key expression that the server evaluates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyExpression {
    pub expression: String,
    /// The column's index.
    pub column: usize,
    /// The column is AUTO_INCREMENT, so NULL or 0 requests a number.
    pub auto: bool,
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
    pub scope: Scope,
}

/// What a write's plan captures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Row images, for a branch.
    Global,
    /// Only keys, for the lock check.
    Local,
}

impl Scope {
    pub fn keys_only(self) -> bool {
        self == Self::Local
    }
}

/// The most keys kept for one local write. With more rows its keys count as unknown.
pub const MAX_KEYS: usize = 10_000;

/// Plans a write, given in UTF-8.
pub async fn plan_write(
    conn: &mut Connection,
    text: &Bytes,
    params: &[Param],
    settings: &Arc<Settings>,
    scope: Scope,
) -> Result<Plan, NoPlan> {
    if let Some(what) = &settings.unreadable {
        return Err(what.clone().into());
    }
    let sql = std::str::from_utf8(text)
        .map_err(|_| Unsupported::new("a statement with names that are not valid UTF-8"))?;
    let write = conn
        .frontend
        .analyses
        .get(text, settings.mode, || analyze_write(text, settings.mode).map(Arc::new))?;
    let most = if scope.keys_only() { MAX_KEYS } else { conn.resource.max_rows };
    if write.rows.count > most {
        return Err(NoPlan::TooManyRows(most));
    }
    // A system variable such as `@@warning_count` would see the effect of the proxy's queries.
    let is_plain = write.join.is_none() && write.rows.query.is_none() && !write.ignore && !write.is_upsert();
    if scope.keys_only() && (!is_plain || !write.stable || sql.contains("@@")) {
        return Err(unknown_keys());
    }
    let (mysql, mut level) = (&conn.frontend.mysql, IsolationLevel::Unknown);
    if scope == Scope::Global && (write.has_query || write.join.is_some()) {
        // A broken connection fails the next query too.
        level = conn
            .settings
            .isolation
            .level(&mut conn.server, settings, mysql.is_mariadb())
            .await
            .unwrap_or(level);
    }
    let mut plan = Planner { mysql, settings, scope }.plan(sql, write, params, level).await?;
    let backend = &conn.resource.backend;
    if backend.counters().covers(&plan.entry.name) {
        // The entry of a local plan has only the key columns.
        let (entry, _) = Planner::new(mysql, settings).keyed(&plan.write.table).await?;
        plan.is_counter_update =
            is_counter_update(backend, &entry, &plan.write, (text, settings.mode), &plan.params);
    }
    Ok(plan)
}

/// Why a local write has no plan: its keys cannot be read in the round trip that runs it.
fn unknown_keys() -> NoPlan {
    Unsupported::new("a write whose keys are not known in advance").into()
}

impl<'a> Planner<'a> {
    /// A planner with the rules of a global transaction.
    pub fn new(mysql: &'a MySql, settings: &'a Settings) -> Self {
        Self { mysql, settings, scope: Scope::Global }
    }

    async fn plan(
        &self,
        sql: &str,
        write: Arc<Write>,
        params: &[Param],
        level: IsolationLevel,
    ) -> Result<Plan, NoPlan> {
        if params.len() != write.params.len() {
            return Err(Unsupported::new("a statement with unbound parameters").into());
        }
        if self.settings.converts() && params.iter().any(Param::is_foreign_text) {
            let what = "a text parameter when character_set_client differs from character_set_connection";
            return Err(Unsupported::new(what).into());
        }
        let literals = params::literals(params, &write.params, write.limit, &self.settings.charset);
        let text = Text { sql, write: &write, params, literals: &literals };
        let local = self.scope.keys_only();
        let targets = self.targets(&text).await?;
        self.refuse_writers(sql.as_bytes()).await?;
        let entry = targets[0].entry.clone();
        let table = protectable(&entry)?;
        let cascades = targets[0].effect.cascades(&entry).next().is_some();
        let direct = !(table.is_keyless() || cascades || write.ignore || write.join.is_some());
        if local && !direct {
            return Err(unknown_keys());
        }
        let mut plan = Plan {
            entry: entry.clone(),
            write: write.clone(),
            method: Method::Direct,
            image: None,
            prediction: Prediction::Locked,
            keep_variables: None,
            key_change: None,
            named: None,
            inserted: Vec::new(),
            key_expressions: Vec::new(),
            zero_is_zero: self.settings.no_auto_value_on_zero,
            params: Vec::new(),
            is_counter_update: false,
        };
        match write.verb {
            Verb::Insert if local => (plan.inserted, plan.key_expressions) = self.inserted(table, &text)?,
            Verb::Insert => {
                let plain = direct && !write.is_upsert() && write.rows.query.is_none();
                match plain.then(|| self.inserted(table, &text)) {
                    Some(Ok(given)) => (plan.inserted, plan.key_expressions) = given,
                    Some(Err(_)) | None => {
                        plan.method = Method::Given(self.given(table, &text, level).await?)
                    }
                }
            }
            Verb::Update | Verb::Delete if write.join.is_some() => {
                let tables =
                    targets.iter().filter_map(|t| Some((t.source.as_ref()?, t.entry.table.as_ref().ok()?)));
                let (tables, by_table) = (Vec::from_iter(tables), !self.mysql.is_mariadb());
                plan.image = Some(capture::keys_of_join(sql, &write, &literals, &tables, by_table));
                self.lock_image(&mut plan, level).await?;
                plan.method = Method::Matching(targets);
            }
            Verb::Update | Verb::Delete => {
                plan.key_change = self.key_change(table, &text)?;
                plan.named = self.named(table, &text).filter(|_| direct);
                let more = plan.key_change.as_ref().map_or(&[][..], |change| &change.expressions);
                let most = local.then_some(MAX_KEYS + 1);
                plan.image = Some(capture::image_of_write(table, sql, &write, &literals, more, most));
                // At READ COMMITTED the subqueries of an UPDATE read a fresh snapshot, as those of a SELECT do.
                if write.has_query
                    && !write.stable
                    && !(write.verb == Verb::Update && level == IsolationLevel::ReadCommitted)
                {
                    self.lock_image(&mut plan, level).await?;
                }
                if !direct || plan.prediction == Prediction::Stale {
                    plan.method = Method::Matching(targets);
                }
            }
        }
        if !matches!(plan.method, Method::Direct)
            && self.settings.sql_mode.contains("PAD_CHAR_TO_FULL_LENGTH")
        {
            // A CHAR value would not find its own row.
            let what = "an upsert, join or cascade under PAD_CHAR_TO_FULL_LENGTH (remove it from sql_mode)";
            return Err(Unsupported::new(what).into());
        }
        plan.params = literals;
        Ok(plan)
    }

    /// Makes the image query lock all that it reads.
    async fn lock_image(&self, plan: &mut Plan, level: IsolationLevel) -> Result<(), NoPlan> {
        let Some(image) = &plan.image else { return Ok(()) };
        let query = Selection::of(image, self.settings.mode);
        let (locked, prediction) =
            (query.locked(!self.mysql.is_mariadb()), self.prediction(&query, level).await?);
        // Other writes run on the captured keys, without their condition.
        if plan.write.join.is_some()
            || prediction == Prediction::Stale
            || protectable(&plan.entry)?.is_keyless()
        {
            refuse_unrepeatable(&query)?;
            plan.keep_variables = keeping_variables(&query);
        }
        (plan.image, plan.prediction) = (Some(locked), prediction);
        Ok(())
    }

    /// The tables that the statement writes, at least one.
    async fn targets(&self, text: &Text<'_>) -> Result<Vec<Target>, NoPlan> {
        let Text { sql, write, .. } = *text;
        let deletes = write.verb == Verb::Delete || write.conflict == Conflict::Replace;
        let Some(join) = &write.join else {
            let entry = self.entry(&write.table).await?;
            protectable(&entry)?;
            let columns = match write.verb {
                Verb::Insert => {
                    assigned_on_conflict(sql, self.settings.mode, write).into_iter().map(|a| a.0).collect()
                }
                Verb::Update | Verb::Delete => {
                    let assigned = write.assigned.iter().enumerate();
                    let changed =
                        assigned.filter(|(at, _)| !assigns_itself(sql, self.settings.mode, write, *at));
                    changed.map(|(_, column)| column.to_lowercase()).collect()
                }
            };
            return Ok(vec![Target { entry, source: None, effect: Effect { deletes, columns } }]);
        };
        if write.assigns_variable && !write.stable {
            return Err(
                Unsupported::new("a multi-table write that assigns variables in its condition").into()
            );
        }
        let (mut targets, mut placed) = (Vec::new(), vec![false; write.assigned.len()]);
        for source in &join.sources {
            let named = |name: &String| name.to_lowercase() == source.alias.to_lowercase();
            let own = |at: &usize| write.qualifiers[*at].as_ref().is_none_or(named);
            let mut own: Vec<usize> = (0..write.assigned.len()).filter(own).collect();
            if own.is_empty() && !join.deleted.iter().any(named) {
                continue;
            }
            let certain = deletes || own.iter().any(|at| write.qualifiers[*at].is_some());
            let entry = match self.entry(&source.name).await {
                Err(NoPlan::NoTable(_)) if !certain => continue,
                entry => entry?,
            };
            // An unqualified column belongs to whichever table has it.
            let has = |at: usize| {
                entry.table.as_ref().is_ok_and(|table| table.column(&write.assigned[at]).is_some())
            };
            own.retain(|at| write.qualifiers[*at].is_some() || has(*at));
            if own.is_empty() && !certain {
                continue;
            }
            own.iter().for_each(|at| placed[*at] = true);
            let effect = Effect {
                deletes,
                columns: own.iter().map(|at| write.assigned[*at].to_lowercase()).collect(),
            };
            let table = protectable(&entry)?;
            if effect.assigns(table, &table.key) {
                let why = "a multi-table UPDATE assigns its key (update the key in a statement of its own)";
                return Err(NoPlan::Table(entry.name.clone(), why.into()));
            }
            targets.push(Target { entry, source: Some(source.clone()), effect });
        }
        let is_known =
            |name: &String| join.sources.iter().any(|s| s.alias.to_lowercase() == name.to_lowercase());
        let column = write.assigned.iter().zip(placed).find(|(_, placed)| !placed).map(|(column, _)| column);
        match column.or(join.deleted.iter().find(|name| !is_known(name))) {
            None => Ok(targets),
            Some(name) => Err(Unsupported::new(format!(
                "a multi-table write to {name}, which is in none of its base tables,"
            ))
            .into()),
        }
    }

    /// A table's catalog entry, and its definition reduced to key columns. The inner `Err`: it has no usable
    /// key.
    pub async fn keyed(&self, name: &TableName) -> Result<(Arc<Entry>, Result<Table, String>), NoPlan> {
        let entry = Planner::new(self.mysql, self.settings).entry(name).await?;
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
        let foreign =
            |table: &Table| !entry.name.is_ascii() || table.columns.iter().any(|c| !c.name.is_ascii());
        if self.settings.mode.double_byte.is_some() && entry.table.as_ref().is_ok_and(foreign) {
            let why = format!(
                "it has non-ASCII names, and the session uses {} (use utf8mb4)",
                self.settings.charset
            );
            return Err(NoPlan::Table(entry.name.clone(), why));
        }
        Ok(match &entry.table {
            Ok(table) if self.scope.keys_only() => Arc::new(Entry {
                non_transactional: false,
                name: entry.name.clone(),
                table: Ok(table.keys_only()),
                triggers: entry.triggers.clone(),
                cascades: entry.cascades.clone(),
                parents: entry.parents.clone(),
                quiet: None,
                confirmed: Default::default(),
                mysql: Default::default(),
                postgres: Default::default(),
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
        let now = !self.scope.keys_only() && !names.called.is_empty();
        let schema = self.settings.schema.as_ref().map(|s| s.to_lowercase());
        let writers = self.mysql.writers(&names, schema.as_deref(), now).await?;
        if let Some(view) = writers.locking(&names, schema.as_deref()).filter(|_| !self.scope.keys_only()) {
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
    entry.protectable().map_err(|why| match entry.non_transactional {
        true => NoPlan::NonTransactional(entry.name.clone(), why),
        false => NoPlan::Table(entry.name.clone(), why),
    })
}
