//! A session at the level of the protocol: it relays commands, sends replies and follows the server's state. It knows
//! nothing of global transactions or write sets.

use super::{
    Frontend, QueryResult, ServerConnection, Settings,
    diagnostics::DiagnosticsArea,
    prepared::Statements,
    relay,
    relay::Relayed,
    session_settings::SessionSettings,
    state::ProtocolState,
    statement::{
        kind,
        parts::{Parts, may_be_multi_statement},
    },
    tracking,
    transaction_start::{TransactionStart, note_opened},
};
use crate::{
    isolation::{ddl_queue::QueuedDdl, reservations::Reservations},
    net::{Packets, route::Origin},
    resource::Resource,
    txn::ClientError,
    wire::mysql::{
        capability, capability::FOUND_ROWS as COUNTS_FOUND, changes, command, packet, params,
        reply::OkPacket, scan,
    },
};
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::Verb,
        sql::{SqlMode, stream},
    },
};
use bytes::Bytes;
use std::{io, sync::Arc, time::Duration};

/// The size limit for a statement in a global transaction.
pub const STATEMENT_LIMIT: usize = 64 << 20;
/// ER_LOCK_DEADLOCK.
pub const DEADLOCK: u16 = 1213;
const DUPLICATE_KEY: u16 = 1062;

/// Why a session ended.
#[derive(Debug)]
pub enum End {
    /// The client quit or disconnected, or the proxy is shutting down.
    Done,
    /// An I/O error.
    Broken(io::Error),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// A complete client command.
#[derive(Clone)]
pub struct Command {
    /// Its frames as received.
    pub frames: Bytes,
    pub payload: Bytes,
}

impl Command {
    pub fn new(payload: Vec<u8>) -> Self {
        Self { frames: packet::frames(&payload, 0).0.into(), payload: payload.into() }
    }

    pub fn code(&self) -> u8 {
        self.payload.first().copied().unwrap_or_default()
    }
}

/// What is left to do after a stage has seen a command.
pub enum Next {
    /// The client has its reply.
    Done,
    /// The stage has no part in it.
    Pass(Command),
    /// It is a multi-statement, whose statements run one by one.
    Split(Parts, Command),
}

/// Both sockets of a session, and what the proxy knows of the server's side of it.
pub struct Connection {
    pub resource: Arc<Resource>,
    pub frontend: Arc<Frontend>,
    pub client: Packets,
    pub origin: Origin,
    pub server: ServerConnection,
    pub state: ProtocolState,
    pub settings: SessionSettings,
    pub statements: Statements,
    pub diagnostics: DiagnosticsArea,
    pub transaction_start: TransactionStart,
    pub reservations: Reservations,
    /// Keeps global transactions from the tables of its LOCK TABLES … WRITE.
    pub table_lock: Option<Box<QueuedDdl>>,
    /// What the running autocommit write reads at `read_committed`.
    pub sources: Option<super::rows_read::Sources>,
}

impl Connection {
    /// The offset of the SQL text in a COM_QUERY.
    pub fn text_at(&self, command: &Command) -> Option<usize> {
        params::query_text(&command.payload, self.server.has_attributes())
    }

    /// The SQL text that a command runs.
    pub fn text_of(&self, command: &Command) -> Option<Bytes> {
        match command.code() {
            crate::wire::mysql::command::QUERY => self.text_at(command).map(|at| command.payload.slice(at..)),
            _ => self.statements.text(&command.payload),
        }
    }

    /// The settings, queried from the server if they may have changed.
    pub async fn settings(&mut self) -> Result<Arc<Settings>, End> {
        if let Some(known) = &self.settings.current {
            return Ok(known.clone());
        }
        let settings = match self.server.identity {
            Some(_) => Settings::read(&mut self.server).await?,
            None => {
                let (settings, identity) =
                    Settings::read_first(&mut self.server, self.resource.backend.identity()).await?;
                self.server.identity = Some(identity);
                settings
            }
        };
        Ok(self.settings.confirm(settings, &self.frontend.settings_cache))
    }

    /// The predicted settings. `None` if they are known, or must be queried first.
    pub fn predicted_settings(&self) -> Option<Arc<Settings>> {
        if self.state.tracked || self.state.tables_locked {
            return None;
        }
        self.settings.predicted(&self.frontend.settings_cache)
    }

    /// How long the session waits for global locks.
    pub fn lock_wait(&self) -> Duration {
        self.settings.lock_wait.unwrap_or(self.resource.lock_wait)
    }

    /// Whether the statement that `payload` executes would mean the same if it were prepared under `now`.
    pub fn reads_as_prepared(&self, payload: &[u8], now: &Settings) -> bool {
        let prepared = self.statements.text(payload).zip(self.statements.reading(payload));
        prepared.is_some_and(|(sql, then)| self.settings.means_the_same(&sql, then, now))
    }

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
        self.observe_reply(&relayed);
        if relayed.outcome.error.is_none() {
            note_opened(self, &command);
        }
        Ok(relayed)
    }

    /// Updates the session state from a relayed reply.
    pub fn observe_reply(&mut self, relayed: &Relayed) {
        // With tracking off, MySQL still reports BEGIN and the end by a deadlock. Both touch only the first flag.
        self.state.tracked |=
            relayed.outcome.transaction.is_some_and(|state| state[1..] != tracking::NONE[1..]);
        if let Some(status) = relayed.outcome.status {
            self.state.status = status;
            self.state.unverified_error = None;
        }
        relayed.outcome.error.into_iter().for_each(|code| self.note_error(code));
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

    /// On MySQL an UPDATE sets FOUND_ROWS().
    pub fn note_matched(&mut self, verb: Verb, ok: &OkPacket) {
        if verb == Verb::Update && !self.frontend.mysql.is_mariadb() {
            self.server.found = Some(updated_rows(&self.server, ok).cast_signed());
        }
    }

    /// Records an error that may have ended the transaction. The status is queried when it next matters.
    pub fn note_error(&mut self, code: u16) {
        if self.state.in_transaction() {
            self.state.unverified_error = Some(code);
        }
    }

    /// Pings the server to learn whether the local transaction is still open after this error.
    pub async fn is_open_after(&mut self, code: u16) -> Result<bool, End> {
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
        self.state.status = ok.status;
        Ok(self.state.in_transaction())
    }

    /// Rolls the transaction back without a request from the client.
    pub async fn roll_back(&mut self) -> Result<(), End> {
        if let QueryResult::Ok(ok, _) = self.server.roll_back().await? {
            self.state.status = ok.status;
        }
        Ok(())
    }

    /// Sends one of the proxy's own errors.
    pub async fn fail(&mut self, failure: &ClientError) -> Result<(), End> {
        tracing::debug!(connection = self.server.id, resource = self.resource.backend.name(), %failure, "refused");
        self.diagnostics.command_refused();
        self.send_reply(&failure.payload()).await
    }

    /// Refuses something that a global transaction does not support.
    pub async fn unsupported(&mut self, what: &str) -> Result<(), End> {
        self.fail(&ClientError::unsupported(&Unsupported::new(what))).await
    }

    /// Sends a reply of one OK or ERR packet.
    pub async fn send_reply(&mut self, payload: &[u8]) -> Result<(), End> {
        self.send_last_packet(payload, self.state.reply_sequence).await
    }

    /// Sends a reply's final packet with this sequence id.
    pub async fn send_last_packet(&mut self, payload: &[u8], number: u8) -> Result<(), End> {
        self.state.met_duplicate =
            matches!(payload, [0xff, code @ ..] if code.starts_with(&DUPLICATE_KEY.to_le_bytes()));
        let payload = self.server.tracked.send_reply(payload);
        Ok(self.client.send(&payload, number).await?)
    }

    /// The lexer mode for this text. The settings are queried only if they matter.
    pub async fn mode_of(&mut self, text: &[u8]) -> Result<SqlMode, End> {
        let plain = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\'));
        // A statement that starts like a write is checked in any mode, and that confirms the predicted
        // settings.
        let writes = kind::writes(text) && !may_be_multi_statement(text);
        let predicted = if writes { self.predicted_settings() } else { None };
        let predicted = predicted.filter(|predicted| stream(text, predicted.mode).all(|token| token.is_ok()));
        Ok(match (&self.settings.current, predicted) {
            (Some(known), _) => known.mode,
            _ if plain => SqlMode::default(),
            (None, Some(predicted)) => predicted.mode,
            (None, None) => self.settings().await?.mode,
        })
    }
}

/// The number of rows that an UPDATE matched.
pub fn updated_rows(server: &ServerConnection, ok: &OkPacket) -> u64 {
    match server.capabilities & COUNTS_FOUND {
        0 => ok.matched().unwrap_or(ok.affected),
        _ => ok.affected,
    }
}
