//! Runs one intercepted statement, according to its class.

use super::{
    End, Session,
    isolation::name_cache::Retry,
    missed_rows,
    pipeline::{Expected, ReplyAction},
    prepared::Prepared,
    scan,
    statements::{ENCODING, keeps},
};
use crate::{txn::ClientError, wire::postgres::message::Message};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Counted, defines_temporary_function},
};
use std::sync::Arc;

/// A locking read whose rows cannot be identified.
const UNCLEAR: &str = "FOR UPDATE or FOR SHARE on anything but plain tables in the top-level FROM, in several clauses, or \
     within a cursor, COPY, view, routine or write,";

impl Session {
    pub async fn on_execute(&mut self, portal: &[u8], most: i32, message: &Message) -> Result<(), End> {
        let bound = self.binding.is_bound();
        self.note_first();
        self.state.last = self.client.arrived().first() == Some(&b'S');
        self.state.executed |= !self.state.block;
        let found =
            self.statements.portal(portal).map(|p| (p.prepared.clone(), p.bind.clone(), p.done.is_some()));
        let Some((prepared, bind, done)) = found else {
            self.state.unsynced = true;
            if bound && self.statements.incomplete {
                // The server may know this portal, but the proxy cannot tell what it does.
                let what = Unsupported::new("a portal whose statement the proxy has not seen");
                return self.refuse(&ClientError::unsupported(&what)).await;
            }
            if self.captures() {
                // It is a cursor declared in SQL, a read or plain write prepared in SQL, or unknown to the
                // server.
                self.begin_counting();
                self.writes.counters.rely();
            }
            let locks = self.statements.cursor_locks && self.checks_local_writes();
            if (self.reads.enabled || locks) && !self.state.failed() {
                return self.checked_cursor(&message.frame).await;
            }
            self.pipeline.pass(&message.frame, Expected::Execute);
            return Ok(());
        };
        if matches!(prepared.class(), Class::Control(_)) {
            return self.execute_control(&prepared, &bind).await;
        }
        self.state.unsynced = true;
        if let Class::Locking(Some(locking)) = prepared.class()
            && (bound
                || done
                || self.only_locks(&prepared).await? && self.plain_targets(&prepared.text, locking).await?)
        {
            return self.run_portal(portal, &prepared, &bind, (most, done)).await;
        }
        if self.is_checked(&prepared) || self.locks_opaquely(&prepared) {
            return self.checked_portal(portal, &prepared, &bind, &message.frame).await;
        }
        if !self.captures() && *prepared.class() != Class::Begin {
            self.pipeline.pass(&message.frame, Expected::Execute);
            match prepared.class() {
                // The client sends its rows next.
                Class::Counted(Counted::Copy) => self.send().await?,
                Class::Commit { chain } | Class::Rollback { chain } => self.state.set_block(*chain),
                _ => {}
            }
            return Ok(());
        }
        if let Class::Write(write) = prepared.class() {
            if !done && most == 0 && self.execute_unchecked(portal, &prepared, &message.frame) {
                return Ok(());
            }
            let table = &prepared.text[write.table.clone()];
            if bound && !done && !self.returns_images(table).await? {
                self.statement(&prepared, &message.frame).await?;
            } else if !bound && !done && !self.is_plain(table, || Retry::Execute(message.clone())).await? {
                self.counted(&Counted::Plain, &message.frame).await?;
            } else {
                return self.run_portal(portal, &prepared, &bind, (most, done)).await;
            }
        } else {
            self.statement(&prepared, &message.frame).await?;
        }
        missed_rows::note(self, &prepared, &bind).await;
        Ok(())
    }

    /// Runs a statement that is not captured and is no control statement. `frame` is its Execute message.
    pub async fn statement(&mut self, prepared: &Arc<Prepared>, frame: &[u8]) -> Result<(), End> {
        if self.state.skipping {
            return Ok(());
        }
        let ends = matches!(prepared.class(), Class::Rollback { .. } | Class::Commit { .. });
        if ends && std::mem::take(&mut self.state.text_block) {
            // The client ends the block that the proxy opened for a procedure.
            self.state.block = true;
        }
        if let (Some(why), false) = (self.state.ended.clone(), ends) {
            return self.refuse(&why).await;
        }
        if matches!(prepared.class(), Class::Read | Class::Counted(_))
            && scan::changes_names(prepared.text.as_bytes())
        {
            self.targets.forget(prepared.text.as_bytes());
        }
        // The server reports a new encoding only at the next Sync.
        let encoding = self.settings.parameters.get(ENCODING).map_or("", String::as_str);
        self.statements.recoded |=
            scan::recodes(&prepared.text) && !keeps(prepared.text.as_bytes(), ENCODING, encoding);
        self.note_cursor(prepared);
        match prepared.class() {
            Class::Empty => self.pipeline.pass(frame, Expected::Execute),
            Class::Read => {
                if self.proves_read(prepared) {
                    self.binding.open_branch.has_written |=
                        self.binding.is_bound() && self.side_effects(prepared.text.as_bytes()).writes;
                    self.begin_counting();
                }
                self.pipeline.pass(frame, Expected::Execute);
            }
            // Only the counters reveal what its functions write.
            Class::Locking(_) if self.checks_local_writes() => {
                self.statements.cursor_locks |= scan::declares(&prepared.text);
                if prepared.calls() {
                    return self.counted(&Counted::Plain, frame).await;
                }
                self.pipeline.pass(frame, Expected::Execute);
            }
            Class::Locking(_) => {
                return self.refuse(&ClientError::unsupported(&Unsupported::new(UNCLEAR))).await;
            }
            Class::Session => {
                // SET CONSTRAINTS fires deferred triggers.
                self.count_what_is_deferred().await;
                self.targets.forget(prepared.text.as_bytes());
                self.pipeline.pass(frame, Expected::Execute);
                if prepared.text.to_ascii_uppercase().contains("DEALLOCATE") {
                    self.send().await?;
                    self.writes.counters.forget_statement();
                    self.statements.forget_own();
                }
            }
            Class::ResetAll => {
                self.targets.forget(prepared.text.as_bytes());
                // RESET ALL also clears the baseline that is stored in a setting.
                self.check_counters().await?;
                if self.state.skipping {
                    return Ok(());
                }
                self.pipeline.pass(frame, Expected::Execute);
                self.send().await?;
                self.writes.counters.forget_within();
                // A pool's reset ends the binding. The global transaction continues.
                if !self.state.skipping && !self.state.block && self.writes.branch.is_none() {
                    self.binding.unbind();
                }
            }
            Class::DiscardAll => {
                self.targets.forget(prepared.text.as_bytes());
                self.pipeline.pass(frame, Expected::Execute);
                self.send().await?;
                if !self.state.skipping {
                    // A pool's reset ends the binding. The global transaction continues.
                    self.writes.counters.forget_statement();
                    self.statements.clear();
                    self.binding.unbind();
                }
            }
            Class::Begin => {
                if self.skip_locked.is_first {
                    // Nothing ran before this block.
                    self.state.executed = false;
                }
                if std::mem::take(&mut self.state.text_block) {
                    self.pipeline.give(frame, Expected::Execute, ReplyAction::Silently);
                } else {
                    self.pipeline.pass(frame, Expected::Execute);
                }
                self.state.block = true;
            }
            Class::Commit { chain } => return self.commit(frame, *chain).await,
            Class::Rollback { chain } => {
                if !self.pipeline.only_prepares() {
                    self.send().await?;
                }
                if self.state.skipping {
                    return Ok(());
                }
                (self.writes.branch, self.state.ended) = (None, None);
                self.binding.open_branch.roll_back(&mut self.client);
                self.writes.counters.forget();
                self.targets.ended();
                self.pipeline.pass(frame, Expected::Execute);
                self.state.set_block(*chain);
                self.send_last().await?;
            }
            Class::Savepoint(name) => {
                self.mark(frame).await?;
                if let (Some(branch), false) = (&mut self.writes.branch, self.state.skipping) {
                    branch.savepoint_nested(name.clone());
                }
            }
            Class::RollbackTo(name) => {
                self.pipeline.pass(frame, Expected::Execute);
                self.send_last().await?;
                if !self.state.skipping {
                    self.state.set_block(true);
                    self.targets.forget(b"ROLLBACK");
                    self.writes.counters.forget_within();
                    if let Some(branch) = &mut self.writes.branch {
                        branch.rollback_to_nested(name);
                    }
                }
            }
            Class::Release(name) => {
                self.mark(frame).await?;
                if let (Some(branch), false) = (&mut self.writes.branch, self.state.skipping) {
                    branch.release_nested(name);
                }
            }
            Class::Counted(_) if prepared.locks_within() && !self.checks_local_writes() => {
                return self.refuse(&ClientError::unsupported(&Unsupported::new(UNCLEAR))).await;
            }
            Class::Counted(how) => {
                self.show_statement(&prepared.text);
                return self.counted(how, frame).await;
            }
            // The server would accept it, and nothing would be joined.
            Class::Unsupported(what @ Unsupported::Control(_)) if scan::sets(&prepared.text) => {
                return self.refuse(&ClientError::unsupported(what)).await;
            }
            Class::Unsupported(_)
                if self.checks_local_writes()
                    && (self.writes.may_have_written() || self.state.block)
                    && scan::prepares_transaction(&prepared.text) =>
            {
                return self.commit(frame, false).await;
            }
            Class::Unsupported(_) if self.checks_local_writes() => {
                return self.run_unparsed(&prepared.text, frame).await;
            }
            Class::Unsupported(_) if defines_temporary_function(prepared.text.as_bytes()) => {
                return self.define_temporary(frame).await;
            }
            Class::Unsupported(what) => return self.refuse(&ClientError::unsupported(what)).await,
            // A write whose rows are not returned. The callers handle all others.
            Class::Write(_) => {
                self.show_statement(&prepared.text);
                return self.counted(&Counted::Plain, frame).await;
            }
            Class::Control(_) => {}
        }
        Ok(())
    }
}
