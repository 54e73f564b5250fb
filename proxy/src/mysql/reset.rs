//! COM_RESET_CONNECTION and COM_CHANGE_USER. The proxy resets its session state once the server has reset its
//! own.

use super::{
    Command, End, QueryResult, Session,
    auth::{AuthExchange, AuthOutcome, legs},
    prepared::Statements,
};
use crate::{
    txn::ClientError,
    wire::mysql::{auth::Method, capability, command, greeting, packet, scan},
};

impl Session {
    pub async fn reset(&mut self, command: Command) -> Result<(), End> {
        self.server.give_back_multi_statements().await?;
        self.binding.open_branch.roll_back(&mut self.client);
        let statement_text = command.payload.clone();
        let relayed = self.relay(command).await?;
        if relayed.outcome.error.is_none() {
            self.forget();
            self.settings.note_effect(scan::Effect::Everything, Some(&statement_text));
        }
        Ok(())
    }

    pub async fn change_user(&mut self, command: Command) -> Result<(), End> {
        // User, password and schema are separated by NUL bytes.
        let schema = |w: &[u8]| w.eq_ignore_ascii_case(b"\0atone\0");
        if command.payload.windows(7).any(schema) {
            return self.fail(&ClientError::reserved_schema()).await;
        }
        let plugin = greeting::plugin_of_change_user(&command.payload).unwrap_or_default();
        let method = Method::new(plugin, self.server.auth_method.nonce());
        if !method.first_may_pass(legs(&self.frontend, &self.client, &self.server.packets)) {
            return self.fail(&ClientError::cleartext_password_refused()).await;
        }
        self.server.auth_method = method;
        self.server.give_back_multi_statements().await?;
        let exchange = AuthExchange {
            frontend: &self.frontend,
            client: &mut self.client,
            to_client: 1,
            database: &mut self.server.packets,
            to_database: 1,
            capabilities: self.server.capabilities,
            method: &mut self.server.auth_method,
        };
        match Box::pin(exchange.run(&command.frames, &command.payload[1..])).await? {
            AuthOutcome::Accepted(status) => {
                self.state.status = status;
                self.binding.activity().set_account(&command.payload[1..]);
            }
            AuthOutcome::Refused => self.state.status = self.status_when_refused().await?,
            AuthOutcome::Failed => return Err(End::Done),
        }
        self.forget();
        self.settings.forget();
        self.settings.note_effect(scan::Effect::Everything, None);
        Ok(())
    }

    /// After a failed COM_CHANGE_USER, MariaDB keeps the old account with a reset session, and MySQL
    /// disconnects. ERR packets carry no status flags.
    async fn status_when_refused(&mut self) -> Result<u16, End> {
        let ping = packet::frames(&[command::PING], 0).0;
        match self.server.run_raw(&ping).await {
            Ok(QueryResult::Ok(ok, _)) if ok.status & capability::IN_TRANS == 0 => Ok(ok.status),
            _ => Err(End::Done),
        }
    }

    fn forget(&mut self) {
        self.binding.unbind();
        (self.branch, self.state.aborted) = (None, None);
        (self.statements, self.state.tables_locked, self.diagnostics.saved) =
            (Statements::default(), false, None);
        self.local_writes.clear();
        self.joining.written = false;
        (self.server.xa, self.beginning) = (None, super::xa::Beginning::default());

        self.server.server_multi = None;
    }
}
