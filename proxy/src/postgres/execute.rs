//! Runs a statement that gets no extra result columns, according to its route.

use super::{
    Connection, End, Transaction,
    capture::{
        commit::run_commit,
        counting::{
            begin_counting, check_counters, count_what_is_deferred, define_temporary, proves_read,
            run_counted, run_savepoint,
        },
    },
    isolation::{ddl::run_unparsed, read_committed::note_cursor, unenlisted::enlist_targets},
    joining::side_effects_of,
    prepared::Prepared,
    reply_action::{Expected, ReplyAction},
    route::{Route, RouteState, route},
    scan,
    statements::{ENCODING, keeps},
};
use crate::{config::Mode, txn::ClientError};
use atone_undo_log::postgres::{Class, Counted};
use std::sync::Arc;

/// Runs a statement that is not captured and is no control statement. `frame` is its Execute message.
pub async fn run_unchanged(
    conn: &mut Connection,
    txn: &mut Transaction,
    prepared: &Arc<Prepared>,
    frame: &[u8],
) -> Result<(), End> {
    if conn.state.skipping {
        return Ok(());
    }
    let ends = matches!(prepared.class(), Class::Rollback { .. } | Class::Commit { .. });
    if ends && std::mem::take(&mut conn.state.text_block) {
        // The client ends the block that the proxy opened for a procedure.
        conn.state.block = true;
    }
    if let (Some(why), false) = (conn.state.ended.clone(), ends) {
        return txn.refuse(conn, &why).await;
    }
    if matches!(prepared.class(), Class::Read | Class::Counted(_))
        && scan::changes_names(prepared.text.as_bytes())
    {
        let is_call = scan::first_word(prepared.text.as_bytes()).eq_ignore_ascii_case(b"CALL");
        match conn.resource.backend.postgres() {
            Some(backend) if is_call && backend.side_effects().keep_names(&prepared.text) => {
                txn.targets.expire()
            }
            Some(_) | None => txn.targets.forget(prepared.text.as_bytes()),
        }
    }
    // The server reports a new encoding only at the next Sync.
    let encoding = conn.settings.parameters.get(ENCODING).map_or("", String::as_str);
    conn.statements.recoded |=
        scan::recodes(&prepared.text) && !keeps(prepared.text.as_bytes(), ENCODING, encoding);
    note_cursor(conn, prepared);
    match route(prepared, RouteState { may_rewrite: false, ..txn.route_state(conn) }) {
        Route::Relay => conn.pipeline.pass(frame, Expected::Execute),
        Route::Read => {
            if proves_read(conn, txn, prepared) {
                txn.binding.open_branch.has_written |= txn.binding.is_bound()
                    && side_effects_of(&conn.resource, prepared.text.as_bytes()).writes;
                begin_counting(conn, &mut txn.writes);
            }
            conn.pipeline.pass(frame, Expected::Execute);
        }
        // Only the counters reveal what its functions write.
        Route::OpaqueLockingRead => {
            conn.statements.cursor_locks |= scan::declares(&prepared.text);
            if prepared.calls() {
                return run_counted(conn, txn, &Counted::Plain, frame).await;
            }
            conn.pipeline.pass(frame, Expected::Execute);
        }

        Route::Setting => {
            // SET CONSTRAINTS fires deferred triggers.
            count_what_is_deferred(conn, txn).await;
            txn.targets.forget(prepared.text.as_bytes());
            conn.pipeline.pass(frame, Expected::Execute);
            if prepared.text.to_ascii_uppercase().contains("DEALLOCATE") {
                txn.send(conn).await?;
                txn.writes.counters.forget_statement();
                conn.statements.forget_own();
            }
        }
        Route::ResetAll => {
            txn.targets.forget(prepared.text.as_bytes());
            // RESET ALL also clears the baseline that is stored in a setting.
            check_counters(conn, txn).await?;
            if conn.state.skipping {
                return Ok(());
            }
            conn.pipeline.pass(frame, Expected::Execute);
            txn.send(conn).await?;
            txn.writes.counters.forget_within();
            // A pool's reset ends the binding. The global transaction continues.
            if !conn.state.skipping && !conn.state.block && txn.writes.branch.is_none() {
                txn.binding.unbind();
            }
        }
        Route::DiscardAll => {
            txn.targets.forget(prepared.text.as_bytes());
            conn.pipeline.pass(frame, Expected::Execute);
            txn.send(conn).await?;
            if !conn.state.skipping {
                // A pool's reset ends the binding. The global transaction continues.
                txn.writes.counters.forget_statement();
                conn.statements.clear();
                txn.binding.unbind();
            }
        }
        Route::Begin => {
            if txn.skip_locked.is_first {
                // Nothing ran before this block.
                conn.state.executed = false;
            }
            if std::mem::take(&mut conn.state.text_block) {
                conn.pipeline.pass_with(frame, Expected::Execute, ReplyAction::PassWithoutNotices);
            } else {
                conn.pipeline.pass(frame, Expected::Execute);
            }
            conn.state.block = true;
        }
        Route::Commit { chain } => return run_commit(conn, txn, frame, chain).await,
        Route::Rollback { chain } => {
            if !conn.pipeline.only_prepares() {
                txn.send(conn).await?;
            }
            if conn.state.skipping {
                return Ok(());
            }
            (txn.writes.branch, conn.state.ended) = (None, None);
            txn.binding.open_branch.roll_back(&mut conn.client);
            txn.reservations.release();
            txn.writes.counters.forget();
            txn.targets.ended();
            conn.pipeline.pass(frame, Expected::Execute);
            conn.state.set_block(chain);
            txn.send_last(conn).await?;
        }
        Route::Savepoint(name) => {
            run_savepoint(conn, txn, frame).await?;
            if let (Some(branch), false) = (&mut txn.writes.branch, conn.state.skipping) {
                branch.savepoint_nested(name.to_owned());
            }
        }
        Route::RollbackTo(name) => {
            conn.pipeline.pass(frame, Expected::Execute);
            txn.send_last(conn).await?;
            if !conn.state.skipping {
                conn.state.set_block(true);
                txn.targets.expire();
                txn.writes.reserved = None;
                txn.writes.counters.forget_within();
                if let Some(branch) = &mut txn.writes.branch {
                    branch.rollback_to(name);
                }
            }
        }
        Route::Release(name) => {
            run_savepoint(conn, txn, frame).await?;
            if let (Some(branch), false) = (&mut txn.writes.branch, conn.state.skipping) {
                branch.release_nested(name);
            }
        }

        Route::Counted(how) => {
            if txn.binding.is_bound() && conn.resource.backend.mode() != Mode::Xa {
                enlist_targets(&conn.resource, &txn.targets, prepared).await;
            }
            txn.show_statement(conn, &prepared.text);
            return run_counted(conn, txn, how, frame).await;
        }
        Route::Unparsed => return run_unparsed(conn, txn, &prepared.text, frame).await,
        Route::TemporaryFunction => return define_temporary(conn, txn, frame).await,
        Route::Refuse(what) => return txn.refuse(conn, &ClientError::unsupported(&what)).await,
        // The session runs these itself.
        Route::Control | Route::Write(_) | Route::LockingRead(_) => {}
    }
    Ok(())
}
