//! Statements that may commit internally: procedures, EXECUTE, and multi-statements that cannot be split.
//! Earlier writes are checked first, and the statement runs behind a fence (`crate::isolation::fence`).

use super::kind;
use crate::{
    backend::Reach,
    isolation::fence::Fence,
    mysql::{Command, End, Session, multi_statement::may_be_multi_statement},
    txn::ClientError,
    wire::mysql::scan::first_word,
};
use atone_undo_log::mysql::{
    analyze::{may_commit, names_in},
    sql::SqlMode,
};
use bytes::Bytes;

impl Session {
    /// Whether the statement may end the transaction that it runs in.
    pub async fn commits_by_itself(&self, text: &Bytes) -> bool {
        let settings = self.settings.current.clone().or_else(|| self.predicted());
        let mode = settings.as_ref().map_or_else(SqlMode::default, |settings| settings.mode);
        if may_be_multi_statement(text) && settings.as_ref().is_some_and(|settings| !settings.readable(text))
        {
            return self.server.multi_statements;
        }
        let run_multi_statement = may_be_multi_statement(text) && !kind::ends_plainly(text, mode);
        if !run_multi_statement && self.stays_within(text) {
            return false;
        }
        let text = self.executed(text).unwrap_or(text);
        let schema = settings.and_then(|settings| Some(settings.schema.as_ref()?.to_lowercase()));
        let Some(names) = names_in(text, mode) else {
            return run_multi_statement || first_word(text).eq_ignore_ascii_case(b"CALL");
        };
        may_commit(text, mode) == Some(true)
            || self.frontend.mysql.calls_commit(&names, schema.as_deref()).await
    }

    /// Whether this is one read or write, or the EXECUTE of one. Its functions and triggers can neither
    /// commit nor prepare.
    pub fn stays_within(&self, text: &Bytes) -> bool {
        let word = first_word(self.named_by(text).map_or(text, |(_, prepared)| prepared));
        let verbs = "SELECT WITH INSERT UPDATE DELETE REPLACE LOAD DO SHOW EXPLAIN";
        verbs.split(' ').any(|verb| word.eq_ignore_ascii_case(verb.as_bytes()))
    }

    /// Runs a statement behind a fence.
    pub async fn run_fenced(&mut self, text: &Bytes, command: Command) -> Result<(), End> {
        let reach = self.reach_of(text, &command).await?;
        let fence = match self.check_and_fence(reach.clone()).await? {
            Ok(fence) => fence,
            Err(failure) => return self.fail(&failure).await,
        };
        self.invalidate_prepared(text, &reach);
        // It needs no BEGIN and no later check: anything left uncommitted keeps its row locks, so nobody can
        // lock those rows globally.
        self.relay_fenced(fence, command).await?;
        if !self.state.last_relayed {
            // An error does not show whether a transaction is still open, which the proxy's next BEGIN would
            // commit.
            self.refresh_status(0).await?;
        }
        Ok(())
    }

    /// Checks the writes so far and raises a fence. If either fails, the local transaction is rolled back.
    pub async fn check_and_fence(&mut self, reach: Reach) -> Result<Result<Option<Fence>, ClientError>, End> {
        if let Err(failure) = self.check_so_far().await? {
            return Ok(Err(failure));
        }
        match self.fence(reach).await {
            Err(failure) if !self.state.autocommits() => {
                self.roll_back_local().await?;
                Ok(Err(failure.for_whole_transaction()))
            }
            fenced => Ok(fenced),
        }
    }

    /// Raises a fence. `None`: the statement reaches no table.
    pub async fn fence(&mut self, reach: Reach) -> Result<Option<Fence>, ClientError> {
        if reach.is_nothing() {
            return Ok(None);
        }
        let site = self.resource.fence_site(reach, self.server.id);
        let fenced = Box::pin(site.fence(self.lock_wait(), self.interrupt())).await;
        fenced.map(Some).map_err(|error| ClientError::local_write_check(&error))
    }

    /// Relays a statement, then lifts its fence.
    pub async fn relay_fenced(&mut self, fence: Option<Fence>, command: Command) -> Result<(), End> {
        let relayed = self.relay_local(command).await;
        self.lift(fence, relayed.map(drop)).await
    }

    /// Lifts the fence once the statement has ended, whatever the result of relaying it.
    pub async fn lift(&mut self, fence: Option<Fence>, relayed: Result<(), End>) -> Result<(), End> {
        if let Some(fence) = fence {
            if relayed.is_err() {
                // The statement keeps running without its client.
                self.server.packets.close_and_wait().await;
            }
            fence.lift().await;
        }
        relayed
    }
}
