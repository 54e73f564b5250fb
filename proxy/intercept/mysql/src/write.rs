//! One run of an INSERT, UPDATE or DELETE, in a global transaction or outside one.
//!
//! A run has three stages, which all work from the statement's plan and values:
//!
//! 1. **Reserve** (`reserve`): wait at the coordinator for the keys that the write is expected to lock.
//! 2. **Capture** (`capture`): run it, and find the rows that it has changed.
//! 3. **Check** (`global`, `local`): in autocommit, register or check those rows' keys, and commit.
//!
//! If the third stage meets a global lock that the first has not foreseen, it rolls back, and the driver starts another run.
//!
//! A table is *enlisted* if a global transaction has written or locked it in the last hour. Only such tables can have global
//! locks. A write's *sources* are the other rows that it reads.

use super::{
    capture::Attempt,
    global::write_in_global,
    isolation::{Rerun, Restart, refuse_stale_save},
    link::{End, Link},
    local::{Treat, admit_unchecked, run_unparsed, write_in_local},
    plan::{Plan, Scope},
    reserve::{Reserved, await_ddl, fail_wait, keep_written, reserve_write},
    statement::{Statement, WriteInput},
    transaction::Transaction,
};
use atone_proxy_config::Isolation;
use atone_proxy_io::boxed::boxed;
use atone_proxy_isolation::locks::Locks;
use std::sync::Arc;

/// Runs a write once. Unless the result is [`Attempt::Repeat`], the client has its reply.
pub(crate) async fn run_write(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let scope = tx.scope();
    let is_first_run = rerun.begin();

    if is_first_run && scope == Scope::Global {
        // List the write for operators, and make a global commit wait for its branch.
        tx.show_statement(statement.plan());
        tx.open_branch(link);
    } else if is_first_run {
        // A local write that reaches no enlisted table is only relayed, unless its sources must be checked. Meanwhile the first
        // global write to its table waits, until `_running` is dropped.
        let may_read_undecided = statement.plan().has_sources() && tx.isolation != Isolation::ReadUncommitted;
        if !may_read_undecided && let Some(_running) = admit_unchecked(link, statement).await {
            return link.relay(&statement.command).await.map(|_| Attempt::Answered);
        }

        // Count it as a write without an xid, for `atone coverage`.
        tx.binding.write_log.note_write(false);
    }

    // A client that tracks its transaction's state would see any query of the proxy in it. So its write is not captured, and is
    // checked by table instead.
    if scope == Scope::Local && link.state.is_tracked() && !link.state.autocommits() {
        return Box::pin(run_unparsed(link, tx, statement, Treat::AsOpaque, rerun)).await;
    }

    // The capture may append its own queries, so a final semicolon must go.
    let unterminated = if scope == Scope::Global { statement.unterminated() } else { None };
    let unterminated = unterminated.map(|command| Statement { command, ..statement.clone() });
    let statement = unterminated.as_ref().unwrap_or(statement);

    // Read its values, whose meaning depends on the session's settings. After a SET, the proxy may be able to predict those,
    // which spares a local write the round trip for the real ones.
    let settings = match link.predicted_settings() {
        Some(predicted) if scope == Scope::Local => predicted,
        Some(_) | None => link.settings().await?,
    };
    let mut input = WriteInput::new(link, statement, settings);

    // Wait for its rows. `reserved` says whether it has got them at once, after a wait, or not at all.
    let mut reserved = reserve(link, tx, &input).await?;
    if is_first_run && reserved == Reserved::AtOnce && has_overtaken_ddl(link, tx, statement.plan()) {
        // The write has no row lock yet, so it gives up its reservations by keeping none of them. It waits for the DDL, and
        // reserves again.
        tx.reservations.keep(None, Locks::default());
        let may_write = true;
        Box::pin(await_ddl(link, tx, statement.plan(), may_write)).await?;
        reserved = boxed(|| reserve(link, tx, &input)).await?;
    }

    if reserved == Reserved::Refused {
        // The client has its error.
        return Ok(Attempt::Answered);
    }

    // The write must not overwrite a commit that one of the session's reads has not seen, which would be a *stale save*.
    if let Err(error) = refuse_stale_save(link, tx, statement).await {
        return Box::pin(fail_wait(link, tx, error)).await.map(|()| Attempt::Answered);
    }
    if let Some(confirmed) = link.settings.current()
        && !Arc::ptr_eq(confirmed, &input.settings)
    {
        // The wait has queried the settings, which may differ from the predicted ones.
        input = WriteInput::new(link, statement, confirmed.clone());
    }

    // Before the first run, decide how a run could be taken back.
    if !rerun.is_set_up() {
        rerun.set_up(restart_for(link, tx, statement, reserved).await?);
    }

    // Run it. The check of a duplicate-key error needs to know the moment before the write.
    let recorded_before = tx.recorded();
    tx.write_mark = link.resource.undecided.mark();
    let attempt = match scope {
        Scope::Global => write_in_global(link, tx, statement, &input, rerun).await?,
        Scope::Local => boxed(|| write_in_local(link, tx, statement, &input, rerun)).await?,
    };

    // Keep the reservations of the rows that it has changed. After a duplicate-key error, InnoDB keeps a shared lock on the
    // existing row, so that reservation may stay too.
    if attempt != Attempt::Repeat {
        keep_written(link, tx, recorded_before, attempt == Attempt::Duplicate);
    }
    Ok(attempt)
}

/// Waits for the rows that the write is expected to lock. One that cannot be analysed waits for none.
async fn reserve(link: &mut Link, tx: &mut Transaction, input: &WriteInput) -> Result<Reserved, End> {
    match &input.values {
        Ok(values) => reserve_write(link, tx, &input.sql.plan, values, &input.settings).await,
        // The capture reports the reason, or the write is checked by table.
        Err(_) => Ok(Reserved::AtOnce),
    }
}

/// Whether DDL has queued on the write's tables while it reserved its rows. That DDL may have seen no reservation, and started.
/// The write must then wait for it.
fn has_overtaken_ddl(link: &Link, tx: &Transaction, plan: &Plan) -> bool {
    tx.scope() == Scope::Global && link.resource.ddl.is_unawaited(plan.text(), &tx.reservations)
}

/// Prepares to take a run back. The proxy does that with a ROLLBACK, and a `Restart` has the statements that then begin the same
/// transaction again, such as the client's `SET TRANSACTION …` and `BEGIN`. `None` if that is not possible, or not worth preparing.
async fn restart_for(
    link: &mut Link,
    tx: &Transaction,
    statement: &Statement,
    reserved: Reserved,
) -> Result<Option<Restart>, End> {
    let is_wanted = if link.state.autocommits() {
        // A local write whose lock check fails is rolled back and repeated through the restart. A global write needs none, because
        // its failed phase one rolls the run back.
        tx.scope() == Scope::Local
    } else {
        // Within a transaction, a write is normally checked for global locks at the commit, when it is too late to repeat it. The
        // later stages check a write that has a restart before its reply instead, which costs a round trip. That pays only after
        // a wait: other sessions may have woken with this one, and may change further rows so that they match.
        reserved == Reserved::AfterWait
    };

    // The server discards a parameter that was sent as long data with the first run, so there can be no second.
    if !is_wanted || link.has_long_data(&statement.command) {
        return Ok(None);
    }
    Restart::of(link, tx.has_written()).await
}
