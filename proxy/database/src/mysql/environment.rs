//! Finds the time zone in which an undo evaluates a table's own expressions as the write did, and has the server confirm it.
//!
//! That is the writer's zone, with one exception. When clocks go back, an hour occurs twice, and a session in that zone can name
//! only one of its two instants. To restore the other, the undo needs a fixed offset. That offset must be the one that the
//! writer's zone has at every time which the expressions read. In Berlin, for example, 02:30 on the last Sunday of October occurs
//! at `+02:00`, and again at `+01:00`.
//!
//! The *environment* is stored in the undo record. It has that zone, and digests of the expressions' results for the old rows,
//! with which the undo compares its own. The *writer* is the client's session.
//!
//! An `Entry` is the catalog's description of a table. Its *zoned* expressions are the generated columns, indexes, CHECKs and
//! triggers that may depend on the session, such as `DATE(paid)` of a TIMESTAMP. An expression's `Role` says what the server does
//! with its result: it stores it, indexes it, checks it, or a trigger copies it to another table. `Converts` says which times it
//! converts: those of its TIMESTAMP columns, or any time at all.
//!
//! Two further checks can refuse the write. Each indexed value must be the same in the undo's session as in the writer's, which may have
//! another `sql_mode`. And on MariaDB, it must be the same in the zone of the server's purge threads.

use super::index_values::{can_be_computed, cast_type, digest};
use super::{MySql, time_zone, tx::Tx};
use crate::{
    BackendError, Entry,
    catalog::expressions::{Converts, Role, TIME_ZONE, ZonedExpression},
};
use atone_protocol::dyn_future;
use atone_sql::{
    mysql::sql::{hex, identifier},
    table::{ColumnKind, Row},
};
use atone_undo_log::images::mysql::MySqlColumn;
use atone_undo_log::{images::mysql::rows_condition, record::Environment};
use mysql_async::{Conn, Error, prelude::Queryable};
use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

const ROWS_PER_QUERY: usize = 500;

const NO_OFFSET: &str = "it has expressions that depend on the time zone, a TIMESTAMP is in the hour that occurs twice, and no fixed \
    offset fits all the times that are written. Write those rows in separate local transactions, or set mode = \"auto\"";

const PURGED_IN_OTHER_ZONE: &str = "it has an index on a virtual column that depends on the time zone, and the session's zone is not \
    that of the server's operating system. MariaDB can corrupt such an index when a row comes back after its deletion. Make the column \
    STORED, write the table in the system's zone, or set mode = \"auto\"";
const OTHER_INDEX_VALUE: &str = "an index on an expression or a virtual column has another value under the session's settings, such as its \
    sql_mode, than it would have in the undo. Make the expression independent of those settings, or set mode = \"auto\"";

/// Half a year in seconds, which leads from winter to summer.
const HALF_A_YEAR: i64 = 182 * 86_400;

/// The rows that a branch has written in one table.
pub struct WrittenTable<'a> {
    pub entry: &'a Entry,
    /// The before images.
    pub old: Vec<&'a Row>,
    /// The after images, and those of inserted rows.
    pub new: Vec<&'a Row>,
    /// The queries that compute the indexed expressions for those images ([`super::index_value_queries`]), each with its result
    /// in the writer's session. That result is `None` if the query has failed, and the write is then refused.
    pub index_values: Vec<(String, Option<String>)>,
}

impl WrittenTable<'_> {
    /// The values of some TIMESTAMP columns in all images, in whole seconds. The zero value is no instant.
    fn instants(&self, is_wanted: impl Fn(&String) -> bool) -> Vec<i64> {
        let Ok(table) = &self.entry.table else { return Vec::new() };
        let mut instants = Vec::new();
        for (at, column) in table.columns.iter().enumerate() {
            if column.kind != ColumnKind::Timestamp || !is_wanted(&column.name) {
                continue;
            }
            let values = self.old.iter().chain(&self.new).filter_map(|row| row.0[at].as_deref());
            instants.extend(values.filter_map(whole_seconds).filter(|seconds| *seconds > 0));
        }
        instants
    }
}

/// The whole seconds in the image of a TIMESTAMP, such as `1700000000.25`.
fn whole_seconds(image: &[u8]) -> Option<i64> {
    std::str::from_utf8(image).ok()?.split('.').next()?.parse().ok()
}

/// What a table's zoned expressions give for one stored row.
struct Evaluated {
    /// A digest of the expressions and their input values, which is a key of [`Environment::computed`].
    inputs: u64,
    /// A digest of their results, which is its value.
    results: u64,
    /// The index of the first expression that does not fit the row in this session.
    failed: Option<usize>,
}

impl MySql {
    /// The environment for the undo of these writes. The inner error is a refusal, as a table's name and the reason why there is no
    /// environment. The outer error means that the server could not be asked.
    ///
    /// The caller has written the rows and has not committed, so their committed versions are the rows that the undo must restore.
    #[dyn_future]
    pub async fn environment_for(
        &self,
        tables: &[WrittenTable<'_>],
        writer_zone: &str,
    ) -> Result<Result<Environment, (String, String)>, BackendError> {
        let (mut conn, _) = self.connection().await?;

        // Finding the environment changes the session's settings, so the pool must reset this connection afterwards.
        conn.reset_connection(true);
        let found = find_environment(&mut conn, tables, writer_zone, self.mariadb).await;
        found.or_else(|error| {
            let error = self.wrap(error);
            let names = Vec::from_iter(tables.iter().map(|table| &*table.entry.name)).join(", ");
            let refusal = error.refusal().ok_or(error)?;
            Ok(Err((names, format!("its expressions cannot be evaluated for the old rows: {refusal}"))))
        })
    }
}

/// Does the work of `MySql::environment_for` on a connection whose settings it may change.
async fn find_environment(
    conn: &mut Conn,
    tables: &[WrittenTable<'_>],
    writer_zone: &str,
    mariadb: bool,
) -> Result<Result<Environment, (String, String)>, Error> {
    // DDL may be waiting for the caller's transaction, and these queries would queue behind it. So they wait for at most a
    // second.
    conn.query_drop(time_zone::setting(Some(writer_zone)) + ", lock_wait_timeout = 1").await?;
    if mariadb && writer_zone != "SYSTEM" {
        for table in tables {
            if !is_indexed_as_by_purge(conn, table).await? {
                return Ok(Err((table.entry.name.clone(), PURGED_IN_OTHER_ZONE.to_owned())));
            }
        }
    }

    // Act as the undo's session would. The indexes must get the writer's values, and the old rows must fit their expressions.
    let zone = switch_to_zone_of_undo(conn, tables, writer_zone).await?;
    let mut environment = Environment::default();
    for WrittenTable { entry, old, index_values, .. } in
        tables.iter().filter(|table| table.entry.depends_on_session())
    {
        let Some(zone) = &zone else { return Ok(Err((entry.name.clone(), NO_OFFSET.to_owned()))) };
        environment.settings.insert(TIME_ZONE.to_owned(), zone.clone());
        for (query, of_writer) in index_values {
            if of_writer.is_none()
                || conn.query_first::<Option<String>, _>(query).await?.flatten() != *of_writer
            {
                return Ok(Err((entry.name.clone(), OTHER_INDEX_VALUE.to_owned())));
            }
        }
        for Evaluated { inputs, results, failed } in evaluate(conn, entry, old).await? {
            if let Some(expression) = failed.and_then(|at| entry.as_mysql().zoned.get(at)) {
                return Ok(Err((entry.name.clone(), why_old_row_does_not_fit(expression, writer_zone))));
            }
            environment.computed.insert(inputs, results);
        }
    }
    Ok(Ok(environment))
}

/// The reason for refusing a write whose old row does not fit this expression in the undo.
fn why_old_row_does_not_fit(
    ZonedExpression { name, role, .. }: &ZonedExpression,
    writer_zone: &str,
) -> String {
    if matches!(role, Role::Virtual { .. }) {
        return format!(
            "its virtual column {name} is declared NOT NULL, but is NULL for an old row, so the server would not take that row back. \
             Repair the row outside a global transaction, or set mode = \"auto\""
        );
    }
    format!(
        "its {name} would have another result for an old row in the undo, which has the time zone {writer_zone} and none of \
         the session's other settings. Write the table in one time zone, with expressions that sql_mode does not change, or set mode = \"auto\""
    )
}

/// Whether the session's zone gives a table's indexed virtual columns the values that MariaDB's purge threads compute for them.
///
/// Those threads work in the zone of the operating system. When they find another value for a row that has been put back, they take
/// its index entry for obsolete, and flag the index as corrupt. MySQL's threads read the values from InnoDB's undo log instead.
async fn is_indexed_as_by_purge(conn: &mut Conn, table: &WrittenTable<'_>) -> Result<bool, Error> {
    let mut instants = BTreeSet::new();
    for expression in
        table.entry.as_mysql().zoned.iter().filter(|expression| expression.role == Role::Indexed)
    {
        instants.extend(table.instants(|name| expression.inputs.contains(name)));

        // The images do not show which times it converts. So the zones are compared now and in half a year, in summer and in winter.
        if expression.converts == Converts::AnyTime {
            instants.extend([now(), now() + HALF_A_YEAR]);
        }
    }
    let is_same = |instant| {
        format!(
            "FROM_UNIXTIME({instant}) <=> CONVERT_TZ('1970-01-01' + INTERVAL {instant} SECOND, '+00:00', 'SYSTEM')"
        )
    };
    Ok(!results_for(conn, instants, is_same).await?.contains(&0))
}

/// The present instant, in whole seconds.
fn now() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed()
}

/// Takes a session from the writer's zone to that of the undo, and returns that zone. `None` if none fits.
async fn switch_to_zone_of_undo(
    conn: &mut Conn,
    tables: &[WrittenTable<'_>],
    writer_zone: &str,
) -> Result<Option<String>, Error> {
    // The writer's zone will do if it is a fixed offset, or if every TIMESTAMP in the images survives a conversion to local time
    // and back. A result of 0 shows one that does not, which is in the repeated hour.
    let restored = BTreeSet::from_iter(tables.iter().flat_map(|table| table.instants(|_| true)));
    let can_be_named = |instant| format!("UNIX_TIMESTAMP(FROM_UNIXTIME({instant})) <=> {instant}");
    let is_fixed_offset = writer_zone.starts_with(['+', '-']);
    if is_fixed_offset || !results_for(conn, restored, can_be_named).await?.contains(&0) {
        return Ok(Some(writer_zone.to_owned()));
    }

    // Otherwise find a fixed offset. Collect the times that must keep their local value. A trigger that the undo fires may read
    // the clock and every column, unless its body recognizes the undo and then does nothing (`skips_undo`). If an expression may
    // convert any time at all, no offset is known to fit.
    let mut converted = BTreeSet::new();
    for table in tables {
        let zoned = &table.entry.as_mysql().zoned;
        if zoned.iter().any(|expression| expression.converts == Converts::AnyTime) {
            return Ok(None);
        }
        let has_trigger = table.entry.as_mysql().triggers.iter().any(|trigger| !trigger.skips_undo());
        if has_trigger {
            converted.insert(now());
        }
        let is_converted =
            |name: &String| has_trigger || zoned.iter().any(|expression| expression.inputs.contains(name));
        converted.extend(table.instants(is_converted));
    }

    // All of those times must have the same offset in the writer's zone, in whole minutes.
    let offset_at =
        |instant| format!("TIMESTAMPDIFF(SECOND, '1970-01-01', FROM_UNIXTIME({instant})) - {instant}");
    let minutes = match Vec::from_iter(results_for(conn, converted, offset_at).await?)[..] {
        [] => 0,
        [seconds] if seconds % 60 == 0 => seconds / 60,
        _ => return Ok(None),
    };
    let sign = if minutes < 0 { '-' } else { '+' };
    let offset = format!("{sign}{:02}:{:02}", minutes.abs() / 60, minutes.abs() % 60);
    match conn.query_drop(time_zone::setting(Some(&offset))).await {
        Err(Error::Server(error)) if error.code == time_zone::UNKNOWN_TIME_ZONE => Ok(None),
        result => result.map(|()| Some(offset)),
    }
}

/// The distinct results of an integer expression for these instants.
async fn results_for(
    conn: &mut Conn,
    instants: BTreeSet<i64>,
    expression: impl Fn(i64) -> String,
) -> Result<BTreeSet<i64>, Error> {
    let mut results = BTreeSet::new();
    for expressions in Vec::from_iter(instants.into_iter().map(expression)).chunks(ROWS_PER_QUERY) {
        let row: Option<mysql_async::Row> =
            conn.query_first(format!("SELECT {}", expressions.join(", "))).await?;
        for value in row.into_iter().flat_map(mysql_async::Row::unwrap) {
            results
                .insert(mysql_async::from_value_opt(value).map_err(|error| Error::Other(Box::new(error)))?);
        }
    }
    Ok(results)
}

/// Evaluates the zoned expressions for each stored row with the key of one of `rows`.
async fn evaluate(conn: &mut Conn, entry: &Entry, rows: &[&Row]) -> Result<Vec<Evaluated>, Error> {
    let damaged = || Error::Other(format!("an image of {} does not match its table", entry.name).into());
    let table = entry.table.as_ref().map_err(|_| damaged())?;
    let mut inputs = Vec::new();
    let mut results = Vec::new();
    let mut failures = String::new();
    for (at, ZonedExpression { name, role, sql, inputs: columns, .. }) in
        entry.as_mysql().zoned.iter().enumerate()
    {
        // A stored column must equal its expression, and a CHECK must not be false. The result of a stored column is the column
        // itself, whose quoted name is `name`. The server keeps no result of a virtual column, which may even read the clock.
        let (result, fails) = match role {
            Role::Stored(column_type) => {
                (Some(name), format!("NOT ({})", is_stored_result(name, column_type, sql)))
            }
            Role::Indexed | Role::Copied => (Some(sql), "FALSE".to_owned()),
            Role::Check => (Some(sql), format!("{sql} IS FALSE")),
            Role::Virtual { is_nullable, .. } => {
                // MariaDB hides an error when it reads the column, and only the column converts the result to its type.
                let is_computed = format!("{} AND {}", can_be_computed(sql), can_be_computed(name));
                (None, format!("NOT ({is_computed}) OR (NOT {is_nullable} AND {sql} IS NULL)"))
            }
        };
        failures += &format!(" WHEN {fails} THEN {at}");
        let Some(result) = result else { continue };
        results.push(result.clone());

        // The definition is an input too, so that results from before an ALTER TABLE are not compared.
        inputs.push(hex(format!("{} {sql}", entry.name).as_bytes()));
        let read = table.columns.iter().filter(|column| columns.contains(&column.name));
        inputs.extend(read.map(|column| column.kind.expression(&column.name)));
    }

    // In an index that covers a generated column, the server would find the stored result in place of the expression.
    let index = if table.is_keyless() {
        String::new()
    } else {
        format!("FORCE INDEX ({})", identifier(&table.key.name))
    };
    let name = format!("{}.{}", identifier(&table.schema), identifier(&table.name));
    let select =
        format!("SELECT {}, {}, CASE{failures} END FROM {name} {index}", digest(&inputs), digest(&results));
    let mut found = Vec::new();
    for rows in rows.chunks(ROWS_PER_QUERY) {
        let keys = rows_condition(table, "", rows.iter().copied()).ok_or_else(damaged)?;
        let result: Vec<(_, _, _)> = conn.query(format!("{select} WHERE {keys}")).await?;
        found.extend(result.into_iter().map(|(inputs, results, failed)| Evaluated {
            inputs,
            results,
            failed,
        }));
    }
    Ok(found)
}

/// The condition that a generated column has the value which the server would store now.
fn is_stored_result(column: &str, column_type: &str, expression: &str) -> String {
    let cast_type = cast_type(column_type);
    format!("CAST({column} AS {cast_type}) <=> CAST({expression} AS {cast_type})")
}

impl Tx {
    /// Whether the expressions give for these restored rows what they gave before the branch. `recorded` is the undo record's
    /// `Environment::computed`.
    pub(crate) async fn has_computed_values(
        &mut self,
        entry: &Entry,
        rows: &[&Row],
        recorded: &BTreeMap<u64, u64>,
    ) -> Result<bool, BackendError> {
        let found = evaluate(&mut self.conn, entry, rows).await.map_err(|e| self.wrap(e))?;
        // `recorded` lacks a row's inputs if the undo has not restored one of them, and that row passes. For example, the undo
        // increases a declared `version_column`.
        Ok(found.iter().all(|row| recorded.get(&row.inputs).is_none_or(|before| *before == row.results)))
    }
}
