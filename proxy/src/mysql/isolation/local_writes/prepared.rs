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
        Answer, Command, End, Session, Settings, capture::plan::Plan, interrupt::INTERRUPTED,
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
        alone: bool,
    ) -> Result<Option<Ran>, End> {
        let begin = alone.then(|| BEGIN.to_owned());
        let asks = self.settings.current.is_none().then(|| self.question(None));
        let asked = asks.is_some();
        let ours = begin.into_iter().chain(asks).chain(plan.questions()).chain(plan.image.clone());
        let ours: Vec<String> = ours.collect();
        if ours.is_empty() {
            return self.run_whole(command, plan, alone).await.map(Some);
        }
        // Without autocommit nothing commits by itself, and before its first statement no local transaction is open.
        let latches = if alone || self.state.in_transaction() { LATCHES } else { 0 };
        let look = look(plan, settings.auto_increment_increment).filter(|_| alone && !self.state.tracked);
        let mut before: Vec<&str> = ours.iter().map(String::as_str).collect();
        let found = with_found(&mut before, self.backside.found);
        let mut all = self.backside.frames_of(&before);
        all.extend(self.backside.frames_of(&[LATCH; LATCHES][..latches]));
        all.extend(&command.frames[..]);
        all.extend(look.as_ref().map(|look| self.questions_behind(look)).unwrap_or_default());
        self.backside.executed |= command.code() == command::STMT_EXECUTE;
        self.backside.write(&all).await?;

        let mut answers = self.backside.answers(before.len()).await?;
        let found = found.map(|at| answers.remove(at));
        if asked {
            self.hear_settings(answers.remove(usize::from(alone)));
        }
        let failed = answers.iter().find_map(error).cloned();
        // It would wait for the same row for as long again.
        let interrupted =
            failed.as_ref().is_some_and(|error| error.code == TIMED_OUT) && self.stop_waiting().await;
        let latched = self.backside.answers(latches).await?;
        let own = self.backside.only_answer().await?;
        if let Answer::Error(error) = &own
            && error.code == TOO_LARGE
        {
            // The server has hung up.
            return Ok(Some(Ran::Failed(error.clone(), None)));
        }
        let behind = match look {
            Some(look) => Some(self.answers_behind(look.len()).await?),
            None => None,
        };
        if let Some(found) = found {
            // What was asked behind the statement counts the rows of our own questions.
            self.backside.found = None;
            self.backside.note_found(found);
        }
        if interrupted {
            // It may have come too late for the statement, and is not to hit the next.
            self.backside.run_raw(&packet::frames(&[command::PING], 0).0).await?;
        }
        let barred = latched.iter().any(|answer| matches!(answer, Answer::Ok(..)));
        match (own, failed) {
            (Answer::Ok(ok, payload), _) if latches > 0 && ok.status & IN_TRANS == 0 => {
                self.passed_unasked();
                self.state.status = ok.status;
                self.tell(&payload).await.map(|()| None)
            }
            (Answer::Ok(ok, payload), _) => {
                self.state.status = ok.status;
                let mut questions = answers.split_off(usize::from(alone));
                let image = if plan.image.is_some() { questions.pop() } else { None };
                Ok(Some(Ran::Done { ok, payload, seen: Seen { questions, image, behind } }))
            }
            // The local transaction was over before.
            (Answer::Error(error), None) if barred && error.code == READ_ONLY => {
                self.roll_back_locally().await?;
                Ok(Some(Ran::Unreadable))
            }
            // What failed was ours, and the client's statement would have met the same.
            (Answer::Error(error), Some(first))
                if barred && error.code == READ_ONLY || interrupted && error.code == INTERRUPTED =>
            {
                if barred && !alone {
                    // The latch would hold for the client's next statement too.
                    self.backside.roll_back().await?;
                }
                self.leave(&first).await?;
                Ok(Some(Ran::Failed(first, None)))
            }
            (Answer::Error(error), _) => Ok(Some(Ran::Failed(error, behind.and_then(|behind| behind.told)))),
            (Answer::Rows(_) | Answer::TooMany, _) => Err(End::Done),
        }
    }

    /// Interrupts what runs now; was that sent?
    async fn stop_waiting(&self) -> bool {
        let Some(server) = &self.backside.identity else { return false };
        match timeout(STOP_LIMIT, self.frontend.mysql.interrupt(self.backside.id, server)).await {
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
        let said = format!("{signal} '{state}' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = _utf8mb4 {text}");
        self.backside.ask_one(&said).await.map(drop)
    }
}

fn error(answer: &Answer) -> Option<&ServerError> {
    match answer {
        Answer::Error(error) => Some(error),
        _ => None,
    }
}
