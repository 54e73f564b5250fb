//! A prepared write, in one message with what must be asked before it.
//!
//! What is prepared cannot stand in one text with our questions, and a server runs a message whatever became of the one before it.
//! Behind a BEGIN that was killed, or behind a deadlock, which ends the local transaction, the write would commit by itself,
//! unasked. So there is a [`LATCH`] in between.

use super::{
    begin::BEGIN,
    entries::Seen,
    trailing::look,
    write::{Ran, TOO_LARGE},
};
use crate::{
    mysql::{
        Command, End, QueryResult, Session, Settings, capture::plan::Plan, interrupt::INTERRUPTED,
        server::with_found,
    },
    txn::ServerError,
    wire::mysql::{capability::IN_TRANS, command, packet},
};
use atone_undo_log::mysql::sql::hex;
use std::{io, time::Duration};
use tokio::time::timeout;

/// In a local transaction the server refuses it (1568), and all stays as it is. Where none is open, the next statement, which would
/// commit by itself, may not write (1792).
const LATCH: &str = "SET TRANSACTION READ ONLY";
/// So often it is said: on MariaDB a KILL QUERY can hit a BEGIN, and another the latch behind it.
const LATCHES: usize = 2;

/// What a write is told behind a latch that was not refused.
const READ_ONLY: u16 = 1792;
/// A row lock was not free in time.
const TIMED_OUT: u16 = 1205;
/// No longer a message can be signalled, in characters.
const SIGNALLED: usize = 128;
/// How long an interruption may take.
const STOP_LIMIT: Duration = Duration::from_secs(2);

impl Session {
    /// Planned by these settings. None: the client has been answered.
    pub async fn run_apart(
        &mut self,
        plan: &Plan,
        command: &Command,
        settings: &Settings,
        autocommit: bool,
    ) -> Result<Option<Ran>, End> {
        let begin = autocommit.then(|| BEGIN.to_owned());
        let asks = self.settings.current.is_none().then(|| self.settings_query(None));
        let asked = asks.is_some();
        let ours = begin.into_iter().chain(asks).chain(plan.key_queries()).chain(plan.image.clone());
        let ours: Vec<String> = ours.collect();
        if ours.is_empty() {
            return self.run_whole(command, plan, autocommit).await.map(Some);
        }
        // Without autocommit nothing commits by itself, and before its first statement no local transaction is open.
        let latches = if autocommit || self.state.in_transaction() { LATCHES } else { 0 };
        let look =
            look(plan, settings.auto_increment_increment).filter(|_| autocommit && !self.state.tracked);
        let mut before: Vec<&str> = ours.iter().map(String::as_str).collect();
        let found = with_found(&mut before, self.server.found);
        let mut all = self.server.frames_of(&before);
        all.extend(self.server.frames_of(&[LATCH; LATCHES][..latches]));
        all.extend(&command.frames[..]);
        all.extend(look.as_ref().map(|look| self.trailing_queries(look)).unwrap_or_default());
        self.server.executed |= command.code() == command::STMT_EXECUTE;
        self.server.write(&all).await?;

        let mut results = self.server.results(before.len()).await?;
        let found = found.map(|at| results.remove(at));
        if asked {
            self.store_settings(results.remove(usize::from(autocommit)));
        }
        let failed = results.iter().find_map(error).cloned();
        // It would wait for the same row for as long again.
        let interrupted =
            failed.as_ref().is_some_and(|error| error.code == TIMED_OUT) && self.stop_waiting().await;
        let latched = self.server.results(latches).await?;
        let own = self.server.single_result().await?;
        if let QueryResult::Error(error) = &own
            && error.code == TOO_LARGE
        {
            // The server has hung up.
            return Ok(Some(Ran::Failed(error.clone(), None)));
        }
        let behind = match look {
            Some(look) => Some(self.trailing_results(look.len()).await?),
            None => None,
        };
        if let Some(found) = found {
            // What was asked behind the statement counts the rows of our own questions.
            self.server.found = None;
            self.server.note_found(found);
        }
        if interrupted {
            // It may have come too late for the statement, and is not to hit the next.
            self.server.run_raw(&packet::frames(&[command::PING], 0).0).await?;
        }
        let barred = latched.iter().any(|result| matches!(result, QueryResult::Ok(..)));
        match (own, failed) {
            (QueryResult::Ok(ok, payload), _) if latches > 0 && ok.status & IN_TRANS == 0 => {
                self.log_unchecked_commit();
                self.state.status = ok.status;
                self.send_reply(&payload).await.map(|()| None)
            }
            (QueryResult::Ok(ok, payload), _) => {
                self.state.status = ok.status;
                let mut key_queries = results.split_off(usize::from(autocommit));
                let image = if plan.image.is_some() { key_queries.pop() } else { None };
                Ok(Some(Ran::Done { ok, payload, seen: Seen { key_queries, image, behind } }))
            }
            // The local transaction was over before.
            (QueryResult::Error(error), None) if barred && error.code == READ_ONLY => {
                self.roll_back_local().await?;
                Ok(Some(Ran::Unreadable))
            }
            // What failed was ours, and the client's statement would have met the same.
            (QueryResult::Error(error), Some(first))
                if barred && error.code == READ_ONLY || interrupted && error.code == INTERRUPTED =>
            {
                if barred && !autocommit {
                    // The latch would hold for the client's next statement too.
                    self.server.roll_back().await?;
                }
                self.leave(&first).await?;
                Ok(Some(Ran::Failed(first, None)))
            }
            (QueryResult::Error(error), _) => {
                Ok(Some(Ran::Failed(error, behind.and_then(|behind| behind.reply))))
            }
            (QueryResult::Rows(_) | QueryResult::TooMany, _) => Err(End::Done),
        }
    }

    /// Interrupts what runs now; was that sent?
    async fn stop_waiting(&self) -> bool {
        let Some(server_identity) = &self.server.identity else { return false };
        match timeout(STOP_LIMIT, self.frontend.mysql.interrupt(self.server.id, server_identity)).await {
            Ok(Err(why)) => {
                tracing::warn!(resource = self.resource.backend.name(), "a statement waits twice: {why}");
                false
            }
            // It may still be sent.
            Ok(Ok(())) | Err(_) => true,
        }
    }

    /// Has the server tell of this error, and not of those behind it, when the client asks for warnings.
    pub async fn leave(&mut self, error: &ServerError) -> io::Result<()> {
        if error.message().chars().count() > SIGNALLED {
            return Ok(());
        }
        let state = error.payload.get(4..9).and_then(|state| std::str::from_utf8(state).ok());
        let (state, text) = (state.unwrap_or("HY000"), hex(error.message().as_bytes()));
        let (code, signal) = (error.code, "SIGNAL SQLSTATE");
        let statement_text =
            format!("{signal} '{state}' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = _utf8mb4 {text}");
        self.server.query_one(&statement_text).await.map(drop)
    }
}

fn error(result: &QueryResult) -> Option<&ServerError> {
    match result {
        QueryResult::Error(error) => Some(error),
        _ => None,
    }
}
