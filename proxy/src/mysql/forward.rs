//! Forwards a client's commands, and follows the transaction state in the replies.

use super::{
    Command, End, QueryResult, Session,
    relay::{self, Relayed},
    tracking,
};
use crate::{
    txn::ClientError,
    wire::mysql::{capability, changes, command, packet, scan},
};

/// The offset of the data in COM_STMT_SEND_LONG_DATA.
const LONG_DATA: usize = 7;
/// ER_LOCK_DEADLOCK.
const DEADLOCK: u16 = 1213;

impl Session {
    /// Relays a command and its reply.
    pub async fn relay(&mut self, command: Command) -> Result<Relayed, End> {
        self.server.restore_multi_statements(&command.payload).await?;
        self.server.send(&command.frames).await?;
        self.relay_reply(command).await
    }

    /// Relays the reply to a command that was already sent.
    pub async fn relay_reply(&mut self, command: Command) -> Result<Relayed, End> {
        let relayed = relay::relay_reply(&mut self.client, &mut self.server, &command).await?;
        self.note_counts(&command, relayed.outcome.error.is_some());
        self.observe_reply(&relayed).await?;
        if relayed.outcome.error.is_none() {
            self.note_opened(&command);
        }
        Ok(relayed)
    }

    /// Drops the saved FOUND_ROWS() unless the client's command leaves it unchanged.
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

    /// Updates the session state from a relayed reply.
    pub async fn observe_reply(&mut self, relayed: &Relayed) -> Result<(), End> {
        // With tracking off, MySQL still reports BEGIN and the end by a deadlock. Both touch only the first flag.
        self.state.tracked |=
            relayed.outcome.transaction.is_some_and(|state| state[1..] != tracking::NONE[1..]);
        if let Some(status) = relayed.outcome.status {
            self.state.status = status;
            self.state.unverified_error = None;
        }
        match relayed.outcome.error {
            Some(code) => self.check_local_transaction(code).await,
            None => Ok(()),
        }
    }

    /// Finds out whether an error rolled back the whole local transaction.
    ///
    /// A deadlock, a full lock table, or a lock wait with `innodb_rollback_on_timeout` does. The next write
    /// would then autocommit unprotected. ERR packets carry no status flags, but a ping returns them and
    /// preserves the diagnostics.
    pub async fn check_local_transaction(&mut self, code: u16) -> Result<(), End> {
        let deadlock_error = self.server.deadlock_error.take();
        let open = self.state.in_transaction();
        // Without autocommit the first statement opens a transaction, which its error does not show.
        if let Some(failure) = deadlock_error.filter(|_| open || !self.state.autocommit()) {
            return self.abort_deadlock_victim(failure).await;
        }
        if !open {
            return Ok(());
        }
        if !self.binding.is_bound() {
            // The status is queried when it next matters.
            self.state.unverified_error = Some(code);
            return Ok(());
        }
        self.refresh_status(code).await
    }

    /// Pings the server to learn whether the local transaction is still open.
    pub async fn refresh_status(&mut self, code: u16) -> Result<(), End> {
        let ping = packet::frames(&[command::PING], 0).0;
        let QueryResult::Ok(mut ok, payload) = self.server.run_raw(&ping).await? else {
            return Err(End::Done);
        };
        // The client's next reply would have carried this state change.
        self.server.tracked.must_report |= changes::transaction(&payload, &ok).is_some();
        // After a deadlock an XA transaction stays, and can only be rolled back.
        if self.server.xa.is_some()
            && (ok.status & capability::IN_TRANS == 0 || code == DEADLOCK)
            && let QueryResult::Ok(ended, _) = self.server.roll_back().await?
        {
            ok = ended;
        }
        if ok.status & capability::IN_TRANS == 0 {
            self.branch = None;
            self.local_writes.clear();
            if self.binding.is_bound() {
                self.state.aborted =
                    Some(ClientError::rolled_back(&format!("by the database, after error {code}")));
            }
        }
        self.state.status = ok.status;
        Ok(())
    }

    /// Streams a large command outside a global transaction.
    pub async fn relay_large(&mut self, length: usize) -> Result<(), End> {
        let beginning = packet::HEADER + LONG_DATA;
        self.client.fill_to(beginning).await?;
        let payload = &self.client.arrived()[packet::HEADER..beginning];
        if payload[0] == command::STMT_SEND_LONG_DATA {
            self.statements.too_long(payload);
        } else {
            // For a large COM_STMT_PREPARE, only the server knows the statement id.
            self.statements.note(payload);
            // The command is not inspected, so assume that it changes everything.
            self.settings.note_effect(scan::Effect::Everything, None);
            self.statements.by_name.clear();
            self.statements.forget_types();
            self.server.found = None;
        }
        let relayed = relay::relay_large(&mut self.client, &mut self.server, length).await?;
        self.observe_reply(&relayed).await
    }
}
