//! Captures an UPDATE or DELETE by comparison: one with a join, a view, a cascade or IGNORE, or on a table without a key.
//!
//! The rows that it may change are *watched* (`super::watch`): they are read before the statement and again after it. They are
//! locked, so every difference is the statement's. The server's count of written rows then shows that there are no others. A
//! *target* is a table that the statement writes directly.
//!
//! A `Difference` sorts a table's watched rows into `gone`, `changed`, `kept` (unchanged) and `new`.
//!
//! The statement is *restricted* if it is rewritten to name the keys of the matched rows. That is needed where the count proves
//! nothing: if its condition may choose other rows the second time (it is not `stable`), or if a cascade reaches a matched row,
//! which the server may then not count.
//!
//! The plan's `Prediction` says how well the image query predicts the write's rows. With `Locked`, the write finds the same rows
//! and perhaps new ones. With `Stale`, the query may have read an old snapshot.

use super::{
    cascades::{Written, find_moved_children, watch_with_children},
    compare::{add_late_rows, read_after, read_before, record_differences, unverified},
    computed_keys::save_diagnostics,
    images,
    job::{Compared, Job},
    steps::{before_images, first_queries_with_image, refuse_converted, rows_matched, send_write},
    watch::{Difference, KeptRows, Watch},
    write_error::{WriteError, altered, refused, rows_of, table_of},
};
use crate::{
    link::{Link, QueryResult, ServerConnection, TextRow},
    plan::{Prediction, Target},
    transaction::Branch,
};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_sql::{
    mysql::analyze::Verb,
    table::{Canonical, Captured, Datum, References, Row},
};
use atone_undo_log::images::mysql as mysql_images;
use std::collections::{BTreeSet, HashSet};

/// A possible cause that the error names if the statement's rows are not all found.
const HINT: &str = "its condition matches other rows each time (select their keys first)";

/// What is known about a statement's own rows before it runs.
struct Matched {
    /// The rows of each target.
    rows: Vec<Vec<Captured>>,
    /// The new keys that an UPDATE gives them, as literals.
    new_keys: Vec<Vec<String>>,
    /// The statement runs restricted to these rows.
    restricted: bool,
}

/// Runs the write, and adds its rows to `branch`. `job` is the statement with its plan. The result is a pair: the server's reply,
/// and an error if the write has run but its rows could not all be found.
pub(crate) async fn capture_matching(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
    targets: &[Target],
) -> Result<Compared, WriteError> {
    // The write may change rows that the branch has inserted and not read yet. So read those first, in all tables (`None`).
    images::read_inserts(&mut link.server, branch, None).await?;

    // Lock and read the matching rows, and the children that a cascade would reach.
    let mut matched = lock_matching(link, job, targets).await?;
    let written = targets.iter().zip(&matched.rows).map(|(target, rows)| Written {
        entry: target.entry.clone(),
        rows: rows.clone(),
        effect: target.effect.clone(),
    });
    let mut watch = Watch::default();
    watch_with_children(link, branch, &mut watch, written.collect()).await?;
    read_before(link, &mut watch).await?;

    // Decide whether the statement must be restricted to the matched rows.
    let rewritten = restricted_statement(job, targets, &matched.rows, &mut watch);
    matched.restricted = rewritten.is_some();

    // A statement must not be restricted to rows that may come from an old snapshot.
    if matched.restricted && job.plan.prediction == Prediction::Stale {
        let why = "the statement chooses its rows through a view, and cascades to some of them (select their keys first)";
        return Err(refused(&job.plan.entry.name, why));
    }

    // Run it, and compare. Its warnings are saved first, since the proxy's queries would overwrite them.
    let generates_keys = false;
    let mut ran = send_write(link, job, rewritten, generates_keys).await?;
    ran.diagnostics = Some(save_diagnostics(&mut link.server, &ran).await?);
    let compared = compare_matching(link, branch, job, targets, watch, matched, &ran.ok).await;
    Ok((ran, compared))
}

/// Locks and reads the rows that the statement's condition matches.
async fn lock_matching(link: &mut Link, job: Job<'_>, targets: &[Target]) -> Result<Matched, WriteError> {
    let plan = job.plan;
    let entries: Vec<_> = targets.iter().map(|target| &*target.entry).collect();
    let image_query = plan.image.clone().ok_or_else(altered)?;
    let queries = match plan.keep_variables.clone() {
        Some([save_variables, restore_variables]) => vec![save_variables, image_query, restore_variables],
        None => vec![image_query],
    };

    // Only the image query returns rows. The SETs around it return OK.
    let mut found = Vec::new();
    for result in first_queries_with_image(link, &entries, job, queries).await? {
        if !matches!(result, QueryResult::Ok(..)) {
            found = rows_of(result)?;
        }
    }
    if plan.write.join.is_some() {
        return Ok(Matched {
            rows: rows_of_join(&mut link.server, targets, found).await?,
            new_keys: Vec::new(),
            restricted: false,
        });
    }
    let table = table_of(&plan.entry)?;
    let (rows, computed) = before_images(plan, table, found)?;
    // Compute the new keys. `computed` has what the image query has evaluated for the expressions that the UPDATE assigns to key
    // columns. A key that is NULL or of another type is left out. Either the server rejects it, or the comparison with the
    // server's count shows a missing row.
    let wanted =
        |(row, computed): (&Captured, _)| plan.key_change.as_ref()?.wanted(table, &row.row, computed);
    let new_keys = rows.iter().zip(&computed).filter_map(wanted).collect();
    Ok(Matched { rows: vec![rows], new_keys, restricted: false })
}

/// The images of each target's rows. Each row of `found` is one row of the join, and has the identifying columns of the targets
/// one after the other. Those are a table's key, or all its columns if it has none.
async fn rows_of_join(
    server: &mut ServerConnection,
    targets: &[Target],
    found: Vec<TextRow>,
) -> Result<Vec<Vec<Captured>>, WriteError> {
    let mut all = Vec::new();
    let mut from = 0;
    for target in targets {
        let table = table_of(&target.entry)?;
        let columns = from..from + mysql_images::identifying(table).len();
        from = columns.end;
        let values: BTreeSet<&[Option<Datum>]> =
            found.iter().filter_map(|row| row.get(columns.clone())).collect();
        all.push(if table.is_keyless() {
            // These images only identify the rows. Their unique and foreign-key values stay empty, because the watch reads the
            // rows again before the statement.
            let identified = |values: &[Option<Datum>]| {
                let row = Row(values.to_vec());
                let key = Canonical::of_whole_row(&row, Default::default());
                Captured { row, key, uniques: Vec::new(), references: References::default() }
            };
            values.into_iter().map(identified).collect()
        } else {
            // An outer join gives NULLs where it found no row.
            let keys: Vec<Vec<Datum>> =
                values.into_iter().filter_map(|key| key.iter().cloned().collect()).collect();
            let queries = mysql_images::image_of_rows(table, &keys).ok_or_else(altered)?;
            images::read(server, table, &queries).await?
        });
    }
    Ok(all)
}

/// Reads the watched rows again, and adds their differences to `branch`. Fails unless those explain the server's count.
async fn compare_matching(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
    targets: &[Target],
    mut watch: Watch,
    matched: Matched,
    ok: &OkPacket,
) -> Result<(), WriteError> {
    let not_found = || unverified(&job.plan.entry.name, HINT);

    // Find the rows after the statement: at their old keys, at the new keys that an UPDATE has assigned, and at the keys to which
    // a cascade has moved children. The first table of `watch` is the first target. `add_late_rows` adds the rows at the new keys
    // to it as after images.
    read_after(link, &mut watch).await?;
    let moved =
        images::read_keys(&mut link.server, table_of(&watch.tables[0].entry)?, &matched.new_keys).await;
    add_late_rows(link, branch, &mut watch.tables[0], moved?).await?;
    find_moved_children(link, branch, &mut watch).await?;

    let inserts = false;
    let differences: Option<Vec<Difference>> =
        watch.tables.into_iter().map(|table| table.difference(inserts)).collect();
    let differences = differences.ok_or_else(not_found)?;

    if !explains_count(&link.server, job, targets, &matched, &differences, ok) {
        // The cause may be a value that the server has converted. No retry would cure that, so it gets an error of its own.
        if !job.plan.has_proven_values {
            let has_missed_captured_row = false;
            refuse_converted(link, job, has_missed_captured_row).await?;
        }
        return Err(not_found());
    }

    record_differences(&link.resource, branch, differences, KeptRows::Irrelevant)
}

/// Whether the matched rows that differ account for all rows that the server has counted in `ok`.
fn explains_count(
    server: &ServerConnection,
    job: Job<'_>,
    targets: &[Target],
    matched: &Matched,
    differences: &[Difference],
    ok: &OkPacket,
) -> bool {
    let write = &job.plan.write;

    // Count the matched rows that differ. The server does not count the rows that only a cascade has changed. For a DELETE, that
    // is every row which is changed but not gone.
    let mut matched_keys = HashSet::new();
    for (target, rows) in targets.iter().zip(&matched.rows) {
        matched_keys.extend(rows.iter().map(|row| (&target.entry.name, &row.key.bytes)));
    }
    let count = |found: &Difference| {
        let written = found.gone.iter().chain(found.changed.iter().filter(|_| write.verb == Verb::Update));
        written.filter(|row| matched_keys.contains(&(&found.entry.name, &row.key.bytes))).count() as u64
    };
    let differing: u64 = differences.iter().map(count).sum();

    // The server does not count a matched row that a cascade has deleted first. A lower count could hide a further deleted row,
    // so it is accepted only from a statement that was restricted to the matched ones.
    if write.verb == Verb::Delete {
        return ok.affected == differing || (matched.restricted && ok.affected < differing);
    }

    // An UPDATE's info is `Rows matched: 3  Changed: 2  Warnings: 0`.
    let changed = ok.info_number(1).unwrap_or(ok.affected);
    if changed <= differing {
        return changed == differing;
    }

    // The server has changed more rows than differ. They may have taken each other's values: `SET id = id + 1 ORDER BY id DESC`
    // on the ids 1 and 2 changes two rows, but the key 2 may have an equal row before and after. That is accepted only if the
    // UPDATE has matched exactly the captured rows.
    let finds_same_rows =
        write.stable && job.plan.prediction == Prediction::Locked && job.plan.has_proven_values;
    let captured = if write.join.is_some() { matched_keys.len() } else { matched.rows[0].len() };
    (finds_same_rows || matched.restricted) && rows_matched(server, write.verb, ok) == captured as u64
}

/// The statement restricted to the matched rows, where its count could not prove that it wrote no others. `None` if it runs
/// unchanged.
///
/// A write to a table without a key cannot be restricted. It runs unchanged, and passes only if the captured rows explain the
/// server's count.
fn restricted_statement(
    job: Job<'_>,
    targets: &[Target],
    rows: &[Vec<Captured>],
    watch: &mut Watch,
) -> Option<String> {
    let write = &job.plan.write;
    let params = &job.plan.params;
    let mut tables = Vec::new();
    let mut cascade_reaches_matched_row = false;
    for (target, rows) in targets.iter().zip(rows) {
        let at = watch.table(&target.entry);
        cascade_reaches_matched_row |=
            rows.iter().any(|row| watch.tables[at].cascaded.contains(&row.key.bytes));
        let table = target.entry.table.as_ref().ok()?;
        if table.is_keyless() {
            return None;
        }
        tables.push((target, table, rows));
    }

    // A write to one table is restricted if a cascade overlaps, or if its condition may choose other rows the second time. The
    // second reason does not apply to rows from an old snapshot, which may not be the ones that the write should change.
    if write.join.is_none() {
        let may_choose_other_rows = !write.stable && job.plan.prediction != Prediction::Stale;
        if !cascade_reaches_matched_row && !may_choose_other_rows {
            return None;
        }
        let (_, table, rows) = tables[0];
        return mysql_images::on_captured_rows(table, job.sql(), write, params, rows);
    }

    // A join keeps its own condition, so the planner has made its image query lock what it reads, and has refused random
    // functions in it. It is restricted only if a cascade overlaps, or if it has SKIP LOCKED, which may skip other rows the
    // second time.
    if !cascade_reaches_matched_row && !job.shared.has_skip_locked() {
        return None;
    }
    let mut joined = Vec::new();
    for (target, table, rows) in tables {
        joined.push((target.source.as_ref()?, table, rows.as_slice()));
    }
    mysql_images::join_on_rows(job.sql(), write, params, &joined)
}
