//! Statements outside global transactions that may commit on their way: procedures, EXECUTE, texts that nobody can cut. What was
//! written before them is asked about first, and they run behind a fence (`crate::fence`).

use super::kind;
use crate::{
    backend::Reach,
    fence::{Fence, Site},
    session::{Command, End, Failure, Session, several::may_be_several},
    wire::scan::first_word,
};
use atone_undo_log::{
    analyze::{may_commit, names_in},
    sql::SqlMode,
};
use bytes::Bytes;

impl Session {
    /// May it end the local transaction that it runs in? Functions and triggers are not allowed to.
    pub(super) async fn commits_by_itself(&self, text: &Bytes) -> bool {
        let text = self.executed(text).unwrap_or(text);
        let begins = |word: &&str| first_word(text).eq_ignore_ascii_case(word.as_bytes());
        let plain =
            kind::writes(text) || kind::is_read(text) || ["WITH", "LOAD", "EXPLAIN"].iter().any(begins);
        if plain && !may_be_several(text) {
            return false;
        }
        let settings = self.settings.clone().or_else(|| self.presumed());
        let mode = settings.as_ref().map_or_else(SqlMode::default, |settings| settings.mode);
        let schema = settings.and_then(|settings| Some(settings.schema.as_ref()?.to_lowercase()));
        let Some(names) = names_in(text, mode) else { return begins(&"CALL") || may_be_several(text) };
        may_commit(text, mode) == Some(true) || self.mysql.calls_commit(&names, schema.as_deref()).await
    }

    /// Runs such a statement.
    pub(super) async fn run_fenced(&mut self, text: &Bytes, command: Command) -> Result<(), End> {
        let reach = self.reach_of(text, &command).await?;
        let touched = std::mem::take(&mut self.touched);
        let fenced = match self.check(&touched).await? {
            Ok(()) => self.fence(reach.clone()).await,
            Err(failure) => Err(failure),
        };
        let fence = match fenced {
            Ok(fence) => fence,
            Err(failure) if self.autocommits() => return self.fail(&failure).await,
            Err(failure) => {
                self.roll_back_locally().await?;
                return self.fail(&failure.of_all()).await;
            }
        };
        if !first_word(text).eq_ignore_ascii_case(b"EXECUTE") {
            // A procedure may prepare others.
            self.prepared_in_text.clear();
        }
        // It needs no BEGIN of ours, and what stays open holds the locks of its rows: nobody comes to hold their keys.
        self.relay_behind(fence, command).await?;
        if !self.last_relayed {
            // An error does not tell whether it has left a local transaction open, which our next BEGIN would commit.
            self.ask_status(0).await?;
        }
        Ok(())
    }

    /// None: there is nothing to put it around.
    pub(super) async fn fence(&mut self, reach: Reach) -> Result<Option<Fence>, Failure> {
        if reach.is_nothing() {
            return Ok(None);
        }
        let site = Site { resource: self.resource.clone(), reach, session: self.number };
        let fenced = Box::pin(site.fence(self.lock_wait(), self.interrupt())).await;
        fenced.map(Some).map_err(|error| Failure::guarded(&error))
    }

    /// Passes a statement on as it came, and lifts its fence.
    pub(super) async fn relay_behind(&mut self, fence: Option<Fence>, command: Command) -> Result<(), End> {
        let relayed = self.relay_free(command).await;
        if let Some(fence) = fence {
            fence.lift().await;
        }
        relayed.map(drop)
    }
}
