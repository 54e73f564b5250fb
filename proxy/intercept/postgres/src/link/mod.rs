//! A session at the level of the protocol: both sockets, the messages queued for each, and a model of the server's state. It knows
//! nothing of global transactions.
//!
//! The server reports its state only in ReadyForQuery, which may be many messages away. The proxy must know it earlier, so it follows
//! three things itself: the transaction [`Block`], the [`Batch`] of messages up to the next Sync, and the [`Recovery`] from an error.
//! Their fields are private. A stage reports what has happened, and their methods make the transition.
//!
//! Messages for the server are queued in `pipeline`, each with a `ReplyAction` that says what becomes of its reply. Messages for
//! the client collect in `reply`. A *stage* is one step of an intercepted statement, such as the wait for its keys or its
//! capture. The *relay* forwards all other messages as bytes.

mod batch;
mod block;
mod cancel;
mod columns;
mod connector;
mod copy;
mod end;
mod executed;
mod notifications;
mod own_statements;
mod pipeline;
mod portals;
mod recovery;
mod relay;
mod replay;
mod replies;
mod reply;
mod reply_action;
mod rewind;
mod run_result;
mod server;
mod server_wait;
mod settings;
mod shared;
mod statements;
mod streaming;
mod withheld_parse;

use super::{
    catalog::backend_of,
    statement::{Effects, Execution, Plans, STRINGS, Statement, Strings, Subject, Syntax},
};
use crate::error;
use atone_proxy_branch::{ClientError, WriteLog, resource::Resource};
use atone_proxy_io::{
    net::Packets,
    wire::postgres::{Bind, HEADER, LIMIT, header, messages, parameter, subject},
};
use atone_proxy_isolation::server_wait::Waiter;
use atone_proxy_isolation::starvation::Turn;
use batch::Batch;
pub(crate) use block::{Block, FAILED, IDLE, OPEN};
use bytes::BytesMut;
pub(crate) use cancel::Cancels;
pub(crate) use columns::ADDED_COLUMNS;
pub(crate) use connector::connect;
pub(crate) use end::{End, MALFORMED, Stop, invalid};
use own_statements::OwnQuery;
pub(crate) use own_statements::{Form, Kept, Prepared};
pub(crate) use pipeline::{Pipeline, is_own_name, own_name};
use portals::Portals;
pub(crate) use portals::{Delivery, NextExecute, OwnPortal};
use postgres_protocol::message::frontend;
use recovery::Recovery;
pub(crate) use relay::Relay;
use replay::Replay;
use reply::Reply;
pub(crate) use reply_action::{Expected, ReplyAction};
pub(crate) use rewind::Rewind;
pub(crate) use run_result::{
    CapturedRow, CompletedWrite, Completion, Ending, FirstError, Held, RunResult, Stamp,
};
pub(crate) use server::ServerConnection;
pub(crate) use settings::{SessionSettings, fit};
pub(crate) use statements::Statements;
use std::{io, sync::Arc, time::Duration};
pub(crate) use streaming::StreamCheck;

/// The rows of a simple Query are forwarded when this much is buffered.
const BUFFER_LIMIT: usize = 1 << 20;

/// The portal in which the proxy runs those of its own queries that stay prepared. Most read the server's row counters, hence the
/// name.
const PORTAL: &str = "atone counts";

/// Both sockets of a session, and what the proxy knows of the protocol's state on them.
pub(crate) struct Link {
    /// What all sessions of the database share, such as the service account and the coordinator's client.
    pub resource: Arc<Resource>,
    pub client: Packets,
    pub server: ServerConnection,
    pub settings: SessionSettings,
    pub block: Block,
    pub batch: Batch,
    pub recovery: Recovery,
    /// The client's prepared statements, and the proxy's own.
    pub statements: Statements,
    pub portals: Portals,
    pub pipeline: Pipeline,
    pub reply: Reply,
    /// The notifications that are held back until their senders are decided.
    pub notifications: notifications::Notifications,
    /// The messages of an autocommit write, which may run again after a lock conflict.
    pub replay: Replay,
    /// The failed runs of the current statement. One that keeps failing gets a *turn*, in which its tables are closed to others.
    pub turn: Turn,
    /// The plan cache, which is shared with the other sessions of the database.
    pub plans: Arc<Plans>,
    /// The statements of the message at which the relay has stopped. They are kept so that its text is lexed only once.
    pub left_by_relay: Option<Subject>,
    /// The last check has found that the service account may commit and roll back the XA branches that the session's role
    /// prepares. That saves the next branch a query.
    pub has_finishable_role: bool,
    /// The session's record of its writes, which is told of each error that the client gets.
    write_log: Arc<WriteLog>,
}

impl Link {
    /// `status` comes from the first ReadyForQuery.
    pub(crate) fn new(
        resource: Arc<Resource>,
        mut client: Packets,
        server: ServerConnection,
        settings: SessionSettings,
        status: u8,
        write_log: Arc<WriteLog>,
        plans: Arc<Plans>,
    ) -> Self {
        // Failed writes are reported to the coordinator before the client gets any further bytes.
        client.set_hook(write_log.clone());
        let mut statements = Statements::default();

        // `STRINGS` is `standard_conforming_strings`, which decides how statements are lexed.
        statements.reported(STRINGS, settings.get(STRINGS).unwrap_or("on"));
        Self {
            notifications: notifications::Notifications::new(resource.undecided.view().clone(), server.id),
            block: Block::new(status),
            batch: Batch::new(settings.major()),
            recovery: Recovery::default(),
            portals: Portals::default(),
            pipeline: Pipeline::of_client(),
            reply: Reply::default(),
            replay: Replay::default(),
            turn: Turn::default(),
            plans,
            left_by_relay: None,
            has_finishable_role: false,
            resource,
            client,
            server,
            settings,
            statements,
            write_log,
        }
    }

    /// Whether an error has occurred, so that the client's messages are skipped until its Sync.
    pub(crate) fn skips(&self) -> bool {
        self.recovery.is_skipping()
    }

    /// Stops a stage once a message has failed.
    pub(crate) fn proceed(&self) -> Result<(), Stop> {
        if self.skips() { Err(Stop::Skipped) } else { Ok(()) }
    }

    /// Whether the next statement will reach the server's executor. It will not after an error in its batch or block, or after
    /// the proxy has rolled the client's block back (`abort_reason`).
    pub(crate) fn can_run(&self) -> bool {
        !self.skips() && !self.block.has_failed() && self.block.abort_reason().is_none()
    }

    /// Whether the client's Sync comes next and commits nothing, so that it can be sent with the current statement. A Sync does
    /// commit an implicit transaction, and a block that the proxy has begun (`is_internal`).
    pub(crate) fn may_sync_early(&self) -> bool {
        self.batch.sync_follows() && !self.block.is_internal() && !self.batch.is_implicit()
    }

    /// Whether the session's client encoding is certainly UTF-8, in which lock keys have their names and values.
    pub(crate) fn uses_utf8(&self) -> bool {
        self.settings.reports_utf8() && !self.settings.may_be_recoded()
    }

    /// How the server will lex the next text. It reports the settings only with a ReadyForQuery.
    pub(crate) fn syntax(&self) -> Syntax {
        let is_current = !self.batch.awaits_sync() && self.pipeline.is_empty();
        if is_current { self.settings.reported_syntax() } else { self.syntax_in_pipeline() }
    }

    /// The syntax in which to read a statement while earlier messages may still change the settings.
    pub(crate) fn syntax_in_pipeline(&self) -> Syntax {
        let strings =
            if self.statements.has_standard_strings() { Strings::Standard } else { Strings::Unknown };
        Syntax { strings, ..self.settings.reported_syntax() }
    }

    /// The statements that a client's message is about. `tag` is its type: `Q` (Query), `P` (Parse) or `B` (Bind). `known` is an
    /// earlier result, which is reused if it is for this message.
    pub(crate) fn subject_of(&self, tag: u8, body: &[u8], syntax: Syntax, known: Option<Subject>) -> Subject {
        match tag {
            b'Q' | b'P' => known
                .filter(|known| known.was_read_from(tag, body, syntax))
                .unwrap_or_else(|| Subject::read(tag, body, syntax, &self.plans)),
            b'B' => Subject::Bind(self.statements.get(subject(tag, body))),
            _ => Subject::Nothing,
        }
    }

    /// What the database's views and functions make a statement do.
    pub(crate) fn effects_of(&self, statement: &Statement) -> Arc<Effects> {
        statement.plan.effects(&backend_of(&self.resource).side_effects())
    }

    /// How long the session waits for global locks.
    pub(crate) fn lock_wait(&self) -> Duration {
        self.settings.lock_wait.unwrap_or(self.resource.lock_wait)
    }

    /// The session's connections, for a wait at the coordinator.
    pub(crate) fn waiter(&mut self) -> Waiter<'_> {
        Waiter { backend: &self.resource.backend, client: &mut self.client, server: &mut self.server }
    }

    /// The Binds that recreate all portals after a rollback. `None` if a portal's statement is gone.
    pub(crate) fn binds(&self) -> Option<Vec<Arc<Bind>>> {
        let bind = |(statement, bind): (&Statement, &Arc<Bind>)| {
            self.statements.is_current(bind, statement).then(|| bind.clone())
        };
        self.portals.all().map(bind).collect()
    }

    /// Records ParameterStatus values.
    pub(crate) fn record_parameters(&mut self, settings: impl IntoIterator<Item = (String, String)>) {
        for (name, value) in settings {
            self.statements.reported(&name, &value);
            self.settings.reported(name, value);
        }
    }

    /// Takes what a round trip has shown of the session: its settings, how many of the client's Parse and Close messages have
    /// succeeded (`named`), and the descriptions of statements that the proxy has asked for.
    pub(crate) fn observe(&mut self, ran: &mut RunResult) {
        self.record_parameters(std::mem::take(&mut ran.parameters));
        self.statements.names_answered(std::mem::take(&mut ran.named), ran.error.is_some());
        self.statements.described(std::mem::take(&mut ran.descriptions), ran.error.is_some());
    }

    /// An Execute is about to run. `reaches_server` is false for a control statement.
    pub(crate) fn execute_received(&mut self, reaches_server: bool) {
        self.batch.execute_received(&self.block, self.client.arrived().starts_with(b"S"), reaches_server);
    }

    /// A Sync has ended the batch, with this status if the server sent one.
    pub(crate) fn synchronized(&mut self, status: Option<u8>) {
        self.block.synchronized(status);
        self.batch.synchronized();
        self.recovery.resumed();
        self.pipeline.synchronized();
        self.settings.synchronized();
        if !self.block.is_open() {
            self.portals.transaction_ended();
            self.settings.transaction_ended();
        }
        self.drop_outdated_statements();

        // `statements` may now close duplicates of shared statements. The closure tells it which names still have a portal.
        self.statements.synchronized(|name| self.portals.all().any(|(_, bind)| bind.statement == name));
    }

    /// The ErrorResponse of an error that the client gets next. The running write counts as failed.
    pub(crate) fn error_response(&self, failure: &ClientError) -> Vec<u8> {
        self.write_log.note_error(failure);
        error::response(failure)
    }

    /// Like [`Self::fail`], with one of the proxy's own errors.
    pub(crate) fn refuse(&mut self, failure: &ClientError) {
        let response = self.error_response(failure);
        self.fail(&response);
    }

    /// Replies with an error that the server has raised or will never see. The rest of the batch is skipped.
    pub(crate) fn fail(&mut self, response: &[u8]) {
        self.reply.bytes.extend(response);
        self.recovery.failed();
    }

    /// Replies to a message that cannot be decoded. The session ends with the returned value.
    pub(crate) fn violated(&mut self, what: &str) -> End {
        self.reply.bytes.extend(error::fatal_response(&error::protocol(what)));
        End::Done
    }

    /// Sends the buffered reply to the client.
    pub(crate) async fn flush_reply(&mut self) -> Result<(), End> {
        // Add the settings and notifications that have arrived while the session was waiting for a lock. Then take out the
        // notifications that must be held back.
        let arrived = self.server.waits.take_async_messages();
        let settings = messages(&arrived).filter(|(tag, _)| *tag == b'S');
        self.record_parameters(settings.filter_map(|(_, frame)| parameter(&frame[HEADER..])));
        self.reply.keep_async(&arrived);
        let mut bytes = self.reply.take();
        self.notifications.take_from(&mut bytes);
        if !bytes.is_empty() {
            // A write whose reply has reached the client cannot run again.
            self.replay.forbid();
            self.client.write(&bytes).await?;
        }

        // Keep or free the buffers, and drop the error of a failed wait, which must not replace that of a later statement.
        self.reply.sent(bytes);
        self.client.reply_sent();
        self.server.packets.reply_sent();
        self.server.waits.take_failure();
        Ok(())
    }

    /// Forwards the messages that the server has sent unasked: notices, notifications, settings and closing errors.
    pub(crate) async fn forward_async_messages(&mut self) -> Result<(), End> {
        while let Some(head) = header(self.server.packets.arrived()) {
            let (tag, length) = head.map_err(invalid)?;
            if self.server.packets.arrived().len() < length {
                break;
            }
            let frame = self.server.packets.take(length);
            if tag == b'S' {
                self.record_parameters(parameter(&frame[HEADER..]));
            }

            // A notification may have to wait for the decision of its sender's global transaction.
            let hold = if tag == b'A' { self.notifications.must_hold(&frame[HEADER..]) } else { None };
            match hold {
                Some(hold) => self.notifications.hold(frame, hold),
                None => self.client.write(&frame).await?,
            }
        }
        Ok(())
    }

    /// Queues the messages that must precede the Execute of this statement, as far as the server has not got them yet.
    pub(crate) fn open(&mut self, execution: &Execution) {
        let Execution { statement, bind, .. } = execution;

        if execution.is_simple() {
            // The proxy runs it in the extended protocol, and gives the client only the replies that a Query would have.
            self.pipeline.parse_query(statement.sent());
            self.pipeline.bind(bind, ReplyAction::DropExceptDiagnostics);

            // In a Query, the server runs all but plain reads before it describes their rows. `Withhold` delays the
            // RowDescription likewise, so that an error has none before it.
            let action = if statement.runs_before_describing() {
                ReplyAction::Withhold
            } else {
                ReplyAction::DropNoData
            };
            self.pipeline.describe("", action);
        } else if let Delivery::Withheld { described } = self.portals.take_delivery(&bind.portal) {
            // The server has the client's messages already, apart from a withheld Bind and its Describe.
            self.bind(bind, ReplyAction::Pass);
            if described {
                self.pipeline.describe("", ReplyAction::Pass);
            }
        }
    }

    /// Opens an *internal* block, unless a block is open. That is a transaction which the proxy begins, and not the client.
    pub(crate) fn ensure_block(&mut self) {
        if !self.block.is_open() {
            self.pipeline.command("BEGIN", ReplyAction::Drop);
            self.block.begun_internally();
        }
    }

    /// Queues one of the proxy's frequent queries, which stay prepared. `values` are in binary format.
    pub(crate) fn queue_prepared(
        &mut self,
        sql: &'static str,
        values: Vec<Option<Vec<u8>>>,
        action: ReplyAction,
    ) {
        let prepared = self.statements.own.query(OwnQuery::Constant(sql));
        self.queue_own(&prepared, || sql.into(), values, action);
    }

    /// Like [`Self::queue_prepared`], for the query that confirms the table with this OID. `sql` gives its text.
    pub(crate) fn queue_probe(
        &mut self,
        table: u32,
        sql: impl FnOnce() -> String,
        values: Vec<Option<Vec<u8>>>,
    ) {
        let prepared = self.statements.own.query(OwnQuery::Probe(table));
        self.queue_own(&prepared, sql, values, ReplyAction::Keep);
    }

    /// Queues one run of a statement of the proxy that stays prepared. `sql` is called only if the server does not have it yet.
    fn queue_own(
        &mut self,
        prepared: &Prepared,
        sql: impl FnOnce() -> String,
        values: Vec<Option<Vec<u8>>>,
        action: ReplyAction,
    ) {
        self.close_stale_statements();
        if prepared.is_new {
            self.pipeline.parse(&prepared.name, sql().as_bytes(), &[], ReplyAction::Drop);
        }

        // A single format code applies to all parameters, and 1 is binary. The zeros below mean no added columns and no row
        // limit.
        let bind = Bind { formats: vec![1; values.len().min(1)], values, ..Bind::default() };
        self.pipeline.bind_as(PORTAL, &prepared.name, &bind, 0, ReplyAction::Drop);
        self.pipeline.execute(PORTAL, 0, action);
        self.pipeline.close(b'P', PORTAL);
    }

    /// Stops using the prepared statements that the proxy keeps by their text, if a name in them may have come to mean a new
    /// table, function or type. The server does not notice that by itself. The sum changes if the catalog shows such a change, or
    /// if any proxy has announced DDL.
    pub(crate) fn drop_outdated_statements(&mut self) {
        let backend = crate::catalog::backend_of(&self.resource);
        self.statements.names_seen(backend.names_version().wrapping_add(self.resource.ddl.announcements()));
    }

    /// Queues a Close for each of the proxy's statements that is no longer used.
    pub(crate) fn close_stale_statements(&mut self) {
        self.statements.own.take_stale().iter().for_each(|name| self.pipeline.close(b'S', name));
    }

    /// Runs another pipeline than the session's. What the client would get of it is appended to `reply`.
    pub(crate) async fn run_into(
        &mut self,
        pipeline: &mut Pipeline,
        reply: &mut Vec<u8>,
    ) -> io::Result<RunResult> {
        let mut ran = pipeline.run(&mut self.server, &mut self.client, reply).await?;
        self.observe(&mut ran);
        Ok(ran)
    }

    /// Runs a pipeline of the proxy's own statements. The client gets only asynchronous messages.
    pub(crate) async fn run_own(&mut self, pipeline: &mut Pipeline) -> io::Result<RunResult> {
        let mut replies = Vec::new();
        let ran = self.run_into(pipeline, &mut replies).await?;
        self.reply.keep_async(&replies);
        Ok(ran)
    }

    /// Like [`Self::run_own`], for the session's queue.
    pub(crate) async fn run_internal(&mut self) -> io::Result<RunResult> {
        let mut pipeline = std::mem::take(&mut self.pipeline);
        let ran = self.run_own(&mut pipeline).await;
        self.pipeline = pipeline;
        ran
    }

    /// Runs one of the proxy's own statements, with a Sync.
    pub(crate) async fn query_with_sync(&mut self, sql: &str) -> io::Result<RunResult> {
        self.pipeline.command(sql, ReplyAction::Keep);
        self.pipeline.sync();
        let ran = self.run_internal().await?;
        self.block.reported(ran.ready);
        Ok(ran)
    }

    /// Sends a Sync after an error, and rolls back the block that may remain.
    pub(crate) async fn roll_back_failed(&mut self) -> io::Result<()> {
        self.pipeline.sync();
        self.recovery.sync_sent();
        if self.run_internal().await?.ready.is_some_and(|status| status != IDLE) {
            self.query_with_sync("ROLLBACK").await?;
        }
        Ok(())
    }

    /// Runs a text in the simple protocol. The client gets its diagnostics, and the results whose tag `forwards` accepts.
    ///
    /// The tags are `Z` (ReadyForQuery), `S` (ParameterStatus), `E` (error), `N` (notice), `A` (notification), `C`
    /// (CommandComplete) and `D` (DataRow).
    pub(crate) async fn simple_query(
        &mut self,
        text: &str,
        mut forwards: impl FnMut(u8) -> bool,
    ) -> Result<(), End> {
        let mut out = BytesMut::new();
        frontend::query(text, &mut out)?;
        self.server.packets.write(&out).await?;
        loop {
            let message = self.server.packets.message(LIMIT).await?;
            match message.tag {
                b'Z' => {
                    self.server.is_ready_in(&self.batch, message.body().first().copied().unwrap_or(FAILED));
                    return Ok(());
                }
                b'S' => self.record_parameters(parameter(message.body())),
                b'E' => self.recovery.failed(),
                b'N' | b'A' => {}
                tag if !forwards(tag) => continue,
                b'C' => self.reply.complete = Some(self.reply.bytes.len()),
                b'D' if self.reply.bytes.len() > BUFFER_LIMIT => self.flush_reply().await?,
                _ => {}
            }
            self.reply.bytes.extend(&message.frame);
        }
    }
}
