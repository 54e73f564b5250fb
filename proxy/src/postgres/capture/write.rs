//! Runs a write or locking read with extra result columns: the named table, each row's table or partition,
//! the row, and its old version if the server provides it.

use super::{
    columns::ADDED_COLUMNS,
    counting::begin_counting,
    planning::{WithheldBind, reusable},
    uncounted::{queue_target, uncounted_target},
    write_set::WriteSet,
};
use crate::{
    backend::Entry,
    postgres::{
        Connection, End, Transaction,
        isolation::{
            local_writes::{check_early, key_parts, returns_all_changes, targets_of},
            skip_locked::{run_polling, run_skip_locked},
            unenlisted::enlist_targets,
        },
        missed_rows,
        prepared::Prepared,
        query::QUERY,
        reply_action::ReplyAction,
        settings::SessionSettings,
        statements::Own,
    },
    resource::Resource,
    txn::ClientError,
    wire::postgres::Bind,
};
use atone_protocol::planted::{Bug, planted};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Verb, Write},
};
use std::sync::Arc;

/// The most keys kept of the local writes in one round trip. With more rows the whole table is checked.
const LOCAL_ROWS: usize = 10_000;

/// How the client requested a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invocation {
    /// By a simple Query, which expects a RowDescription.
    Query,
    /// By Execute.
    Execute {
        /// The row limit, or 0 for all rows.
        most: usize,
        withheld: Option<WithheldBind>,
    },
}

/// A queued write whose rows have not been captured yet.
#[derive(Debug)]
pub struct Running {
    pub statement: Arc<Prepared>,
    /// The client's portal.
    pub portal: Vec<u8>,
    /// The tables for which only keys are returned.
    pub entries: Vec<Option<Arc<Entry>>>,
    /// Its parameters, if it is an UPDATE in a database with declared counters.
    pub bind: Option<Bind>,
    /// It runs without the row counters.
    pub uncounted: bool,
}

/// A write or locking read with the proxy's extra columns.
pub struct Rewritten {
    /// The client's statement.
    pub prepared: Arc<Prepared>,
    /// The client's Bind, with formats for the extra columns.
    pub bind: Bind,
    sql: String,
    entries: Vec<Option<Arc<Entry>>>,
    /// The row limit of this Execute, or 0 for all rows.
    most: usize,
    /// The number of tables of a locking read, or 0 for a write.
    reads: usize,
    /// It came in a simple Query.
    simple: bool,
    /// Its predicted table, if it is expected to need no row counters.
    target: Option<Arc<Entry>>,
    withheld: Option<WithheldBind>,
}

impl Running {
    pub fn write(&self) -> Option<&Write> {
        match self.statement.class() {
            Class::Write(write) => Some(write),
            _ => None,
        }
    }
}

/// RETURNING can return old rows from PostgreSQL 18 on.
fn returns_old(settings: &SessionSettings) -> bool {
    settings.major() >= 18
}

/// Rewrites and queues a write or locking read.
pub async fn plan_write(
    conn: &mut Connection,
    txn: &mut Transaction,
    prepared: &Arc<Prepared>,
    bind: &Bind,
    invocation: Invocation,
) -> Result<(), End> {
    txn.show_statement(conn, &prepared.text);
    if let Some(why) = conn.state.ended.clone() {
        return txn.refuse(conn, &why).await;
    }
    let (returns, reads) = match prepared.class() {
        Class::Write(write) => (write.returning, 0),
        Class::Locking(Some(locking)) => (true, locking.tables.len()),
        _ => return Ok(()),
    };
    let bound = txn.binding.is_bound();
    let recoded = conn.settings.parameters.get("client_encoding").is_some_and(|e| e != "UTF8");
    if bound && (recoded || conn.statements.recoded) {
        let what = "a session whose client_encoding is not UTF8";
        return txn.refuse(conn, &ClientError::unsupported(&Unsupported::new(what))).await;
    }
    if bound {
        enlist_targets(&conn.resource, &txn.targets, prepared).await;
    }

    let entries = targets_of(conn, txn, prepared).await;
    if planted(Bug::CheckBeforeRowLock)
        && reads == 0
        && txn.checks_local_writes(&conn.settings)
        && let Err(failure) = check_early(conn, &txn.binding, &entries).await
    {
        return txn.refuse(conn, &failure).await;
    }
    let mut results = bind.results.clone();
    if results.len() > 1 {
        // The client gave one format per column. The extra columns are text, which is the same in both
        // formats.
        results.extend(vec![0; ADDED_COLUMNS * reads.max(1)]);
    }
    let kept = if reads == 0 { conn.resource.max_rows.min(LOCAL_ROWS) } else { conn.resource.max_rows };
    conn.pipeline.most = txn.checks_local_writes(&conn.settings).then_some(kept);
    let keys: Vec<_> = entries.iter().map(|entry| Some(key_parts(entry.as_deref()?, reads == 0))).collect();
    let sql = match prepared.class() {
        Class::Locking(Some(locking)) => locking.with_rows(&prepared.text, &keys),
        Class::Write(write) => {
            let keys = keys.first().and_then(Option::as_ref);
            write.with_returning(&prepared.text, returns_old(&conn.settings), keys)
        }
        _ => prepared.text.clone(),
    };
    let most = match invocation {
        // A write without RETURNING ignores the row limit.
        Invocation::Execute { most, .. } if returns => most,
        Invocation::Execute { .. } | Invocation::Query => 0,
    };
    let simple = invocation == Invocation::Query;
    let (prepared, bind) = (prepared.clone(), Bind { results, ..bind.clone() });
    let withheld = if let Invocation::Execute { withheld, .. } = invocation { withheld } else { None };
    let target = uncounted_target(&conn.resource, txn, &prepared).await;
    let write = Rewritten { prepared, bind, sql, entries, most, reads, simple, target, withheld };
    match write.prepared.class() {
        Class::Locking(Some(locking)) if locking.skips => {
            Box::pin(run_skip_locked(conn, txn, &write)).await?
        }
        Class::Locking(Some(locking))
            if txn.skip_locked.polls
                && locking.waits
                && most == 0
                && withheld.is_none()
                && !write.prepared.calls() =>
        {
            // Earlier reads in the queue must not be taken for this one.
            if !txn.writes.running.is_empty() {
                txn.send(conn).await?;
            }
            Box::pin(run_polling(conn, txn, &write)).await?
        }
        _ => queue_write(conn, txn, &write, None),
    }
    missed_rows::note(conn, txn, &write.prepared, &write.bind).await;
    Ok(())
}

/// Queues the messages of a rewritten statement, after a savepoint if one is named.
pub fn queue_write(conn: &mut Connection, txn: &mut Transaction, write: &Rewritten, savepoint: Option<&str>) {
    let Rewritten { prepared, bind, sql, entries, most, reads, simple, target, withheld } = write;
    let (simple, reads, uncounted) = (*simple, *reads, target.is_some());
    let calls = matches!(prepared.class(), Class::Locking(_)) && prepared.calls();
    let counted = txn.binding.is_bound()
        || calls
        || reads == 0 && !returns_all_changes(&conn.settings, txn, prepared, entries);
    if counted && !uncounted {
        begin_counting(conn, &mut txn.writes);
    }
    if calls {
        // Only the counters reveal what its functions write.
        txn.writes.counters.rely();
    }
    if let Some(name) = savepoint {
        conn.queue_statement(&format!("SAVEPOINT {name}"));
    }
    let name = conn.server.own_name();
    // The rewritten form of a named statement stays prepared too.
    let is_one_off = !simple && (bind.statement.is_empty() || !prepared.carried().tags.is_empty());
    let reused =
        target.as_ref().filter(|_| is_one_off).and_then(|table| reusable(sql, prepared, bind, table));
    let (key, sql) = reused.unwrap_or_else(|| (bind.statement.clone(), sql));
    let kept = !simple && !key.is_empty();
    let (statement, new) = match (simple, kept) {
        (true, _) => (QUERY.to_owned(), true),
        (false, true) => conn.statements.own(&key, &name, sql),
        (false, false) => (name.clone(), true),
    };
    let name = if simple || withheld.is_some() { String::new() } else { name };
    // Close statements whose rewritten text has changed.
    for stale in conn.statements.stale() {
        conn.pipeline.close(b'S', &stale);
    }
    if simple {
        conn.pipeline.close(b'S', QUERY);
    }
    if new {
        // The client gets errors from the rewritten statement, and notices unless its own Parse already
        // produced them.
        let mut action =
            if simple { ReplyAction::DropExceptDiagnostics } else { ReplyAction::DropUnlessError };
        if simple && reads > 0 {
            // The extra columns shift error positions, so the original text is parsed first.
            conn.pipeline.parse(QUERY, &prepared.text, &[], action);
            conn.pipeline.close(b'S', QUERY);
            action = ReplyAction::DropUnlessError;
        }
        conn.pipeline.parse(&statement, sql, &prepared.types, action);
    }
    let own =
        Bind { portal: name.clone().into_bytes(), statement: statement.clone().into_bytes(), ..bind.clone() };
    let action = match withheld {
        Some(_) => ReplyAction::Pass,
        None if simple => ReplyAction::DropExceptDiagnostics,
        // The client's own Bind has produced the planner's notices.
        None => ReplyAction::DropUnlessError,
    };
    conn.pipeline.bind(&own, action);
    if withheld.is_some_and(|withheld| withheld.described) {
        conn.pipeline.describe(&name, ReplyAction::DescribeWrite);
    }
    let number = txn.writes.running.len();
    let capture = ReplyAction::Capture { write: number, most: *most, reads };
    if simple {
        conn.pipeline.describe(&name, capture.clone());
    }
    // A write runs to completion, and a read locks only the rows requested. SKIP LOCKED can be repeated
    // only for the whole result or its first row.
    let skips = matches!(prepared.class(), Class::Locking(Some(locking)) if locking.skips);
    let some = reads > 0 && *most > 0 && (!skips || *most == 1);
    conn.pipeline.execute_some(&name, if some { *most } else { 0 }, capture);
    if some {
        if let Some(portal) = conn.statements.portal(&bind.portal) {
            portal.own = Some(Own { name: name.clone(), entries: entries.clone() });
        }
    } else if !simple {
        conn.pipeline.close(b'P', &name);
    }
    if !kept && !simple {
        conn.pipeline.close(b'S', &statement);
    }
    if let (Some(target), Class::Write(write)) = (target, prepared.class()) {
        queue_target(conn, &mut txn.writes, &prepared.text[write.table.clone()], target);
    }
    let (statement, entries) = (prepared.clone(), entries.clone());
    let updates = matches!(prepared.class(), Class::Write(Write { verb: Verb::Update, .. }));
    let (portal, bind) =
        (bind.portal.clone(), (updates && !conn.resource.rules.counters.is_empty()).then(|| bind.clone()));
    txn.writes.running.push(Running { statement, portal, entries, bind, uncounted });
}

/// Fails if `more` rows would exceed `max_rows`.
pub fn check_row_limit(resource: &Resource, writes: &WriteSet, more: usize) -> Result<(), ClientError> {
    let most = resource.max_rows;
    let rows = writes.branch.as_ref().map_or(0, |b| b.rows().saturating_add(b.postgres.counted));
    if rows.saturating_add(more) <= most {
        return Ok(());
    }
    let what = format!("the local transaction would change over {most} rows (max_rows)");
    Err(ClientError::too_large(&what))
}

/// Without the counters, capture cannot be proven complete.
pub const UNCOUNTED: &str = "a session whose track_counts is off";
/// Why the service account may not see a table.
pub const NOT_KEPT: &str = "it is a temporary table, or was created in this transaction";
