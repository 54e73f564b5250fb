//! Captures an INSERT by comparison: an upsert, an INSERT … SELECT, one whose keys the server makes, or one into a
//! table without a key.
//!
//! First the server *evaluates* the values that the INSERT gives to its unique keys. The rows that it may overwrite are then
//! locked and read, which makes them *watched*. Afterwards its rows are found by their unique values or by their generated
//! numbers. The server's count of written rows shows that there are no others.
//!
//! An upsert locks only the values that exist. At REPEATABLE READ, a locking read of a missing value locks a gap, and
//! two upserts of new keys would deadlock. So the service account looks first, at READ UNCOMMITTED and without locks.
//!
//! A row that turns up only after the statement is new unless it is in the committed data. The session has locked it,
//! so the committed version is its exact before image. That covers a concurrent insert of the same key, and other
//! sessions' numbers among generated ones.

use super::{
    cascades::{Written, find_moved_children, watch_with_children},
    compare::{add_late_rows, read_after, read_before, record_differences, unverified},
    computed_keys::save_diagnostics,
    images,
    job::{Compared, Job, Ran},
    keyless::{Baseline, images_of},
    probes::{Hit, ProbeConnection, Probes, find_by_values},
    steps::{first_queries, refuse_too_large, send_write},
    tally::{Tally, writes_despite_ignore},
    watch::{Difference, KeptRows, Watch, Watched},
    write_error::{WriteError, refused, rows_of, table_of},
};
use crate::{
    error::LOCKED,
    link::{Link, QueryResult, TextRow},
    plan::{GivenValues, Prediction},
    transaction::Branch,
};
use atone_proxy_database::Visibility;
use atone_sql::mysql::analyze::Conflict;
use atone_sql::table::{Captured, Datum};
use atone_undo_log::images::mysql::probe;
use std::collections::{BTreeSet, HashSet};

/// A possible cause that the error names if the INSERT's rows are not found.
const HINT: &str =
    "it stores other key values than it seems to give (give them exactly as the column stores them)";

/// Runs the write, and adds its rows to `branch`. Once the write has run, a failure to find its rows is in the second part of the
/// result.
///
/// `given` is the plan for learning the values that the INSERT gives to its unique keys, with the queries that evaluate them.
pub(crate) async fn capture_inserted(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
    given: &GivenValues,
) -> Result<Compared, WriteError> {
    let plan = job.plan;
    let write = &job.plan.write;
    let table = table_of(&plan.entry)?;

    // The branch has only the keys of the rows that it has inserted earlier. This write or its cascades may change those rows, so
    // they are read first. `None` means those of all tables.
    images::read_inserts(&mut link.server, branch, None).await?;

    // Have the server evaluate the values that the INSERT gives. With `has_whole_rows`, the table has no key and all its columns
    // are evaluated, so the result may serve as the images. `probes` keeps the evaluated rows, for the lookups by their unique
    // values (`super::probes`).
    let evaluated = evaluate(link, job, given).await?;
    let whole_rows = if given.has_whole_rows { images_of(table, &evaluated) } else { None };
    let generated = &plan.entry.as_mysql().generated;
    let limits = &plan.entry.as_mysql().limits;
    let probes = Probes { table, generated, limits, given, rows: given.values(plan, table, evaluated) };

    // Only the number of rows is checked here, so the size is given as 0.
    refuse_too_large(&link.resource, branch, probes.rows.len(), 0)?;

    // Read the state before the statement. For a table without a key, that is its `baseline`: the rows that already have the
    // evaluated values, unless the literals' form proves that they are stored unchanged (`Proved`, see `super::keyless`). For any
    // other table it is the rows that an upsert may overwrite. The first table of `watch` is the INSERT's own, and the others are
    // those that a cascade reaches.
    let mut watch = Watch::default();
    watch.table(&plan.entry);
    let baseline =
        if table.is_keyless() { Some(Baseline::read(link, &probes, whole_rows).await?) } else { None };
    // With `Conflict::Keep` the INSERT changes no existing row, so it needs no before images.
    let hits = if !table.is_keyless() && write.conflict != Conflict::Keep {
        watch_conflicting_rows(link, branch, job, &probes, &mut watch).await?
    } else {
        Vec::new()
    };
    let rewritten = rewritten_statement(link, job, &probes, baseline.as_ref());

    // Run it. The write's warnings are saved, because the next queries overwrite them.
    let may_generate_keys = table.auto_increment.is_some();
    let mut ran = send_write(link, job, rewritten, may_generate_keys).await?;
    ran.diagnostics = Some(save_diagnostics(&mut link.server, &ran).await?);

    // Find the rows that it has written. Without a key nothing conflicts, so there are only new rows.
    if let Some(baseline) = baseline {
        let recorded = baseline.new_rows(link, branch, &probes, &ran.ok).await.and_then(|new| {
            let entry = plan.entry.clone();
            let added = Difference { entry, gone: Vec::new(), changed: Vec::new(), kept: Vec::new(), new };
            record_differences(&link.resource, branch, vec![added], KeptRows::Irrelevant)
        });
        return Ok((ran, recorded));
    }
    let compared = compare_inserted(link, branch, job, &probes, watch, hits, &ran).await;
    Ok((ran, compared))
}

/// Locks and watches the rows that an upsert or REPLACE may overwrite, and the children that cascades may reach from them. Returns
/// the *hits*: the table's rows that have some of the evaluated unique values.
async fn watch_conflicting_rows(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
    probes: &Probes<'_>,
    watch: &mut Watch,
) -> Result<Vec<Hit>, WriteError> {
    // Only values that exist are locked, because the lock for a missing one would cover a gap. `Visibility::Latest` lets the
    // service account see uncommitted rows too.
    let existing =
        find_by_values(link, probes, &probes.all(), ProbeConnection::Service(Visibility::Latest)).await?;
    let existing: BTreeSet<_> = existing.into_iter().flat_map(|hit| hit.lookups).collect();
    let hits =
        find_by_values(link, probes, &Vec::from_iter(existing), ProbeConnection::Session("FOR UPDATE"))
            .await?;

    // `effect` is what the INSERT may do to a conflicting row: delete it, or change certain columns.
    let written = Written {
        entry: job.plan.entry.clone(),
        rows: hits.iter().map(|hit| hit.row.clone()).collect(),
        effect: probes.given.effect.clone(),
    };
    watch_with_children(link, branch, watch, vec![written]).await?;
    read_before(link, watch).await?;
    Ok(hits)
}

/// The text to run in place of the client's INSERT, if any.
fn rewritten_statement(
    link: &Link,
    job: Job<'_>,
    probes: &Probes<'_>,
    baseline: Option<&Baseline>,
) -> Option<String> {
    // The INSERT must use the values that were evaluated. At READ COMMITTED its queries would lock nothing, so they may need
    // locking clauses. A value that would differ the second time, such as `UUID()`, is replaced by the evaluated one.
    let given = probes.given;
    let rewritten =
        given.locked_statement.clone().or_else(|| given.rewritten(job.plan, job.sql(), &probes.rows));
    if rewritten.is_some() {
        return rewritten;
    }

    // With a `Proved` baseline, the evaluated values serve as the images of the new rows. That proof holds only for literals,
    // because MySQL may convert a parameter to the type that it had in an earlier run. So a prepared statement is sent as text.
    let is_proved = matches!(baseline, Some(Baseline::Proved(_)));
    if is_proved && !job.statement.command.is_query() && !link.mysql.is_mariadb() {
        return Some(probe::text_of(job.sql(), 0..job.sql().len(), &job.plan.write, &job.plan.params));
    }
    None
}

/// Runs the queries that evaluate the INSERT's values, and returns their rows.
async fn evaluate(link: &mut Link, job: Job<'_>, given: &GivenValues) -> Result<Vec<TextRow>, WriteError> {
    let mut rows = Vec::new();
    for result in first_queries(link, &[&job.plan.entry], job.autocommit, &given.queries).await? {
        match result {
            // The query for a VALUES list has failed, and not because of a lock. The INSERT itself might still succeed, since a
            // value may refer to another column. So it is refused with an explanation.
            QueryResult::Error(error)
                if job.plan.write.rows.query.is_none() && !LOCKED.contains(&error.code) =>
            {
                let why = format!(
                    "the INSERT has a key value that cannot be evaluated in advance ({}); give a plain value",
                    error.message()
                );
                return Err(refused(&job.plan.entry.name, &why));
            }
            result => rows.extend(rows_of(result)?),
        }
    }
    Ok(rows)
}

/// Finds the rows that an INSERT into a table with a key has written, and adds them to `branch`. Fails unless the server's counts
/// show that it has written no others.
///
/// The first table of `watch` is the INSERT's own. `hits` are the rows that had its unique values before it ran.
async fn compare_inserted(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
    probes: &Probes<'_>,
    mut watch: Watch,
    mut hits: Vec<Hit>,
    ran: &Ran,
) -> Result<(), WriteError> {
    let write = &job.plan.write;
    let ok = &ran.ok;
    let name = &job.plan.entry.name;
    let not_found = || unverified(name, HINT);

    hits.extend(find_by_unique_values(link, branch, probes, &mut watch).await?);

    // `known_writes` is set only with IGNORE, which may skip any row. It is the exact number of inserts and updates: 2 for the
    // reply `Records: 3 Duplicates: 1`.
    let known_writes = writes_despite_ignore(ok).filter(|_| write.ignore && !write.returning);
    // Without a unique key nothing conflicts.
    let overwrites = write.conflict != Conflict::Keep && !probes.given.keys.is_empty();

    // `tally` sorts the statement's own rows: `rows` counts all, `missing` those that were found in no table row, and `repeated`
    // those that were found in the same one as another.
    let tally = Tally::of(probes, write.conflict, &hits, &watch.tables[0]);

    // The new rows that no lookup has found must have AUTO_INCREMENT keys. Work out how many there are, and find them by those
    // numbers. If nothing is overwritten, each affected row is a new one: with 3 affected rows and 1 found, 2 are missing. An
    // upsert's count also includes updates, so its tally is used.
    let new_rows_found = watch.tables[0].count_new() as u64;
    let mut missing = if overwrites { tally.missing } else { ok.affected.saturating_sub(new_rows_found) };
    if let Some(known_writes) = known_writes {
        // With IGNORE, a row that was not found may have been skipped.
        missing = missing.min(known_writes.saturating_sub(new_rows_found));
    }
    find_numbered(link, branch, &mut watch.tables[0], ok.last_insert_id, missing as usize).await?;
    find_moved_children(link, branch, &mut watch).await?;

    // Compare the rows before and after.
    let watched_keys: HashSet<Datum> =
        watch.tables[0].before.iter().map(|row| row.key.bytes.clone()).collect();
    // A replaced row is usually undone by an UPDATE. But if a trigger advances a column, such as a version number, that UPDATE
    // would advance the value of the replacing row, and the old value would be lost. The row is then recorded as deleted and
    // inserted.
    let must_reinsert =
        write.conflict == Conflict::Replace && !job.plan.entry.columns_advanced_by_triggers().is_empty();
    let replacements = if must_reinsert { watch.tables[0].after.clone() } else { Vec::new() };

    // A `Difference` sorts one table's rows into `gone`, `changed`, `kept` (unchanged) and `new`. `at == 0` says that the
    // statement inserts into this table, which holds only for the first.
    let differences = watch.tables.into_iter().enumerate().map(|(at, table)| table.difference(at == 0));
    let mut differences: Vec<Difference> = differences.collect::<Option<_>>().ok_or_else(not_found)?;

    // An INSERT that overwrites nothing must have exactly as many new rows as the server has counted, and no other difference.
    let own = &differences[0];
    if !overwrites {
        let is_complete = own.new.len() as u64 == ok.affected && own.len() == own.new.len();
        if !is_complete {
            return Err(not_found());
        }
        // With IGNORE, the unchanged rows have made it skip some of its own. `ReliedOn` gives them shared global locks, because
        // the statement would have had another effect without them.
        let kept_rows = if write.ignore { KeptRows::ReliedOn } else { KeptRows::Irrelevant };
        return record_differences(&link.resource, branch, differences, kept_rows);
    }

    // For an upsert, the rows that differ must explain the server's count. With IGNORE, an equal number of `known_writes`
    // settles that.
    let differing = (own.new.len() + own.changed.len()) as u64;
    if known_writes == Some(differing) {
        return record_differences(&link.resource, branch, differences, KeptRows::ReliedOn);
    }

    let found = UpsertRows { tally: &tally, own, watched_keys: &watched_keys };
    verify_upsert(link, branch, job, probes, ran, found).await?;
    if must_reinsert {
        differences[0].split_changed(replacements);
    }
    record_differences(&link.resource, branch, differences, KeptRows::ReliedOn)
}

/// After the INSERT: reads the watched rows again, and adds those that it has written under its unique values or a new primary
/// key. Returns the rows that have its unique values now.
async fn find_by_unique_values(
    link: &mut Link,
    branch: &Branch,
    probes: &Probes<'_>,
    watch: &mut Watch,
) -> Result<Vec<Hit>, WriteError> {
    // Find the rows that have the INSERT's unique values. The lock is shared, because a stronger one than INSERT IGNORE has taken
    // would deadlock with another such statement.
    let found =
        find_by_values(link, probes, &probes.all(), ProbeConnection::Session("LOCK IN SHARE MODE")).await?;
    watch.tables[0].found_again(found.iter().map(|hit| &hit.row));
    read_after(link, watch).await?;

    // Add the found rows that were not watched, in the order of the statement's rows. `add_late_rows` decides whether each is
    // new.
    let mut in_order: Vec<&Hit> = found.iter().filter(|hit| !watch.tables[0].has(&hit.row)).collect();
    in_order.sort_by_key(|hit| hit.lookups.first().map(|value| value.row));
    add_late_rows(
        link,
        branch,
        &mut watch.tables[0],
        in_order.into_iter().map(|hit| hit.row.clone()).collect(),
    )
    .await?;

    // Find the rows to which the upsert has given a new primary key.
    let moved: BTreeSet<_> =
        watch.tables[0].gone().filter_map(|row| probes.given.new_key(probes.table, row)).collect();
    if !moved.is_empty() {
        let moved = images::read_keys(&mut link.server, probes.table, &Vec::from_iter(moved)).await;
        add_late_rows(link, branch, &mut watch.tables[0], moved?).await?;
    }
    Ok(found)
}

/// What the proxy has found of an upsert's rows.
struct UpsertRows<'a> {
    /// The statement's rows, counted by where they were found.
    tally: &'a Tally,
    /// How the rows of its own table differ.
    own: &'a Difference,
    /// The keys of that table's rows that have a before image.
    watched_keys: &'a HashSet<Datum>,
}

/// Fails unless the rows that were `found` are all that an upsert or REPLACE has written.
///
/// For example, `stock` has a row for `'lamp'`, and an INSERT with `ON DUPLICATE KEY UPDATE n = n + 1` gives `'lamp'` and
/// `'desk'`. The server counts 2 for the update and 1 for the insert, and reports 3. The proxy finds one changed row and one new
/// row. Those explain all 3, so nothing is `unexplained`, and the capture is complete.
///
/// If the INSERT gives `'desk'` twice, the server also updates the new row, and reports 5. The proxy still finds one changed row
/// and one new row, so one write is `unexplained`. The second `'desk'` can account for it, but so could a write to a row that the
/// proxy has not seen. The capture then stands only if the statement has used exactly the evaluated values, and no unwatched
/// committed row has one of them. With a count of 7, no repeated value could account for the rest, and the capture would fail.
async fn verify_upsert(
    link: &mut Link,
    branch: &Branch,
    job: Job<'_>,
    probes: &Probes<'_>,
    ran: &Ran,
    found: UpsertRows<'_>,
) -> Result<(), WriteError> {
    let UpsertRows { tally, own, watched_keys } = found;
    let write = &job.plan.write;
    let ok = &ran.ok;
    let name = &job.plan.entry.name;
    let not_found = || unverified(name, HINT);

    // An INSERT … SELECT must have got as many rows from its query as were evaluated. The first number of the reply's info is
    // that number, if there are several rows.
    let rows_from_query = if write.returning { Some(ok.affected) } else { ok.matched() };
    if write.rows.query.is_some() && rows_from_query.is_some_and(|count| count != tally.rows) {
        return Err(not_found());
    }

    // The server counts 1 for an insert and 2 for an update. `unexplained` is the number of its writes to existing rows beyond
    // the rows that differ. For example, a statement that updates one row twice has one such write. `found_rows` says that the
    // client has set CLIENT_FOUND_ROWS. `None` means that neither repeated nor unchanged rows can account for the count.
    let found_rows = link.server.counts_matched();
    // With RETURNING, the reply has no such count.
    let affected = ran.returned.is_none().then_some(ok.affected);
    let unexplained = tally.unexplained(write.conflict, affected, found_rows, own).ok_or_else(not_found)?;

    // `count_proves_capture` means that the count alone proves the capture complete. With CLIENT_FOUND_ROWS or REPLACE, an
    // unchanged row counts too. The count then cannot tell a row that was written unchanged from one that was written elsewhere,
    // so each of the statement's rows must show as a difference.
    let counts_unchanged = found_rows || write.conflict == Conflict::Replace;
    let differing = (own.new.len() + own.changed.len()) as u64;
    let count_proves_capture = unexplained == 0 && (differing == tally.rows || !counts_unchanged);

    // Without that proof, the statement must have used exactly the evaluated values, so that the lookups have found all its rows.
    // That is in doubt if the server has converted a key value. It is also in doubt if ON DUPLICATE KEY UPDATE assigns unique
    // columns: a later row may have moved a new row away from its values, and a third may have taken them.
    let may_have_moved_new_row = unexplained > 0 && tally.repeated > 0 && probes.given.reassigns_keys;
    if may_have_moved_new_row || (!count_proves_capture && may_have_converted_key(link, probes, ran)) {
        return Err(not_found());
    }
    if !count_proves_capture && !gave_predicted_rows(link, job, probes).await? {
        let hint = if job.plan.has_proven_values {
            "its query gives other keys each time (select them first)"
        } else {
            HINT
        };
        return Err(unverified(name, hint));
    }
    if unexplained > 0 {
        // The unexplained writes may be repeated ones. But they may also hide a row that another session inserted at the last
        // moment. So each committed row with these values must have been watched, or written by this branch.
        let committed =
            find_by_values(link, probes, &probes.all(), ProbeConnection::Service(Visibility::Committed))
                .await?;
        let written = branch.existence(name);
        let is_known = |key: &Datum| watched_keys.contains(key) || written.contains_key(&**key);
        if !committed.iter().all(|hit| is_known(&hit.row.key.bytes)) {
            return Err(not_found());
        }
    }
    Ok(())
}

/// Whether the server may have warned that it has stored another value in a key column than it was given.
fn may_have_converted_key(link: &Link, probes: &Probes<'_>, ran: &Ran) -> bool {
    let mut names = probes.given.columns.iter().map(|at| &probes.table.columns[*at].name);
    ran.ok.warnings > 0
        && names.any(|name| {
            ran.diagnostics.as_ref().is_none_or(|saved| saved.may_name_column(&link.server, name))
        })
}

/// Whether the statement's queries gave the values that were evaluated before it. `given.prediction` says how sure that is.
async fn gave_predicted_rows(link: &mut Link, job: Job<'_>, probes: &Probes<'_>) -> Result<bool, WriteError> {
    let given = probes.given;
    match given.prediction {
        // The form of the values does not prove that their literals find the rows which the server stores.
        _ if !job.plan.has_proven_values => Ok(false),
        // The rows that the queries read are locked.
        Prediction::Locked => Ok(true),
        // A new row or the clock may have changed the result, so it is evaluated again.
        Prediction::Current => {
            let again = evaluate(link, Job { autocommit: false, ..job }, given).await?;
            Ok(given.agree(probes.rows.clone(), given.values(job.plan, probes.table, again)))
        }
        // The result may depend on RAND(), or come from an old snapshot, so a second evaluation would prove nothing.
        Prediction::Random | Prediction::Stale => Ok(false),
    }
}

/// Finds `missing` new rows by their generated numbers, which ascend from `first`. Other sessions' numbers may lie
/// between them.
async fn find_numbered(
    link: &mut Link,
    branch: &Branch,
    watched: &mut Watched,
    first: u64,
    mut missing: usize,
) -> Result<(), WriteError> {
    let entry = watched.entry.clone();
    let table = table_of(&entry)?;
    let Some(column) = table.auto_increment.filter(|_| first > 0) else { return Ok(()) };
    let index = probe::index_on(&entry.as_mysql().created, &[&table.columns[column].name]);
    let mut next = u128::from(first);
    while missing > 0 {
        // Lock and read the next `missing` rows, in the order of their numbers. The query skips rows that other sessions have
        // locked.
        let query = probe::numbered_from(table, column, index, next, missing);
        let rows = images::read_own(&mut link.server, table, &[query]).await?;
        let Some(last) = rows.last().and_then(|row| number_in(row, column)) else { break };

        // A row that existed before the statement is unrelated, so it is dropped again, and does not count as found.
        let new_before = watched.count_new();
        let watched_before = watched.before.len();
        add_late_rows(link, branch, watched, rows).await?;
        watched.forget_since(watched_before);
        missing -= watched.count_new() - new_before;
        next = last + 1;
    }
    Ok(())
}

/// The value of a row's AUTO_INCREMENT column.
fn number_in(row: &Captured, column: usize) -> Option<u128> {
    let digits = row.row.0[column].as_deref()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}
