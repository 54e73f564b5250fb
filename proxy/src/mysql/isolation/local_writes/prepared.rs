//! A prepared local write, pipelined with the queries that must precede it.
//!
//! An execution cannot join a multi-statement, and the server runs it even if the commands before it failed.
//! After a killed BEGIN or a deadlock, the write would autocommit unchecked. A [`LATCH`] in between prevents
//! that.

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

/// In a transaction this fails (1568) without effect. Outside one it makes the next statement read-only
/// (1792).
const LATCH: &str = "SET TRANSACTION READ ONLY";
/// It is repeated because on MariaDB one KILL QUERY can hit the BEGIN and another the latch.
const LATCHES: usize = 2;

/// The write's error if a latch took effect.
const READ_ONLY: u16 = 1792;
/// Lock wait timeout.
const TIMED_OUT: u16 = 1205;
/// The maximum length of a SIGNAL message, in characters.
const SIGNALLED: usize = 128;
/// Timeout of an interrupt.
const STOP_LIMIT: Duration = Duration::from_secs(2);

impl Session {
    /// Runs a write that was planned with `settings`. `None`: the client already has its reply.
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
        // Without autocommit nothing commits by itself, and no transaction is open before the first
        // statement.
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
        // The write would wait for the same row a second time.
        let interrupted =
            failed.as_ref().is_some_and(|error| error.code == TIMED_OUT) && self.stop_waiting().await;
        let latched = self.server.results(latches).await?;
        let own = self.server.single_result().await?;
        if let QueryResult::Error(error) = &own
            && error.code == TOO_LARGE
        {
            // The server has closed the connection.
            return Ok(Some(Ran::Failed(error.clone(), None)));
        }
        let behind = match look {
            Some(look) => Some(self.trailing_results(look.len()).await?),
            None => None,
        };
        if let Some(found) = found {
            // The trailing FOUND_ROWS() query counted the rows of the proxy's own queries.
            self.server.found = None;
            self.server.note_found(found);
        }
        if interrupted {
            // The interrupt may have missed the statement. A ping absorbs it.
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
            // The transaction had already ended.
            (QueryResult::Error(error), None) if barred && error.code == READ_ONLY => {
                self.roll_back_local().await?;
                Ok(Some(Ran::Unreadable))
            }
            // The proxy's query failed, and the client's statement would have hit the same error.
            (QueryResult::Error(error), Some(first))
                if barred && error.code == READ_ONLY || interrupted && error.code == INTERRUPTED =>
            {
                if barred && !autocommit {
                    // The latch would also apply to the client's next statement.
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

    /// Interrupts the running statement. Returns true if the interrupt may have been sent.
    async fn stop_waiting(&self) -> bool {
        let Some(server_identity) = &self.server.identity else { return false };
        match timeout(STOP_LIMIT, self.frontend.mysql.interrupt(self.server.id, server_identity)).await {
            Ok(Err(why)) => {
                tracing::warn!(
                    resource = self.resource.backend.name(),
                    "cannot interrupt a statement, which will wait for its row lock again: {why}"
                );
                false
            }
            // After a timeout it may still arrive.
            Ok(Ok(())) | Err(_) => true,
        }
    }

    /// Raises `error` on the server again, so that SHOW WARNINGS returns it instead of later errors.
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
