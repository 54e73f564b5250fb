//! MariaDB's COM_STMT_BULK_EXECUTE in a global transaction. That command runs a prepared statement for many rows of parameters.
//! The proxy executes and captures each row by itself. Together they succeed or fail as one statement, and get one reply.

use super::{
    finished_write::{FinishedWrite, Place},
    uncaptured::run_uncaptured,
    write::{check_undecided_rows, refuse_unplanned},
};
use crate::{
    capture::{Attempt, Job, Ran, WriteError, aborted, capture_and_run, save_diagnostics},
    isolation::{AfterRun, Rerun},
    link::{Command, End, Link, QueryResult},
    plan::{Literals, Scope},
    reserve::{Reserved, keep_written, reserve_write},
    statement::{PREPARED_BEFORE, Statement, WriteInput, is_never_captured},
    transaction::{Branch, Transaction},
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::mysql::{changes::STATE_CHANGED, packet, reply::OkPacket};
use atone_proxy_isolation::missed_rows::MissCheck;
use atone_sql::mysql::analyze::{Class, Conflict, Verb, Write};

const SAVEPOINT: &str = "atone_bulk";

/// The check for rows that an undecided change has hidden from one row of parameters, with the values for its condition.
type RowCheck = Option<(MissCheck, Literals)>;

/// Runs a bulk execution, in an XA branch if the database's mode calls for that.
pub(crate) async fn run_bulk(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    let command = &statement.command;
    let plan = statement.plan();

    // Report the open branch, so that a global commit waits for it. In the modes `xa` and `auto`, some statements run in an XA
    // branch without any attempt to capture them. Such an execution is relayed whole.
    tx.open_branch(link);
    if link.state.aborted().is_none() && is_never_captured(link.resource.backend.mode(), plan) {
        // Record the parameter types, which later executions may omit.
        let has_attributes = false;
        link.statements.note_types(&command.payload, has_attributes);
        return run_uncaptured(link, tx, statement).await;
    }

    // Split the execution into its rows, and refuse the forms that cannot be captured.
    let rows = link.statements.bulk_rows(&command.payload);
    // The client's own command is never sent, so the server does not get the parameter types in it. The next execution must
    // carry them.
    let was_sent = false;
    link.statements.executed(&command.payload, was_sent);
    if let Some(why) = link.state.aborted().cloned() {
        return link.fail(&why).await;
    }
    let Some(rows) = rows else {
        let what = "a bulk execution with long data or with the indicator DEFAULT or IGNORE (execute its rows one by one)";
        return link.unsupported(what).await;
    };
    let settings = link.settings().await?;

    // The text must still mean what it did when it was prepared, which a change of the schema or of `sql_mode` may have altered.
    if !link.reads_as(command, &settings) {
        return link.unsupported(PREPARED_BEFORE).await;
    }

    // It must be a write. That is listed for operators among the branch's statements.
    let sql = link.sql_under(&statement.sql, &settings);
    match &sql.plan.facts().class {
        Class::Write => tx.show_statement(&sql.plan),
        Class::Unsupported(what) => return link.fail(&ClientError::unsupported(what)).await,
        _ => return link.unsupported("a bulk execution of a statement that is not a write").await,
    }
    if rows.len() > link.resource.max_rows {
        let what = format!("the bulk execution has over {} rows (max_rows)", link.resource.max_rows);
        return link.fail(&ClientError::too_large(&what)).await;
    }

    // Plan every row before any of them runs. Each row gets a statement and a `plan` with its own values. `input.sql.plan` is the
    // analysis of the text, which all rows share.
    let mut planned = Vec::with_capacity(rows.len());
    for payload in rows {
        let row = Statement::derived(Command::new(payload), sql.clone());
        let input = WriteInput::new(link, &row, settings.clone());
        match input.plan(link, Scope::Global).await {
            Ok(plan) if plan.write.returning => {
                let what = "a bulk execution with RETURNING (execute its rows one by one)";
                return link.unsupported(what).await;
            }
            Ok(plan) => planned.push((plan, row, input)),
            Err(no) => return refuse_unplanned(link, tx, statement, no).await,
        }
    }

    // Wait for the table's rows while the execution has no row locks, as a single write does.
    let mut checks = Vec::with_capacity(planned.len());
    for (_, _, input) in &planned {
        if let Ok(values) = &input.values
            && reserve_write(link, tx, &input.sql.plan, values, &settings).await? == Reserved::Refused
        {
            return Ok(());
        }
        checks.push(tx.miss_check.take());
    }
    let recorded_before = tx.recorded();
    tx.write_mark = link.resource.undecided.mark();

    // Run them as one statement, which takes effect wholly or not at all. No single row autocommits, because `run_atomically`
    // begins one transaction for all. `place` says whether the execution autocommits, opens the branch or extends it.
    let autocommit = link.state.autocommits();
    let place = Place::of(autocommit, tx);
    let mut branch = tx.take_branch();
    let settings = &*settings;
    let jobs: Vec<Job> = planned
        .iter()
        .map(|(plan, statement, input)| Job {
            plan,
            statement,
            shared: &input.sql.plan,
            settings,
            autocommit: false,
        })
        .collect();
    let result = run_atomically(link, tx, &mut branch, &jobs, checks, autocommit).await;

    // Keep or commit the branch, and reply. With `None`, the execution is not repeated after a lock conflict.
    let attempt = FinishedWrite { branch, result, place }.reply(link, tx, None).await?;
    keep_written(link, tx, recorded_before, attempt == Attempt::Duplicate);
    Ok(())
}

/// Runs and captures the rows one by one, behind a BEGIN or a savepoint, and merges their replies into one.
async fn run_atomically(
    link: &mut Link,
    tx: &mut Transaction,
    branch: &mut Branch,
    rows: &[Job<'_>],
    checks: Vec<RowCheck>,
    autocommit: bool,
) -> Result<Ran, WriteError> {
    let begin = if autocommit { "BEGIN".to_owned() } else { format!("SAVEPOINT {SAVEPOINT}") };
    if let QueryResult::Error(error) = link.server.query_one(&begin).await? {
        return Err(WriteError::Server(error));
    }
    let changes_before = branch.changes.len();
    let mut replies = Vec::with_capacity(rows.len());
    let mut last = None;
    for (job, check) in rows.iter().zip(checks) {
        let ran = capture_and_run(link, branch, *job).await;

        // The row's result must not rest on an undecided change. A new `Rerun` allows no further run.
        tx.miss_check = check;
        if let AfterRun::Failed(error) =
            check_undecided_rows(link, tx, *job, &ran, &mut Rerun::default()).await?
        {
            let failure = ClientError::miss(tx.xid(), &error);
            return Err(WriteError::Aborted(if autocommit {
                failure
            } else {
                failure.for_whole_transaction()
            }));
        }
        match ran {
            Ok(ran) => {
                replies.push(ran.ok.clone());
                last = Some((ran, &job.plan.write));
            }
            // Earlier rows have run in the client's transaction, and are taken back. In autocommit the caller rolls everything back.
            Err(error) if !matches!(error, WriteError::End(_)) && !autocommit && last.is_some() => {
                return Err(take_back_rows(link, branch, changes_before, error).await?);
            }
            Err(error) => return Err(error),
        }
    }

    // Merge the replies. The insert id is that of the first row that was inserted with a generated key. An upsert has inserted
    // its row if it reports one affected row.
    let (mut ran, write) = last.ok_or_else(|| aborted("the bulk execution has no rows"))?;
    let has_generated_key = |job: &Job<'_>, ok: &OkPacket| {
        let has_inserted =
            if job.plan.write.conflict == Conflict::Update { ok.affected == 1 } else { ok.affected > 0 };
        job.plan.generates_keys() && has_inserted
    };
    let first_generating = rows.iter().zip(&replies).find(|(job, ok)| has_generated_key(job, ok));
    let generated = first_generating.map(|(_, ok)| ok.last_insert_id);
    let payload = summed(write, &replies, generated.unwrap_or(ran.ok.last_insert_id));
    ran.ok = OkPacket::read(&payload).ok_or_else(|| aborted("the replies cannot be added up"))?;
    ran.payload = payload.into();

    // Save the warnings and the row count, which the proxy's next query would clear.
    ran.diagnostics = Some(save_diagnostics(&mut link.server, &ran).await?);
    if let Some(first) = generated.filter(|first| *first > 0) {
        // The session's LAST_INSERT_ID() must be the first number of the whole execution, and not that of its last row.
        link.server.query_one(&format!("DO LAST_INSERT_ID({first})")).await?;
    }
    Ok(ran)
}

/// Takes back the rows that have run before one has failed with `error`, and returns the error to report. The branch had
/// `changes_before` changes at the savepoint.
async fn take_back_rows(
    link: &mut Link,
    branch: &mut Branch,
    changes_before: usize,
    error: WriteError,
) -> std::io::Result<WriteError> {
    let undone = link.server.query_one(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}")).await?;
    Ok(match (undone, error) {
        (QueryResult::Ok(..), error) => {
            branch.truncate(changes_before);
            error
        }
        // The savepoint is gone, as after a deadlock. `aborted` has the whole local transaction rolled back.
        (_, WriteError::Server(error) | WriteError::Failed(error)) => aborted(&error.message()),
        _ => aborted("a part of the bulk execution could not be undone"),
    })
}

/// The OK payload for all rows together.
fn summed(write: &Write, replies: &[OkPacket], insert_id: u64) -> Vec<u8> {
    // Session state changes are not passed on.
    let affected = replies.iter().map(|ok| ok.affected).sum();
    let status = replies.last().map_or(0, |ok| ok.status) & !STATE_CHANGED;
    let warnings = replies.iter().fold(0, |sum: u16, ok| sum.saturating_add(ok.warnings));

    // The last two bytes of this packet are its number of warnings.
    let mut payload = packet::ok(affected, insert_id, status);
    payload.splice(payload.len() - 2.., warnings.to_le_bytes());

    // An INSERT of several rows also gets the server's usual info text. `write.rows.count` is the number of rows after VALUES in
    // the statement's text. If that is one, each execution that has not affected exactly one row has met a duplicate.
    if write.verb == Verb::Insert && replies.len() * write.rows.count > 1 {
        let duplicates = replies.iter().filter(|ok| write.rows.count == 1 && ok.affected != 1).count();
        let records = replies.len() * write.rows.count;
        let info = format!("Records: {records}  Duplicates: {duplicates}  Warnings: {warnings}");
        packet::put_lenenc(&mut payload, info.len() as u64);
        payload.extend(info.as_bytes());
    }
    payload
}
