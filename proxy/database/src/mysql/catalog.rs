//! Table descriptions from `information_schema`, cached for a second.
//!
//! `read` builds a table's `Entry` from its columns, unique keys, triggers and foreign keys. After a second, an unchanged *schema
//! version* renews the cached entry without reading all that again. That version is a count on the server which changes after DDL
//! (`super::version`).
//!
//! A *derived* key is one on a generated column or an expression: see `super::derived`.

use super::catalog_rows::{ColumnRow, KeyRow, locked_as};
use super::text_query::with_values;
use super::triggers::Definition;
use super::{
    derived, expressions::Expressions, footprint::Footprint, foreign_keys::of_table, version,
    writers::Writers,
};
use crate::{
    DialectEntry, Entry, ForeignKeys, Reference,
    catalog::{
        column_limits::ColumnLimits,
        entry::MySqlEntry,
        load_turns::LoadTurns,
        schema_version::{SharedVersion, Version},
        table_cache::{TTL, TableCache},
        ttl_cache::TtlCache,
        undo_entries::UndoEntries,
    },
};
use atone_protocol::dyn_future;
use atone_proxy_config::WritableSchemas;
use atone_sql::{
    mysql::sql::{hex, identifier, without_escapes},
    table::{
        Builtins, Column, ColumnDefault, ColumnKind, Key, KeyPart, Moment, Parent, Storage, Table,
        referenced_key,
    },
};
use atone_undo_log::images::mysql::MySqlColumn;
use mysql_async::{Conn, prelude::Queryable};
use std::collections::BTreeMap;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

/// The cached knowledge of one server's schemas. Sessions use `tables`, and undos use `for_undo`. `forget` clears `tables`,
/// `writers` and `footprint`. It can leave `for_undo`, because each use of that compares the schema version.
pub struct Catalog {
    /// The configured schemas that global transactions may write. The entry of a table elsewhere says that it cannot be captured.
    pub(super) schemas: WritableSchemas,
    mariadb: bool,
    tables: TableCache<(String, String), Arc<Entry>>,
    /// Lets only one session at a time load a table.
    pub(super) turns: LoadTurns,
    /// Lets concurrent sessions share one query for the schema version.
    pub(super) version: SharedVersion,
    /// The entries that undos have read while they held the table's lock.
    pub(super) for_undo: UndoEntries<(String, String)>,
    /// The names of the stored functions and views through which a read may write or lock rows.
    pub(super) writers: TtlCache<Writers>,
    /// The dependencies between tables, views and routines.
    pub(super) footprint: TtlCache<Footprint>,
    /// How many schema changes have cleared the cache.
    generation: AtomicU64,
}

/// The key of a table in the cache, without a copy of its schema and name. It hashes as the pair of strings does.
#[derive(Hash)]
struct NameRef<'a> {
    schema: &'a str,
    table: &'a str,
}

impl quick_cache::Equivalent<(String, String)> for NameRef<'_> {
    fn equivalent(&self, (schema, name): &(String, String)) -> bool {
        self.schema == schema && self.table == name
    }
}

impl Catalog {
    pub(super) fn new(mariadb: bool, schemas: WritableSchemas) -> Self {
        Self {
            schemas,
            mariadb,
            tables: TableCache::new(),
            turns: LoadTurns::default(),
            version: SharedVersion::default(),
            for_undo: UndoEntries::default(),
            writers: TtlCache::new(TTL),
            footprint: TtlCache::new(TTL),
            generation: AtomicU64::new(0),
        }
    }

    /// Whether the entry is still accurate. Call it while the local transaction holds the table's metadata
    /// lock, so that the result stays true until the transaction ends. Before it got that lock, perhaps after
    /// waiting for an ALTER TABLE, anything may have changed.
    #[dyn_future]
    pub(super) async fn unchanged(&self, conn: &mut Conn, entry: &Entry) -> Result<bool, mysql_async::Error> {
        let Ok(table) = &entry.table else { return Ok(false) };
        let table_name = (table.schema.as_str(), table.name.as_str());
        if show_create_table(conn, table_name).await? != entry.as_mysql().created {
            return Ok(false);
        }
        let triggers = Definition::all_of(conn, table_name).await?;
        if !triggers.iter().map(Definition::fingerprint).eq(entry.triggers.iter().cloned()) {
            return Ok(false);
        }

        // SHOW CREATE TABLE does not show the foreign keys of other tables, so read those again and compare what follows from
        // them. `add_foreign_keys` handles those on stored columns, and `has_links` checks that the description has those on
        // generated ones.
        let keys = of_table(conn, self.mariadb, table_name).await?;
        let mut now = table.clone();
        add_foreign_keys(&mut now, &keys);
        Ok(now == *table && derived::has_links(table, &keys) && cascades(&keys) == entry.cascades)
    }

    /// The cached entry, if it was read or renewed within the last second.
    pub(super) fn recent(&self, schema: &str, table: &str) -> Option<Arc<Entry>> {
        self.tables.recent(&NameRef { schema, table })
    }

    /// Whether an unchanged schema version may renew the cached entry. The entry of a table whose writes are refused is read
    /// again, because a grant may be the fix, and that does not change the version.
    pub(super) fn is_renewable(&self, schema: &str, table: &str) -> bool {
        let known = self.tables.renewable(&(schema.to_owned(), table.to_owned()));
        known.is_some_and(|(entry, _)| entry.protectable().is_ok())
    }

    /// Keeps the cached entry for another second and returns it, if it was confirmed at this schema `version`. `asked` is when
    /// the query for that version began.
    pub(super) fn renew(
        &self,
        (schema, table): (&str, &str),
        asked: Instant,
        version: Option<Version>,
    ) -> Option<Arc<Entry>> {
        self.tables
            .renew((schema.to_owned(), table.to_owned()), asked, |entry| entry.confirmed.is_at(version))
    }

    /// Clears the cache after a schema change.
    pub fn forget(&self) {
        self.tables.clear();
        self.writers.forget();
        self.footprint.forget();
        self.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// A number that changes with each schema change that this proxy learns of.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    /// Whether `writers` had views that write or lock, when it was last read. True if it was never read.
    pub fn had_writing_views(&self) -> bool {
        self.writers.last().is_none_or(|known| known.has_views())
    }

    /// Reads a table's entry, and caches it. `None` if the table does not exist.
    pub async fn load(
        &self,
        conn: &mut Conn,
        schema: &str,
        table: &str,
    ) -> Result<Option<Arc<Entry>>, mysql_async::Error> {
        let asked = Instant::now();
        let version = version::read(conn, self.mariadb).await;
        let entry = read(conn, self.mariadb, schema, table).await?.map(|mut entry| {
            entry.limit_to(&self.schemas);
            Arc::new(entry)
        });
        // A missing table is not cached: it may be created and written at any moment.
        if let Some(entry) = &entry {
            entry.confirmed.set(version);
            self.tables.insert((schema.to_owned(), table.to_owned()), entry.clone(), asked);
        }
        Ok(entry)
    }
}

/// Reads a table's entry without the cache. `None` if the table does not exist, or the service account cannot see it.
pub(super) async fn read(
    conn: &mut Conn,
    mariadb: bool,
    schema: &str,
    table: &str,
) -> Result<Option<Entry>, mysql_async::Error> {
    let table_name = (schema, table);
    let found: Option<(String, String, String, Option<String>)> = conn
        .query_first(with_values(
            "SELECT TABLE_SCHEMA, TABLE_NAME, TABLE_TYPE, ENGINE FROM information_schema.TABLES \
             WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ?",
            table_name,
        ))
        .await?;
    let Some((schema, table, kind, engine)) = found else { return Ok(None) };
    let table_name = (schema.as_str(), table.as_str());
    // Read this first, so that a change during the other queries is detected later.
    let created = match engine.as_deref() {
        Some("InnoDB") => show_create_table(conn, table_name).await?,
        Some(_) | None => String::new(),
    };

    // Read the columns, the unique keys, the triggers, and the foreign keys from and to the table.
    let (columns, collations) = read_columns(conn, table_name).await?;
    let keys = read_unique_keys(conn, mariadb, table_name).await?;
    let triggers = Definition::all_of(conn, table_name).await?;
    let mut analyzed_triggers = Vec::new();
    for trigger in &triggers {
        analyzed_triggers.extend(trigger.analyze(conn, &schema).await?);
    }
    let foreign_keys = of_table(conn, mariadb, table_name).await?;
    let cascades = cascades(&foreign_keys);

    // Describe the table, or find the reason why it cannot be captured.
    let name = format!("{schema}.{table}");
    let non_transactional = kind == "BASE TABLE" && engine.as_deref() != Some("InnoDB");
    let mut table = match (kind.as_str(), engine.as_deref()) {
        ("BASE TABLE", Some("InnoDB")) => describe(&schema, &table, &columns, &keys, mariadb)
            .map(|table| Table { builtins: builtins_of(conn, mariadb), ..table }),
        ("BASE TABLE", engine) => {
            Err(format!("its engine {} is not transactional (use ENGINE=InnoDB)", engine.unwrap_or("(none)")))
        }
        ("SYSTEM VERSIONED", _) => {
            Err("it is system-versioned: its history would keep rolled-back rows".into())
        }
        (other, _) => Err(format!("it is a {}, not a base table", other.to_lowercase())),
    };

    // Add the foreign keys. A cascade from a generated column rules the table out, because images do not contain that column.
    if let Ok(described) = &mut table {
        add_foreign_keys(described, &foreign_keys);
        described.derived.extend(derived::links(described, &foreign_keys, &columns));
        if let Some(why) = cascades.iter().find_map(|reference| reference.unseen(described)) {
            table = Err(why);
        }
    }

    // Analyse its generated columns, index expressions and CHECKs. `related_by_check` gets the columns that a CHECK relates to
    // another column. `zoned` gets the expressions whose results may depend on the session, mostly on its time zone.
    let mut related_by_check = Vec::new();
    let mut zoned = Vec::new();
    let table = table.and_then(|table| {
        let expressions = Expressions::read(&table, &created)?;
        related_by_check = expressions.related_by_check();
        zoned = expressions.zoned(mariadb);
        Ok(table)
    });
    let mut limits = BTreeMap::new();
    for ColumnRow { name, data_type, full_type, charset, is_nullable, .. } in &columns {
        let column_limits = ColumnLimits::of(data_type, full_type, charset.as_deref(), is_nullable == "YES");
        limits.insert(name.to_lowercase(), column_limits);
    }

    // `locked_as` gives a parent table's name as lock keys have it.
    let parents = foreign_keys.parents.iter().map(locked_as).collect();
    // An undo may have to turn the server's foreign key checks off, and must then make them itself. It can do that only if all
    // columns of those keys are in its images, so none may be generated. Only then does the entry get
    // `suppressible_foreign_keys`.
    let checkable =
        table.as_ref().is_ok_and(|table| derived::links(table, &foreign_keys, &columns).is_empty());
    let mut entry = Entry {
        non_transactional,
        name,
        related_by_check,
        table,
        triggers: triggers.iter().map(Definition::fingerprint).collect(),
        cascades,
        parents,
        suppressible_foreign_keys: checkable.then_some(foreign_keys),
        // The caller sets the schema version in `confirmed`. The first undo record of the table fills in `shape`.
        confirmed: Default::default(),
        shape: Default::default(),
        specific: DialectEntry::MySql(MySqlEntry {
            // The reason to refuse all writes: the definition has something that is not listed as safe, or a generated column
            // that MariaDB would store wrongly in an undo.
            unlisted: super::plain::unlisted_property(&created)
                .or_else(|| super::plain::recomputed_long_column(&created).filter(|_| mariadb)),
            may_hold_unstorable: limits.values().any(ColumnLimits::may_hold_unstorable),
            created,
            generated: generated_columns(&columns, &collations, mariadb),
            triggers: analyzed_triggers,
            zoned,
            limits,
            collations,
        }),
    };

    // A trigger that copies a time to another table may depend on the time zone too. Finding those needs the finished entry.
    let zoned_triggers = entry.zoned_triggers();
    entry.as_mysql_mut().zoned.extend(zoned_triggers);
    Ok(Some(entry))
}

/// A table's columns in their order, and the collation of each column that has one, by its name.
async fn read_columns(
    conn: &mut Conn,
    table_name: (&str, &str),
) -> Result<(Vec<ColumnRow>, BTreeMap<String, String>), mysql_async::Error> {
    let rows: Vec<(String, _, _, _, _, _, _, _, Option<String>)> = conn
        .query(with_values(
            "SELECT COLUMN_NAME, DATA_TYPE, CHARACTER_SET_NAME, EXTRA, IS_NULLABLE, COLUMN_DEFAULT, COLUMN_TYPE, \
             GENERATION_EXPRESSION, COLLATION_NAME FROM information_schema.COLUMNS \
             WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? ORDER BY ORDINAL_POSITION",
            table_name,
        ))
        .await?;
    let mut columns = Vec::new();
    let mut collations = BTreeMap::new();
    for (
        name,
        data_type,
        charset,
        extra,
        is_nullable,
        default,
        full_type,
        generation_expression,
        collation,
    ) in rows
    {
        if let Some(collation) = collation {
            collations.insert(name.clone(), collation);
        }
        columns.push(ColumnRow {
            name,
            data_type,
            full_type,
            charset,
            extra,
            is_nullable,
            default,
            generation_expression,
        });
    }
    Ok((columns, collations))
}

/// The parts of a table's unique keys, key by key. The primary key comes first.
async fn read_unique_keys(
    conn: &mut Conn,
    mariadb: bool,
    table_name: (&str, &str),
) -> Result<Vec<KeyRow>, mysql_async::Error> {
    let expression = if mariadb { "NULL" } else { "EXPRESSION" };
    let rows: Vec<(_, _, _, _)> = conn
        .query(with_values(
            format!(
                "SELECT INDEX_NAME, COLUMN_NAME, SUB_PART, {expression} FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = ? \
                 AND TABLE_NAME = ? AND NON_UNIQUE = 0 ORDER BY INDEX_NAME = 'PRIMARY' DESC, INDEX_NAME, SEQ_IN_INDEX"
            ),
            table_name,
        ))
        .await?;
    let key_row = |(index, column, prefix, expression)| KeyRow { index, column, prefix, expression };
    Ok(rows.into_iter().map(key_row).collect())
}

/// The foreign keys of other tables to which a DELETE or UPDATE of this table cascades.
fn cascades(keys: &ForeignKeys) -> Vec<Reference> {
    keys.children.iter().filter(|r| r.on_delete || r.on_update).cloned().collect()
}

/// Adds the keys that foreign keys need locks on: `referenced` for those that reference this table, and `parents` for its own.
/// [`derived::links`] handles those on generated columns.
fn add_foreign_keys(table: &mut Table, keys: &ForeignKeys) {
    let mut referenced_keys = Vec::new();
    for child in &keys.children {
        // This table is the parent, so the referenced columns are its own.
        let pairs = child.columns.iter().map(|(_, referenced)| (referenced, referenced));
        referenced_keys.extend(foreign_key_end(table, pairs));
    }
    referenced_keys.sort_by(|a, b| a.name.cmp(&b.name));
    referenced_keys.dedup();

    let mut parents = Vec::new();
    for parent in &keys.parents {
        let pairs = parent.columns.iter().map(|(own, referenced)| (referenced, own));
        if let Some(key) = foreign_key_end(table, pairs) {
            parents.push(Parent { table: locked_as(parent).into(), key });
        }
    }
    table.referenced = referenced_keys;
    table.parents = parents;
}

/// This table's end of a foreign key. Each pair has a referenced column's name and the column of this table that holds its value.
/// Both ends name the key by the referenced columns, so that they take the same lock. `None` if a column is not a stored one.
fn foreign_key_end<'n>(table: &Table, pairs: impl Iterator<Item = (&'n String, &'n String)>) -> Option<Key> {
    let mut parts = Vec::new();
    for (referenced, own) in pairs {
        let column =
            table.columns.iter().position(|column| column.name.to_lowercase() == own.to_lowercase())?;
        parts.push((referenced.clone(), column));
    }
    let ignore_case = true;
    Some(referenced_key(parts, ignore_case))
}

/// SHOW CREATE TABLE without the AUTO_INCREMENT counter. It gives columns, keys and options in one cheap
/// query that does not wait for an ALTER TABLE.
async fn show_create_table(
    conn: &mut Conn,
    (schema, table): (&str, &str),
) -> Result<String, mysql_async::Error> {
    let query = format!("SHOW CREATE TABLE {}.{}", identifier(schema), identifier(table));
    // MariaDB shows the default of a binary column as raw bytes.
    let (_, text): (String, Vec<u8>) = conn.query_first(query).await?.unwrap_or_default();
    Ok(without_auto_increment(String::from_utf8_lossy(&text).into_owned()))
}

/// Removes `AUTO_INCREMENT=n` from a definition, because it changes with each insert.
fn without_auto_increment(mut text: String) -> String {
    const NEXT: &str = " AUTO_INCREMENT=";
    // Columns are on their own lines, and the table comment follows the counter.
    let options = text.find("\n) ").unwrap_or(text.len());
    if let Some(at) = text[options..].find(NEXT).map(|at| options + at) {
        let digits = text[at + NEXT.len()..].bytes().take_while(u8::is_ascii_digit).count();
        text.replace_range(at..at + NEXT.len() + digits, "");
    }
    text
}

/// Builds a table's description from the catalog's rows, without its foreign keys. The error says why it cannot be captured.
fn describe(
    schema: &str,
    name: &str,
    rows: &[ColumnRow],
    keys: &[KeyRow],
    mariadb: bool,
) -> Result<Table, String> {
    let mut columns = Vec::new();
    let mut auto_increment = None;
    let mut nullable = Vec::new();
    let mut defaults = Vec::new();
    let mut storage = Vec::new();

    // Describe the stored columns. Images do not contain generated ones.
    for row in rows.iter().filter(|row| !row.is_generated()) {
        let ColumnRow { name: column, data_type, full_type, charset, extra, is_nullable, default, .. } = row;
        let kind = ColumnKind::of_mysql_type(data_type, charset.as_deref(), full_type).ok_or_else(|| {
            format!("its column {column} has type {full_type}, which cannot be captured exactly")
        })?;
        if extra.to_lowercase().contains("auto_increment") {
            auto_increment = Some(columns.len());
        }
        storage.push(storage_of(data_type, full_type));
        nullable.push(is_nullable == "YES");
        let mut default = default.as_deref().and_then(|text| default_of(&kind, text, extra, mariadb));
        if default.is_none() && is_nullable == "NO" && extra.is_empty() {
            default = implicit_default(&kind, full_type);
        }
        defaults.push(default);
        columns.push(Column { name: column.clone(), kind });
    }

    // Group the parts of the unique keys. A key on a generated column or an expression becomes a derived index.
    let mut uniques: Vec<Key> = Vec::new();
    let mut derived_indexes = Vec::new();
    for KeyRow { index, column, prefix, .. } in keys {
        // A generated column or an expression has no stored value to search by.
        let Some(at) = column.as_ref().and_then(|c| columns.iter().position(|k| k.name == *c)) else {
            derived_indexes.push(index);
            continue;
        };
        let part = KeyPart { column: at, prefix: *prefix };
        match uniques.iter_mut().find(|k| k.name == *index) {
            Some(key) => key.parts.push(part),
            None => uniques.push(Key { name: index.clone(), parts: vec![part] }),
        }
    }
    uniques.retain(|k| !derived_indexes.contains(&&k.name));
    derived_indexes.dedup();
    let derived = derived_indexes.into_iter().map(|index| derived::index(index, keys, rows)).collect();

    // Choose the key that identifies a row: the first whose columns are NOT NULL and comparable. The primary key is listed first.
    let identifies_rows = |key: &Key| {
        key.parts.iter().all(|part| {
            let is_comparable = !matches!(columns[part.column].kind, ColumnKind::Json | ColumnKind::Geometry);
            !nullable[part.column] && is_comparable
        })
    };
    // A key with a TIMESTAMP is the last choice. When the clocks go back, two instants have the same local time, so a session
    // cannot name each of them.
    let has_timestamp =
        |key: &Key| key.parts.iter().any(|part| columns[part.column].kind == ColumnKind::Timestamp);
    let preferred = uniques.iter().position(|key| identifies_rows(key) && !has_timestamp(key));
    let chosen = preferred.or_else(|| uniques.iter().position(identifies_rows));

    // Without such a key, a row is identified by all of its values.
    let key = chosen.map_or_else(Key::whole_row, |at| uniques.remove(at));

    // `insert_order` has the columns that an INSERT without a column list fills.
    let insert_order = rows.iter().filter(|row| !row.is_invisible()).map(|row| row.name.clone()).collect();
    Ok(Table {
        schema: schema.to_owned(),
        name: name.to_owned(),
        columns,
        key,
        uniques,
        derived,
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment,
        insert_order,
        defaults,
        storage,
        // This is for PostgreSQL's inheritance. The caller fills in `builtins`.
        only: false,
        builtins: Default::default(),
    })
}

/// Which of the functions that only some releases have are built into this server. Elsewhere their names mean stored functions.
fn builtins_of(conn: &Conn, mariadb: bool) -> Builtins {
    match conn.server_version() {
        _ if mariadb => Builtins::MariaDb,
        version if version >= (9, 6, 0) => Builtins::MySql96,
        version if version >= (8, 0, 0) => Builtins::MySql8,
        _ => Builtins::Common,
    }
}

/// The generated columns, each with its expression as SQL that is valid in any `sql_mode`. A string has its column's collation.
fn generated_columns(
    rows: &[ColumnRow],
    collations: &BTreeMap<String, String>,
    mariadb: bool,
) -> Vec<(String, String)> {
    let column = |row: &ColumnRow| {
        let text = row.generation_expression.as_deref()?;
        let mut expression = if mariadb { without_escapes(text)? } else { derived::expression_of(text)? };
        if let Some((charset, collation)) = row.charset.as_ref().zip(collations.get(&row.name)) {
            expression = format!("(CONVERT({expression} USING {charset}) COLLATE {collation})");
        }
        Some((row.name.clone(), expression))
    };
    rows.iter().filter(|row| row.is_generated()).filter_map(column).collect()
}

/// How the server adjusts a value when it stores it in a column of this type, such as by padding or rounding.
fn storage_of(data_type: &str, full_type: &str) -> Storage {
    let full_type = full_type.to_lowercase();
    // The type's arguments: a width, precision and scale, or fractional seconds.
    let arguments = full_type
        .split_once('(')
        .and_then(|(_, rest)| rest.split_once(')'))
        .map_or("", |(arguments, _)| arguments);
    let numbers: Vec<u32> = arguments.split(',').map_while(|number| number.trim().parse().ok()).collect();
    let argument = |at: usize| numbers.get(at).and_then(|number| u8::try_from(*number).ok());
    match data_type.to_ascii_lowercase().as_str() {
        "year" => Storage::Year,
        _ if full_type.contains("zerofill") => Storage::Padded,
        "binary" => numbers.first().copied().map_or(Storage::Plain, Storage::Filled),
        "decimal" => Storage::Scaled(argument(0).unwrap_or(10), argument(1).unwrap_or_default()),
        "date" => Storage::Moment(Moment::Day, 0),
        "time" => Storage::Moment(Moment::Time, argument(0).unwrap_or_default()),
        "datetime" | "timestamp" => Storage::Moment(Moment::Both, argument(0).unwrap_or_default()),
        _ => Storage::Plain,
    }
}

/// A column's default as SQL.
fn default_of(kind: &ColumnKind, text: &str, extra: &str, mariadb: bool) -> Option<ColumnDefault> {
    if let Some(literal) = default_literal(kind, text, extra, mariadb) {
        return Some(ColumnDefault::Literal(literal));
    }
    let expression = match kind {
        _ if mariadb => without_escapes(text).filter(|text| text != "NULL")?,
        _ if extra.to_uppercase().contains("DEFAULT_GENERATED") => derived::expression_of(text)?,
        // MySQL reports these as `b'01'` and `0x0A`.
        ColumnKind::Ordinal | ColumnKind::Binary if text.starts_with("b'") || text.starts_with("0x") => {
            text.to_owned()
        }
        _ => format!("_utf8mb4 {}", hex(text.as_bytes())),
    };
    Some(ColumnDefault::Expression(expression))
}

/// What IGNORE, or a mode that is not strict, stores in a NOT NULL column without a default. `Ordinal` is BIT. For an ENUM, `1`
/// is its first label.
fn implicit_default(kind: &ColumnKind, full_type: &str) -> Option<ColumnDefault> {
    let value = match kind {
        ColumnKind::Number | ColumnKind::Ordinal => "0",
        ColumnKind::Char(_) | ColumnKind::Text(_) | ColumnKind::Binary => "''",
        ColumnKind::Labels(_) if full_type.starts_with("enum") => "1",
        _ => return None,
    };
    Some(ColumnDefault::Expression(value.into()))
}

/// The literal of a default. MariaDB reports SQL. MySQL reports a string without quotes, and marks
/// expressions in `extra`. None if it is ambiguous.
fn default_literal(kind: &ColumnKind, text: &str, extra: &str, mariadb: bool) -> Option<String> {
    if extra.to_uppercase().contains("DEFAULT_GENERATED") {
        return None;
    }
    let bare = text.strip_prefix('\'').and_then(|t| t.strip_suffix('\'')).unwrap_or(text);
    match kind {
        ColumnKind::Number | ColumnKind::Float => kind.literal(bare.as_bytes()),
        ColumnKind::Char(_) | ColumnKind::Text(_) | ColumnKind::Temporal => {
            // Accept only text that needs no escapes, and that is quoted exactly if the server is MariaDB. Without quotes,
            // MariaDB means an expression. With quotes, MySQL means a value that contains them.
            let needs_no_escape = |b: u8| b.is_ascii_alphanumeric() || b" _-.:/+".contains(&b);
            let is_quoted = text.len() > bare.len();
            (is_quoted == mariadb && bare.bytes().all(needs_no_escape)).then(|| format!("'{bare}'"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{Moment, Storage, storage_of, without_auto_increment};

    #[test]
    fn auto_increment_value_is_ignored() {
        let table = |next: &str| {
            let column = "  `id` int NOT NULL AUTO_INCREMENT COMMENT ' AUTO_INCREMENT=1'";
            format!("CREATE TABLE `t` (\n{column}\n) ENGINE=InnoDB{next} COMMENT=' AUTO_INCREMENT=2'")
        };
        assert_eq!(without_auto_increment(table(" AUTO_INCREMENT=12345")), table(""));
        // Nothing else is removed.
        assert_ne!(
            without_auto_increment(table(" AUTO_INCREMENT=7")),
            without_auto_increment(table(" ROW_FORMAT=COMPRESSED"))
        );
    }

    #[test]
    fn storage_follows_from_the_type() {
        let both = |digits| Storage::Moment(Moment::Both, digits);
        for (data_type, full_type, storage) in [
            ("int", "int(11)", Storage::Plain),
            ("int", "int(5) unsigned zerofill", Storage::Padded),
            ("decimal", "decimal(8,2)", Storage::Scaled(8, 2)),
            ("decimal", "decimal(10,0) unsigned", Storage::Scaled(10, 0)),
            ("binary", "binary(16)", Storage::Filled(16)),
            ("varbinary", "varbinary(16)", Storage::Plain),
            ("datetime", "datetime", both(0)),
            ("timestamp", "timestamp(3)", both(3)),
            ("time", "time(6)", Storage::Moment(Moment::Time, 6)),
            ("date", "date", Storage::Moment(Moment::Day, 0)),
            ("year", "year(4)", Storage::Year),
            ("enum", "enum('a(1)','b')", Storage::Plain),
        ] {
            assert_eq!(storage_of(data_type, full_type), storage, "{full_type}");
        }
    }
}
