//! The path of an INSERT, UPDATE or DELETE, in a global transaction or outside one.

use super::{
    capture::{Attempt, Job},
    global::{execute_global, plan_global},
    isolation::{Rerun, Restart},
    link::{End, Link},
    local::{admit_unchecked, execute_local, plan_local},
    reserve::{Reserved, await_ddl, keep_written, reserve_write},
    statement::{Scope, Statement},
    transaction::Transaction,
};
use crate::isolation::locks::Locks;

/// Reserves the rows of a write, plans it, runs it and replies.
pub async fn run_write(link: &mut Link, tx: &mut Transaction, statement: &Statement) -> Result<(), End> {
    let (scope, mode) = (tx.scope(), link.settings.mode());
    let mut sole = None;
    if scope == Scope::Global {
        tx.show_statement(&statement.text, mode);
        tx.open_branch(link);
        sole = statement.trimmed(mode);
    } else if let Some(_running) = admit_unchecked(link, statement).await {
        return link.relay(&statement.command).await.map(drop);
    } else {
        tx.binding.write_log.writes(false);
    }
    let statement @ Statement { text, command, .. } = sole.as_ref().unwrap_or(statement);
    let params = link.params_of(command);
    let params = params.as_deref();
    let mut reserved = Box::pin(reserve_write(link, tx, statement, params)).await?;
    // DDL that has queued meanwhile may have seen no reservation, and started. The statement has no lock yet, and gives way.
    if scope == Scope::Global
        && reserved == Reserved::AtOnce
        && link.resource.ddl.is_unawaited(text, &tx.reservations)
    {
        tx.reservations.keep(None, Locks::default());
        Box::pin(await_ddl(link, tx, text, true)).await?;
        reserved = Box::pin(reserve_write(link, tx, statement, params)).await?;
    }
    if reserved == Reserved::Refused {
        return Ok(());
    }
    // In a transaction, a second run needs a check right after the first. In autocommit, phase one has its own retry.
    let may_repeat =
        if link.state.autocommits() { scope == Scope::Local } else { reserved == Reserved::AfterWait };
    let restart = match may_repeat && !link.has_long_data(command) {
        true => Restart::of(link, tx.has_written()).await?,
        false => None,
    };
    let (before, mut rerun) = (tx.recorded(), Rerun::new(restart, None));
    let attempt = loop {
        let planned = match scope {
            Scope::Global => plan_global(link, tx, statement, params).await?,
            Scope::Local => plan_local(link, tx, statement, params).await?,
        };
        let Some((plan, settings)) = planned else { break Attempt::Answered };
        let (utf8, autocommit) = (settings.in_utf8(text), link.state.autocommits());
        let sql = std::str::from_utf8(&utf8).unwrap_or_default();
        let job = Job { plan: &plan, statement, sql, settings: &settings, autocommit };
        let attempt = match scope {
            Scope::Global => break execute_global(link, tx, job, params, rerun).await?,
            Scope::Local => execute_local(link, tx, job, &mut rerun).await?,
        };
        if attempt != Attempt::Repeat
            || Box::pin(reserve_write(link, tx, statement, params)).await? == Reserved::Refused
        {
            break attempt;
        }
    };
    keep_written(link, tx, before, attempt == Attempt::Duplicate);
    Ok(())
}
