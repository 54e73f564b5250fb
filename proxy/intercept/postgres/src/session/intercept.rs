//! Handles the client's messages one by one: in a global transaction, and for control statements and local
//! writes.
//!
//! At other times the session is in its other mode, the *relay*, which only forwards bytes.
//!
//! Messages are queued in `link.pipeline` until the client waits for replies (Sync, Flush or Query). `send` then runs them in one
//! round trip with the proxy's own queries. A *batch* is the messages up to a Sync or Query. A branch commits at the client's
//! COMMIT, or at the Sync that ends an implicit transaction. A *block* is a transaction that began with BEGIN.
//!
//! A message's `tag` is its type byte, such as `Q` for Query or `S` for Sync. That differs from an *xid tag*, the SQL comment by
//! which a statement joins a global transaction. A *fence* keeps global transactions out of whole tables.
//!
//! The other tags here are `P` (Parse), `B` (Bind), `D` (Describe), `E` (Execute), `C` (Close), `H` (Flush), `F` (FunctionCall)
//! and `X` (Terminate). `about` has the statements of a message.
//!
//! A session's `Scope` is `Global` in a global transaction, `Local` where its local writes are checked for global locks, and
//! otherwise `Unchecked`.
//!
//! After an error, `link.skips()` is true, and the client's messages are skipped until its Sync. An error is *deferred* if it
//! has arisen while no statement ran, so that the next message must get it. `link.replay` keeps the messages of an autocommit
//! write, which may run again after a lock conflict.

use super::{
    Session,
    prepared::{on_bind, on_close, on_describe_statement, on_parse, unshare_named},
    sync::abort_for_global_rollback,
};
use crate::{
    binding::{BindingEnds, join_by_tag, note_refused, release_binding, without_secrets, writes_unchecked},
    ddl::{Fences, await_ddl},
    error,
    isolation::Reads,
    link::{End, Expected, Link, MALFORMED, Stop},
    round_trip::{check_counters, expects_counts, report, send},
    statement::{Scope, Subject},
    transaction::{
        Transaction,
        large_objects::{self, LargeObjectCall},
    },
};
use atone_protocol::Xid;
use atone_proxy_branch::{ClientError, Retry, xa::PreparedWait};
use atone_proxy_io::{
    activity::Phase,
    boxed::boxed,
    net::ChargedMessage,
    wire::postgres::{LIMIT, Message, messages, subject},
};
use atone_proxy_isolation::interrupt::InterruptGate;
use std::{io, sync::Arc};
use tokio_util::sync::CancellationToken;

/// The size limit for a message in a global transaction.
const MESSAGE_LIMIT: usize = 64 << 20;

/// The queue is run at this size even if the client has not asked for replies.
const QUEUE_LIMIT: usize = 4 << 20;

impl Session {
    /// Intercepts messages until the session is outside a global transaction and nothing needs the proxy.
    pub(super) async fn intercept(&mut self, stop: &CancellationToken) -> Result<(), End> {
        // The relay may have forwarded earlier messages of this batch, so the batch cannot be sent again.
        self.link.replay.forbid();
        loop {
            let message = match self.link.replay.next_message() {
                None => self.next_message(stop).await?,
                replayed => replayed,
            };
            let Some(message) = message else { continue };
            boxed(|| self.handle(&message)).await?;
            let Self { link, txn, fences, reads, .. } = self;

            // A batch has ended. Return to the relay unless something still needs the proxy.
            if matches!(message.tag, b'S' | b'Q' | b'F') {
                // Lift the fences that are no longer needed. After DDL of this session, reload which views and functions write or
                // lock.
                fences.lift(link).await;
                txn.targets.refresh_catalog(&link.resource).await;
                if !needs_interception(link, txn, fences, reads) {
                    return Ok(());
                }
            }
        }
    }

    /// The client's next message. `None`: another event was handled instead.
    async fn next_message(&mut self, stop: &CancellationToken) -> Result<Option<Message>, End> {
        let Self { link, txn, .. } = self;

        // Before waiting, send the client what it is owed, and show the session as idle.
        if !link.reply.bytes.is_empty() && link.client.arrived().is_empty() {
            link.flush_reply().await?;
        }
        let is_in_transaction = link.block.is_explicit() || txn.writes.branch.is_some();
        let is_idle = !is_in_transaction && link.pipeline.is_empty() && !link.skips();
        if link.pipeline.is_empty() && !link.batch.awaits_sync() {
            txn.binding.show(Phase::idle(is_in_transaction));
        }
        let limit = if txn.binding.is_bound() { MESSAGE_LIMIT } else { LIMIT };
        if messages(link.client.arrived()).next().is_some() {
            // The messages of a batch usually arrive together, and the later ones need no wait.
            let read = link.client.charged_message(limit).await;
            return accept_message(link, read).await.map(Some);
        }

        // Wait for the client. Meanwhile forward the server's notices, and watch for a shutdown or a global rollback.
        let has_notifications = !link.notifications.is_empty();
        tokio::select! {
            biased;
            read = link.client.charged_message(limit) => accept_message(link, read).await.map(Some),
            more = link.server.packets.fill() => {
                if !more? {
                    let length = link.server.packets.arrived().len();
                    link.server.packets.pass_on(length, &mut link.client).await?;
                    return Err(End::Done);
                }
                link.forward_async_messages().await?;
                Ok(None)
            }
            frame = link.notifications.next(), if has_notifications => {
                link.client.write(&frame).await?;
                Ok(None)
            }
            () = txn.binding.may_close(stop), if is_idle => Err(End::Stopping),
            () = txn.binding.rolled_back(), if is_in_transaction && link.block.abort_reason().is_none() => {
                abort_for_global_rollback(link, txn).await.map(|()| None)
            }
        }
    }

    /// Handles one message. If its statement has an xid tag, the session first joins that global transaction.
    async fn handle(&mut self, message: &Message) -> Result<(), End> {
        let tag = message.tag;
        let body = message.body();

        // A new batch starts with a new retry state, unless it is the repetition of a failed one.
        if !self.link.batch.has_begun() {
            let is_repetition = self.link.replay.batch_begun(self.link.block.is_explicit());
            if !is_repetition {
                let is_repeatable = true;
                self.txn.binding.retry = Retry::new(is_repeatable);
            }
        }
        self.link.replay.message_received(message);
        self.txn.binding.show(Phase::Active);

        // A queued write whose table was only predicted may have to run again, so nothing but its Sync may be queued behind it.
        if self.txn.targets.prediction().is_some() && tag != b'S' {
            self.confirm_prediction().await?;
        }
        let Self { link, txn, relay, .. } = self;

        // Choose the settings under which the text is lexed. Earlier messages of the batch may still change them, which `syntax`
        // allows for. A Query simply uses the last reported ones: `on_query` first runs the queue, and lexes it again if they
        // have changed.
        let syntax = if tag == b'Q' { link.settings.reported_syntax() } else { link.syntax() };

        // If the relay has stopped at this message, it has already lexed the text.
        let known = link.left_by_relay.take();
        let about = &link.subject_of(tag, body, syntax, known);

        // Join the tag's transaction, unless the message will be skipped or will get an earlier error.
        let mut joined = Ok(BindingEnds::WhenIdle);
        if !link.skips() && !link.recovery.has_deferred() {
            joined = join_by_tag(link, txn, message, about).await;

            // Record a write that is not captured, because its transaction can then no longer join a global one. The relay shares
            // this record, and passes two more things: its permit to write a table that is not enlisted, and the number of
            // ReadyForQuery messages that are outstanding. Neither exists here.
            if joined.is_ok() && writes_unchecked(link, txn, relay, about) {
                let admission = None;
                let earlier_readies = 0;
                txn.unchecked.sent(admission, earlier_readies);
            }
        }
        let binding_ends = joined.as_ref().copied().unwrap_or(BindingEnds::WhenIdle);

        // The server must not see the secret part of a tag's xid, because it would show that in its logs.
        let masked = without_secrets(message, about);
        let message = masked.as_ref().unwrap_or(message);
        match (joined, txn.binding.xid()) {
            (Err(stop), _) => self.refuse_message(message, about, stop).await?,
            (Ok(_), Some(xid)) if self.may_run_queue(tag) => {
                self.on_global_message(xid, message, about).await?
            }
            (Ok(_), _) => self.on_message(message, about).await?,
        }

        // If only the local transaction had joined the xid, its binding ends with it.
        release_binding(&self.link, &mut self.txn, tag, binding_ends);
        self.link.batch.message_handled(tag);
        Ok(())
    }

    /// Whether a message with this tag may make the session wait for the server. Most of an extended query is only queued.
    ///
    /// A Parse, Bind, Describe or Close waits only if statements are queued before it, the queue is full, an error is due, or DDL
    /// has closed tables.
    fn may_run_queue(&self, tag: u8) -> bool {
        let link = &self.link;
        !matches!(tag, b'P' | b'B' | b'D' | b'C')
            || !link.pipeline.only_prepares()
            || link.pipeline.size() > QUEUE_LIMIT
            || link.recovery.has_deferred()
            || !link.resource.ddl.closed.is_empty()
    }

    /// Handles a message in a global transaction, under the deadlock monitor.
    async fn on_global_message(&mut self, xid: Xid, message: &Message, about: &Subject) -> Result<(), End> {
        let gate = Arc::new(InterruptGate::new(self.link.server.cancellable.interrupt()));
        let resource = self.link.resource.clone();
        let running = resource.monitor.begin(self.link.server.id, xid, gate.clone());

        // The monitor cancels the statement through `gate` if it is a deadlock victim. `watch` looks for a wait on the row locks
        // of a prepared XA branch.
        let wait = PreparedWait::new(&resource.backend, &gate);
        self.link.pipeline.allow_interrupt((gate, self.txn.binding.write_log.clone()), wait.clone());
        let watch =
            PreparedWait::watch(wait, &resource.backend, self.link.server.id, xid, self.link.lock_wait());
        // `select!` would move this large future.
        let handled = std::pin::pin!(async {
            self.on_message(message, about).await?;
            self.link.pipeline.forbid_interrupt().await;
            Ok::<_, End>(())
        });
        tokio::select! {
            biased;
            done = handled => done?,
            () = watch => {}
        }
        drop(running);
        Ok(())
    }

    /// Runs the checks that precede a message, and passes it to the handler for its type.
    async fn on_message(&mut self, message: &Message, about: &Subject) -> Result<(), End> {
        let tag = message.tag;
        let body = message.body();
        if self.link.pipeline.size() > QUEUE_LIMIT {
            self.confirm_prediction().await?;
        }
        let Self { link, txn, .. } = self;

        // After an error, messages are skipped until the Sync.
        if link.skips() && !matches!(tag, b'S' | b'X') {
            return Ok(());
        }

        // Deliver an error that was deferred. A Bind of a statement that does not exist may get the server's own error instead.
        let statement_may_exist =
            || link.statements.is_incomplete() || link.statements.get(subject(tag, body)).is_some();
        if let Some(response) = link.recovery.message_received(tag, statement_may_exist) {
            send(link, txn).await?;
            if !link.skips() {
                link.fail(&response);
            }
            return if matches!(tag, b'Q' | b'F' | b'S') { self.on_sync().await } else { Ok(()) };
        }

        // Even a Parse, Bind or Describe may take the snapshot of a block. So may any wait or query of the proxy from here on.
        if matches!(tag, b'P' | b'B' | b'D' | b'E' | b'Q') && link.block.message_received() {
            txn.snapshot_begins(&link.resource);
        }
        if let Err(stop) = self.admit(message, about).await {
            return self.refuse_message(message, about, stop).await;
        }
        let Self { link, txn, .. } = self;
        prepare_for_message(link, txn, tag, about);
        match (tag, about) {
            (_, Subject::Query(query)) => self.on_query(message, about, query).await?,
            (_, Subject::Parse(parsed)) => on_parse(link, txn, message, parsed).await?,
            (b'P', _) => return Err(link.violated(MALFORMED)),
            (b'B', _) => on_bind(link, txn, message)?,
            // A Describe of the unnamed portal, which the server does not have: the proxy has *withheld* its Bind, to send a
            // rewritten statement at the Execute. The Describe is answered then.
            (b'D', _) if body == b"P\0" && link.portals.is_withheld(b"") => {}
            (b'D', _) if body.starts_with(b"S") => on_describe_statement(link, message),
            (b'D', _) => link.pipeline.pass(&message.frame, Expected::DescribePortal),
            (b'C', _) => on_close(link, message)?,
            (b'E', _) => self.on_execute(message).await?,
            (b'H', _) => {
                // The client gets results before the Sync that commits them. So a global commit must wait for this local
                // transaction, if it has written.
                let is_about_to_write = false;
                txn.announce_branch(&mut link.client, is_about_to_write);
                send(link, txn).await?;
                link.flush_reply().await?;
            }
            (b'S', _) => self.on_sync().await?,
            (b'F', _) => self.on_function_call(message).await?,
            (b'X', _) => {
                txn.binding.owners.client_quit();
                link.server.packets.write(&message.frame).await?;
                return Err(End::Done);
            }
            // Data for a failed COPY. The server ignores it too.
            (b'd' | b'c' | b'f', _) => {}
            _ => report(link, txn, unsupported_message(tag).into()).await?,
        }
        Ok(())
    }

    /// Runs the waits and checks that precede a message: it waits for queued DDL, raises its fences, and follows the `atone`
    /// settings.
    async fn admit(&mut self, message: &Message, about: &Subject) -> Result<(), Stop> {
        let Self { link, txn, fences, reads, .. } = self;

        // A step may run the queue, in which an earlier message may fail. This one is then skipped, unless it is a Sync or a
        // Terminate.
        let proceed = |link: &Link| if matches!(message.tag, b'S' | b'X') { Ok(()) } else { link.proceed() };
        await_ddl(link, txn, message, about).await?;
        proceed(link)?;
        fences.raise(link, txn, message, about, reads.is_between_batches()).await?;
        proceed(link)?;
        Ok(reads.inspect(link, txn, message, about).await?)
    }

    /// Sends an error. A Query or FunctionCall also gets its ReadyForQuery, unless it is skipped after an earlier message's error.
    pub(super) async fn refuse_message(
        &mut self,
        message: &Message,
        about: &Subject,
        stop: Stop,
    ) -> Result<(), End> {
        let tag = message.tag;
        note_refused(&self.link, &self.txn, message, about);

        // `Stop::Skipped` says that a message has failed, and that the client has that error. For a Query, that can have been an
        // earlier message only if its batch had begun before it.
        let is_skipped = matches!(stop, Stop::Skipped) && (tag != b'Q' || self.link.batch.has_begun());
        report(&mut self.link, &mut self.txn, stop).await?;
        if matches!(tag, b'Q' | b'F') && !is_skipped { self.on_sync().await } else { Ok(()) }
    }

    /// Handles a fast-path FunctionCall. The proxy cannot capture what it writes, so it is relayed only where that is safe.
    async fn on_function_call(&mut self, message: &Message) -> Result<(), End> {
        let Self { link, txn, reads, .. } = self;
        let large_object_call = LargeObjectCall::of(message.body());

        // At `read_committed`, a function that may read tables is refused, since its result cannot be checked. A global
        // transaction refuses such a call anyway.
        let may_return_undecided_rows = large_object_call.is_none()
            && !txn.binding.is_bound()
            && reads.may_leak_by_call(link, txn, message).await?;
        if let Some(call) = large_object_call
            && link.block.is_explicit()
        {
            return self.on_large_object_call(message, call).await;
        }
        let failure = match txn.scope(link) {
            _ if may_return_undecided_rows => error::unchecked_read("a fast-path function call"),
            Scope::Unchecked => return self.relay(message, &Subject::Nothing).await,
            // Outside a block, the call commits the earlier writes of its pipeline, which would bypass their lock check.
            Scope::Local if link.block.is_explicit() || !txn.writes.may_have_written() => {
                return self.relay(message, &Subject::Nothing).await;
            }
            Scope::Local | Scope::Global => unsupported_message(message.tag),
        };
        self.refuse_message(message, &Subject::Nothing, failure.into()).await
    }

    /// Relays a driver's call of a function for large objects, inside `BEGIN … COMMIT`.
    async fn on_large_object_call(&mut self, message: &Message, call: LargeObjectCall) -> Result<(), End> {
        let Self { link, txn, .. } = self;

        // An undo cannot restore a deleted object. So a global transaction may delete one only if its branch can be XA
        // (`may_prepare`).
        if call == LargeObjectCall::Deletes
            && txn.binding.is_bound()
            && !link.resource.backend.mode().may_prepare()
        {
            return self.refuse_message(message, &Subject::Nothing, large_objects::refusal().into()).await;
        }
        if call.changes_data() {
            // The message shows what it changes, so the server's counts of changed rows (the row counters) need not. Any check of
            // them that earlier statements await runs now, and their reading from within this transaction is dropped.
            if expects_counts(link, txn) {
                check_counters(link, txn).await?;
                txn.writes.counters.forget_within();
            }

            // Make a global commit wait for this local transaction.
            let is_about_to_write = true;
            txn.announce_branch(&mut link.client, is_about_to_write);
        }

        // Record what the call does to large objects.
        call.note_in(&mut txn.writes.large_objects);
        self.relay(message, &Subject::Nothing).await
    }
}

/// Notes what a message does to the batch, the snapshot and the portals, and queues what the server must get before it.
fn prepare_for_message(link: &mut Link, txn: &mut Transaction, tag: u8, about: &Subject) {
    txn.note_batch_start(link);
    link.batch.message_received(tag);

    // A simple Query destroys the unnamed portal.
    if tag == b'Q' {
        link.portals.closed(b"");
    }

    // Close the proxy's own portals that are no longer needed.
    link.portals.take_stale().iter().for_each(|portal| link.pipeline.close(b'P', portal));

    // The server may have a client's prepared statement only under a name of the proxy. SQL's EXECUTE or DEALLOCATE would not
    // find it there, so it is prepared under the client's name first.
    about.new_statements().iter().for_each(|statement| unshare_named(link, statement));
}

/// Whether the session must go on intercepting after a batch, and cannot return to the relay.
fn needs_interception(link: &Link, txn: &Transaction, fences: &Fences, reads: &Reads) -> bool {
    // A portal of an open block may still write or lock, have buffered rows, or return unchecked ones. The relay would execute
    // the client's own portal, and bypass the proxy's.
    let has_captured_portals = || txn.captures(link) && link.portals.need_interception();
    let has_unchecked_portals = || reads.is_enabled() && link.portals.have_unchecked_rows();
    let has_portals = link.block.is_explicit() && (has_captured_portals() || has_unchecked_portals());

    let has_pending_work =
        !link.pipeline.is_empty() || link.skips() || link.recovery.has_deferred() || link.replay.is_pending();
    let is_in_global_transaction = txn.binding.is_bound();
    let awaits_commit_check = txn.writes.may_have_written();
    is_in_global_transaction || awaits_commit_check || has_pending_work || has_portals || fences.any()
}

/// The client's message that has been read. If there is none, the session ends, with an error for the client where one is due.
async fn accept_message(link: &mut Link, read: io::Result<ChargedMessage>) -> Result<Message, End> {
    match read {
        Ok(ChargedMessage::Read(message)) => Ok(message),
        Ok(ChargedMessage::NoRoom { length }) => {
            // The proxy's memory budget has no room for the message. The client reads the error only once it has sent all of it,
            // so the bytes are read and dropped.
            Box::pin(link.client.consume(length, |_| {})).await?;
            link.reply.bytes.extend(error::fatal_response(&ClientError::no_room_for_text()));
            Err(End::Done)
        }
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(End::Done),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(link.violated(&error.to_string())),
        Err(error) => Err(error.into()),
    }
}

fn unsupported_message(tag: u8) -> ClientError {
    error::unprotected(format!("protocol message '{}'", tag.escape_ascii()))
}
