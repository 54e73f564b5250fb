//! Passing a client's commands on, and what the answers say of its local transaction.

use super::{
    Command, End, QueryResult, Session,
    relay::{self, Relayed},
    tracking,
};
use crate::{
    txn::ClientError,
    wire::mysql::{capability, changes, command, packet, scan},
};

/// Where the data begins that is sent ahead of an execution.
const LONG_DATA: usize = 7;

impl Session {
    /// Passes a command on and its reply back.
    pub async fn relay(&mut self, command: Command) -> Result<Relayed, End> {
        self.server.restore_multi_statements(&command.payload).await?;
        self.server.send(&command.frames).await?;
        self.relay_reply(command).await
    }

    /// Passes on what answers a command that was sent.
    pub async fn relay_reply(&mut self, command: Command) -> Result<Relayed, End> {
        let relayed = relay::relay_reply(&mut self.client, &mut self.server, &command).await?;
        self.note_counts(&command, relayed.outcome.error.is_some());
        self.observe_reply(&relayed).await?;
        if relayed.outcome.error.is_none() {
            self.note_opened(&command);
        }
        Ok(relayed)
    }

    /// After a command of the client's FOUND_ROWS() is what the server says again, unless it left it as it was.
    pub fn note_counts(&mut self, command: &Command, failed: bool) {
        if self.server.found.is_none() || failed {
            return;
        }
        let keeps = match command.code() {
            command::QUERY | command::STMT_EXECUTE => self
                .text_of(command)
                .is_some_and(|text| scan::keeps_found(&text, self.frontend.mysql.is_mariadb())),
            code => matches!(code, command::PING | command::INIT_DB | command::STMT_RESET),
        };
        if !keeps {
            self.server.found = None;
        }
    }

    /// What a reply said.
    pub async fn observe_reply(&mut self, relayed: &Relayed) -> Result<(), End> {
        // That nothing is open is told by MySQL after a deadlock to everybody.
        self.state.tracked |= relayed.outcome.transaction.is_some_and(|state| state != tracking::NONE);
        if let Some(status) = relayed.outcome.status {
            self.state.status = status;
            self.state.unverified_error = None;
        }
        match relayed.outcome.error {
            Some(code) => self.check_local_transaction(code).await,
            None => Ok(()),
        }
    }

    /// After an error: some (a deadlock, a lock wait with innodb_rollback_on_timeout, a full lock table) roll back the
    /// whole local transaction, and the next write would then commit by itself, unprotected. ERR packets carry no
    /// status; the answer to a ping does, and leaves the diagnostics alone.
    pub async fn check_local_transaction(&mut self, code: u16) -> Result<(), End> {
        let deadlock_error = self.server.deadlock_error.take();
        let open = self.state.in_transaction();
        // Without autocommit the first statement has opened one, which an error does not tell.
        if let Some(failure) = deadlock_error.filter(|_| open || !self.state.autocommit()) {
            return self.abort_deadlock_victim(failure).await;
        }
        if !open {
            return Ok(());
        }
        if !self.binding.is_bound() {
            // Asked for when it matters.
            self.state.unverified_error = self.resource.checks_writes.then_some(code);
            return Ok(());
        }
        self.refresh_status(code).await
    }

    /// Is the local transaction still open?
    pub async fn refresh_status(&mut self, code: u16) -> Result<(), End> {
        let ping = packet::frames(&[command::PING], 0).0;
        let QueryResult::Ok(ok, payload) = self.server.run_raw(&ping).await? else {
            return Err(End::Done);
        };
        // The client's next answer would have said it.
        self.server.tracked.must_report |= changes::transaction(&payload, &ok).is_some();
        if ok.status & capability::IN_TRANS == 0 {
            self.branch = None;
            self.local_writes.clear();
            if self.binding.is_bound() {
                self.state.aborted =
                    Some(ClientError::rolled_back(&format!("the database did it with error {code}")));
            }
        }
        self.state.status = ok.status;
        Ok(())
    }

    /// A command too large to hold, outside a global transaction.
    pub async fn relay_large(&mut self, length: usize) -> Result<(), End> {
        let beginning = packet::HEADER + LONG_DATA;
        self.client.fill_to(beginning).await?;
        let payload = &self.client.arrived()[packet::HEADER..beginning];
        if payload[0] == command::STMT_SEND_LONG_DATA {
            self.statements.too_long(payload);
        } else {
            // Of one that is prepared only the server knows the number.
            self.statements.note(payload);
            // What it does to the session is not looked for: the worst is assumed.
            self.settings.note_effect(scan::Effect::Everything, None);
            self.statements.by_name.clear();
            self.statements.forget_types();
            self.server.found = None;
        }
        let relayed = relay::relay_large(&mut self.client, &mut self.server, length).await?;
        self.observe_reply(&relayed).await
    }
}
