//! Answers a read from [before images](atone_proxy_isolation::before_images), so that it returns the committed rows in place of
//! undecided ones.
//!
//! The read has run once as the client has sent it, which has checked the account's privileges. The proxy then makes a *guess*,
//! which is the set of rows to replace, and binds the rewritten statement to a portal of its own. That Bind takes the snapshot,
//! and so *pins* it. If the guess is still right afterwards, the portal's rows stream to the client.
//!
//! For example, an undecided branch has changed `n` of one row of `stock` from 50 to 49. In `SELECT sum(n) FROM stock`, the table
//! is replaced by a subquery that has the row's before image in its place, and all other rows as they are.
//!
//! `NoImages` is the reason why a read cannot be answered in this way. Such a read waits for the decision instead.

use super::rows_read::RowsRead;
use crate::{
    link::{Link, Pipeline, ReplyAction, Stop, own_name},
    reserve::table_named,
    round_trip::{Place, bind_aside, exchange},
    statement::Execution,
    transaction::Transaction,
};
use atone_proxy_branch::locks_since;
use atone_proxy_io::wire::postgres::{Bind, HEADER, messages, result_rows::result_columns};
use atone_proxy_isolation::reservations::MAX_KEYS;
use atone_proxy_isolation::{
    before_images::{CommittedRead, Guess, NoImages, Replacement, pin_deadline},
    stale_rows::Reader,
    table_uses::TableUses,
};
use atone_sql::{condition::edited, postgres::quote};
use atone_undo_log::images::postgres::{AddedParameters, committed_rows};

/// The most parameters of a statement.
const MAX_PARAMETERS: usize = u16::MAX as usize;

/// A read whose tables are replaced by their committed rows.
struct Rewritten {
    text: Vec<u8>,
    bind: Bind,
    tables: Vec<ReplacedTable>,
}

/// The two names of a table that a rewritten read replaces.
struct ReplacedTable {
    name_in_statement: String,
    name_in_lock_keys: String,
}

/// Gives the client the read's result without the undecided changes. If it returns [`NoImages`], the client has got nothing.
///
/// `execution` is the read with its parameters. `first_run` has the tables that it reads, with their conditions, and the moment
/// of its arrival. `place` is the server's transaction state before the read: idle, in a block, or in an implicit transaction.
/// `written` has the tables that the local transaction has written.
pub(super) async fn answer_from_images(
    link: &mut Link,
    txn: &mut Transaction,
    first_run: &RowsRead<'_>,
    execution: &Execution,
    place: Place,
    written: &[String],
) -> Result<Result<(), NoImages>, Stop> {
    let resource = link.resource.clone();
    let reader = Reader { connection: link.server.id, xid: txn.binding.reads_as() };
    let read = CommittedRead {
        undecided: &resource.undecided,
        uses: first_run.rows,
        constants: execution,
        reader,
        arrived: first_run.since,
    };
    let deadline = pin_deadline(link.lock_wait());
    loop {
        // Guess the rows, and rewrite the read. `guess` fails after the `deadline`, which ends this loop.
        let guess = match read.guess(deadline).await {
            Ok(guess) => guess,
            Err(why) => return Ok(Err(why)),
        };
        let rewritten = match rewrite(&guess, first_run.rows, execution) {
            Ok(rewritten) => rewritten,
            Err(why) => return Ok(Err(why)),
        };

        // An image must not hide the transaction's own write, and each name must mean the guessed table in this session.
        for ReplacedTable { name_in_statement, name_in_lock_keys } in &rewritten.tables {
            if written.contains(name_in_lock_keys) && may_have_written(txn, name_in_lock_keys, &guess) {
                return Ok(Err(NoImages::OWN_WRITE));
            }
            let meant = table_named(link, txn, name_in_statement).await?;
            if meant.is_some_and(|entry| entry.name != *name_in_lock_keys) {
                return Ok(Err(NoImages::OTHER_TABLES));
            }
        }

        // Take the snapshot. Execute only if the same branches still concern the read, and none of them has ended since the
        // guess. In either case, close the portal (`P`) and its statement (`S`), and run the queue.
        let Some(portal) = pin(link, execution, &rewritten, place).await? else {
            return Ok(Err(NoImages::REJECTED));
        };
        let is_confirmed = read.confirms(&guess).await;
        if is_confirmed {
            link.pipeline.execute(&portal, 0, ReplyAction::Pass);
        }
        link.pipeline.close(b'P', &portal);
        link.pipeline.close(b'S', &portal);
        exchange(link, txn).await?;
        if is_confirmed {
            // Record which changes the client has not seen, so that a later write of the session cannot overwrite them unnoticed.
            read.answered(guess);
            return Ok(Ok(()));
        }
    }
}

/// Whether the local transaction may have written one of the guessed rows of a table. A write with unknown keys is checked only at the
/// commit. Until then, an image could hide it from its own transaction.
fn may_have_written(txn: &Transaction, table: &str, guess: &Guess) -> bool {
    // The caller knows that the table was written. Without a branch, none of the written keys is known.
    let Some(branch) = &txn.writes.branch else { return true };

    // The branch's keys are complete only if every write has returned its rows.
    let has_write_without_rows = txn.writes.counters.relied_on() || txn.unchecked.any();
    let have_counters_shown_more = !branch.specific.uncaptured.is_empty() || branch.specific.counted != 0;
    let is_free_of_triggers_and_cascades =
        branch.tables.iter().any(|entry| entry.name == table && entry.as_postgres().self_contained);
    let is_too_large_to_compare = branch.changes.len() > MAX_KEYS;
    let has_all_keys = !has_write_without_rows
        && !have_counters_shown_more
        && is_free_of_triggers_and_cascades
        && !is_too_large_to_compare;

    // Compare the guessed rows with the locks of all the branch's changes, from the first one (0) on.
    let locks = locks_since(branch, 0);
    !has_all_keys || guess.keys.iter().any(|key| locks.exclusive.contains(key) || locks.counter.contains(key))
}

/// Replaces each table that has guessed rows by a query for its committed rows. The images become further binary parameters.
fn rewrite(guess: &Guess, uses: &TableUses, execution: &Execution) -> Result<Rewritten, NoImages> {
    let statement = &execution.statement;
    let conditions = statement.plan.conditions().ok_or(NoImages::FORM)?;
    let own_count = execution.bind.values.len();
    let mut added = AddedParameters { first: own_count, values: Vec::new() };
    let mut edits = Vec::new();
    let mut tables = Vec::new();

    // Each `place` is one use of a table in the text. PostgreSQL lets a query that groups by a primary key select the table's
    // other columns. The subquery has no key, so `group_by_also` adds those columns to such a GROUP BY.
    for Replacement { place, entry, table, columns, rows } in guess.replacements(conditions, uses)? {
        let subquery = committed_rows(table, &columns, rows, &mut added).ok_or(NoImages::FORM)?;
        edits.extend(place.replace(&subquery));
        let column_names = Vec::from_iter(columns.iter().map(|at| quote(&table.columns[*at].name)));
        edits.extend(place.group_by_also(table, &column_names));
        tables.push(ReplacedTable {
            name_in_statement: place.text().to_owned(),
            name_in_lock_keys: entry.name.clone(),
        });
    }
    if own_count + added.values.len() > MAX_PARAMETERS {
        return Err(NoImages("the images have more values than a statement may have parameters"));
    }

    // The client's parameters keep their formats. The added ones have format 1, which is binary.
    let mut bind = Bind::clone(&execution.bind);
    bind.formats =
        (0..own_count).map(|at| execution.format(at)).chain(added.values.iter().map(|_| 1)).collect();
    bind.values.extend(added.values.into_iter().map(|value| value.map(Vec::from)));

    // The edits refer to the statement's template, whose tokens are in `outline`. `source_of` maps them to the client's text.
    let outline = statement.plan.outline().ok_or(NoImages::FORM)?;
    let text = edited(statement.sent(), outline, |bytes| statement.values().lexed.source_of(bytes), edits);
    Ok(Rewritten { text, bind, tables })
}

/// Binds the rewritten read, and returns the name of its statement and portal. `None` if the server rejects it, or if its result
/// has other types than the client was told.
async fn pin(
    link: &mut Link,
    execution: &Execution,
    rewritten: &Rewritten,
    place: Place,
) -> Result<Option<String>, Stop> {
    let name = own_name();
    let queue = |pipeline: &mut Pipeline| {
        pipeline.describe(&String::from_utf8_lossy(&execution.bind.portal), ReplyAction::DropNoData);
        pipeline.parse(&name, &rewritten.text, &execution.statement.types, ReplyAction::Drop);
        pipeline.bind_as(&name, &name, &rewritten.bind, 0, ReplyAction::Drop);
        pipeline.describe(&name, ReplyAction::DropNoData);
    };

    // `bind_aside` sends these messages in such a way that an error leaves the client's transaction usable. The two
    // RowDescriptions (`T`) are those of the client's portal and of the rewritten one.
    let replies = bind_aside(link, place, &queue).await?.unwrap_or_default();
    let descriptions = messages(&replies)
        .filter(|(tag, _)| *tag == b'T')
        .filter_map(|(_, frame)| result_columns(&frame[HEADER..]));
    let types =
        Vec::from_iter(descriptions.map(|columns| Vec::from_iter(columns.iter().map(|column| column.kind))));
    if matches!(&types[..], [original, own] if original == own) {
        return Ok(Some(name));
    }

    link.pipeline.close(b'P', &name);
    link.pipeline.close(b'S', &name);
    Ok(None)
}
