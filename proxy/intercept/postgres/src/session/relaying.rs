//! Relays messages as bytes in both directions, and stops at the first one that the proxy must intercept.
//!
//! The proxy only scans the messages in its read buffers, and *releases* them for forwarding. It *follows* what they do to the
//! session, such as to its transaction block and its prepared statements, so that it can take over at any message.
//!
//! * `relay.client` and `relay.server` keep the place in each buffer. `free()` is the number of released bytes. `advance`
//!   releases what has arrived of the current message, and returns true at its end.
//! * `want(n)` says that the scan needs `n` buffered bytes to go on.
//! * `relay.pending` has the relayed messages that await a reply.
//! * A message's `Subject` is its lexed statements.
//! * `link.block` is the state of the transaction block, and `link.batch` that of the client's messages since the last Sync.
//! * `txn.targets` caches which table each name means, which DDL and `search_path` may change.
//!
//! A `tag` in the code is a message's type byte, and not an xid tag. The client sends `Q` (Query), `P` (Parse), `B` (Bind), `D`
//! (Describe), `C` (Close), `S` (Sync), `F` (FunctionCall) and `X` (Terminate). The server sends `Z` (ReadyForQuery), `S`
//! (ParameterStatus), `A` (notification), `E` (error), `1` (ParseComplete) and `3` (CloseComplete).

use super::{Session, prepared::needs_translation};
use crate::{
    binding::{Relaying, relaying, trailing_tag, writes_unchecked},
    isolation::{Passage, Reads, checks_guards, may_have_side_effects, may_read_tables, passage_of},
    link::{Block, End, IDLE, Link, Relay, Statements, invalid},
    round_trip::send,
    stand_in::begins_read_by_key,
    statement::Subject,
    transaction::Transaction,
};
use atone_proxy_io::{
    net::{Event, duplex},
    wire::postgres::{Bind, HEADER, Message, header, parameter},
};
use bytes::BytesMut;
use postgres_protocol::message::frontend;

/// A Query, Parse or Bind of more bytes is intercepted, which buffers it.
const SCAN_LIMIT: usize = 1 << 20;

impl Session {
    /// Handles an event of the two sockets. The first is the client's, and the second the server's.
    pub(super) fn on_event(&mut self, event: Event) -> Result<(), End> {
        match event {
            Event::FirstReceived => {}
            Event::SecondReceived => self.scan_server()?,
            Event::FirstPassed(bytes) => self.relay.client.forwarded(bytes),
            Event::SecondPassed(bytes) => self.relay.server.forwarded(bytes),
            Event::FirstEnded => return Err(End::Done),
            Event::SecondEnded => {
                // Its last messages still go to the client.
                self.link.reply.bytes.extend(self.link.server.packets.arrived());
                return Err(End::Done);
            }
        }
        Ok(())
    }

    /// Releases the client's messages for forwarding. Returns true if the next one must be intercepted.
    pub(super) fn scan_client(&mut self) -> Result<bool, End> {
        let Self { link, txn, relay, reads, .. } = self;
        link.client.want(0);
        while relay.client.advance(link.client.arrived().len()) {
            let start = relay.client.free();
            let arrived = &link.client.arrived()[start..];

            // Everything is intercepted in a global transaction, and once the session may have changed `atone.isolation`.
            if txn.binding.is_bound() || reads.may_have_set() {
                return Ok(!arrived.is_empty());
            }
            let Some(head) = header(arrived) else { break };
            let (tag, length) = head.map_err(invalid)?;

            // After an error the server skips this message, so it has no effect to follow.
            if relay.pending.skipping() && !matches!(tag, b'S' | b'X') {
                let opens_block = false;
                relay.client_sent(tag, length, opens_block);
                continue;
            }

            if is_intercepted_unread(link, txn, tag, length) {
                return Ok(true);
            }

            // Wait for the whole message if the proxy must read it.
            let body = arrived.get(HEADER..length).filter(|_| length <= SCAN_LIMIT);
            let has_sql = has_sql(tag);
            let names_statement = matches!(tag, b'C' | b'D') && length <= SCAN_LIMIT;
            let must_read = has_sql || names_statement;
            if body.is_none() && must_read {
                link.client.want(relay.client.free() + length);
                break;
            }

            // Decide by its statements. `left_by_relay` keeps the subject of a message at which the scan has stopped, so that its
            // text is lexed only once.
            let body = body.unwrap_or_default();
            let known = link.left_by_relay.take();
            let subject = link.subject_of(tag, body, link.syntax_in_pipeline(), known);

            // `needs_translation`: the server does not have the message's statement under the client's name.
            let arrival = Arrival { tag, body, rest: &arrived[length..] };
            let is_for_proxy = (must_read && needs_translation(link, &subject, body))
                || (has_sql && !admit_to_relay(link, txn, relay, reads, &subject, arrival));
            if is_for_proxy {
                link.left_by_relay = Some(subject);
                return Ok(true);
            }

            // The message is relayed, so follow what it does.
            if relay.pending.is_empty() {
                txn.note_batch_start(link);
            }
            if has_sql {
                follow_relayed(&mut link.block, &mut link.statements, txn, tag, &subject);
                follow_names(link, txn, &subject, tag, body);

                // Note the moment if this message may take the block's snapshot. A Parse may take it too.
                if tag != b'P' {
                    txn.note_snapshot(link, subject.block_role());
                } else if link.block.message_received() {
                    txn.snapshot_begins(&link.resource);
                }
                follow_read_settings(txn, &subject, tag, body);
            } else if tag == b'X' {
                // By `SELECT atone_own(…)`, a client makes this connection the coordinator's sign that its process is alive. A
                // Terminate tells an orderly end from a crash.
                txn.binding.owners.client_quit();
            } else if tag == b'C' {
                // A Close of a statement has `S` and the name. The body of one over `SCAN_LIMIT` is empty here, and no remembered
                // statement has such a long name.
                link.statements.close_sent(body.strip_prefix(b"S").and_then(|name| name.strip_suffix(&[0])));
            }

            // Release it. The secret part of each xid in its text is overwritten, because the server shows statements in its
            // logs, and the whole xid would let a reader decide the transaction.
            let is_outside_block = link.block.is_idle() && !relay.is_opening_block();
            link.batch.relayed(tag, is_outside_block);
            let opens_block =
                subject.statements().first().is_some_and(|first| first.starts_with(&["BEGIN", "START"]));
            relay.client_sent(tag, length, tag == b'Q' && opens_block);
            if let Some((offset, text)) = subject.masked_text() {
                link.client.replace(start + HEADER + offset, text);
            }
        }
        Ok(false)
    }

    /// Releases the server's messages for forwarding.
    fn scan_server(&mut self) -> Result<(), End> {
        let Self { link, txn, relay, .. } = self;
        link.server.packets.want(0);
        while relay.server.advance(link.server.packets.arrived().len()) {
            let arrived = &link.server.packets.arrived()[relay.server.free()..];
            let Some(head) = header(arrived) else { break };
            let (tag, length) = head.map_err(invalid)?;

            // The proxy reads ReadyForQuery, ParameterStatus and notifications, and counts ParseComplete and CloseComplete.
            match (tag, arrived.get(HEADER..length)) {
                (b'Z' | b'S' | b'A', None) => {
                    link.server.packets.want(relay.server.free() + length);
                    break;
                }
                (b'S', Some(body)) => link.record_parameters(parameter(body)),
                (b'Z', Some(body)) => {
                    link.block.reported(Some(body.first().copied().unwrap_or(IDLE)));
                    txn.relayed_ready(link);
                    if link.block.is_idle() {
                        link.portals.transaction_ended();
                    }
                }
                // A notification may have to wait for the decision of its sender's global transaction. It is then cut out of the
                // buffer.
                (b'A', Some(body)) => {
                    if let Some(held) = link.notifications.must_hold(body) {
                        let start = relay.server.free();
                        link.notifications.hold(link.server.packets.cut(start..start + length), held);
                        continue;
                    }
                }
                // One more Parse or Close has been answered, without an error.
                (b'1' | b'3', _) => link.statements.names_answered(1, false),
                _ => {}
            }

            // Release the message. After an error the server skips all messages up to the next Sync, and `server_sent` drops them
            // from `pending`. The proxy has already recorded the Parse and Close messages among them, which `naming()` counts,
            // so it reverts those.
            let naming_before_error = if tag == b'E' { relay.pending.naming() } else { 0 };
            relay.server_sent(tag, length);
            if tag == b'E' {
                let skipped = naming_before_error - relay.pending.naming();
                link.statements.undo_skipped(skipped);
                txn.targets.failed();
            } else if tag == b'Z' && link.block.is_idle() {
                if relay.pending.is_empty() {
                    txn.targets.became_idle();
                } else {
                    txn.targets.earlier_transaction_ended();
                }
            }

            // Record that the server has answered everything that was sent.
            if tag == b'Z' && relay.pending.is_empty() {
                link.server.is_ready_in(&link.batch, link.block.status());
            }

            // Stop here if the coordinator must learn of DDL before the client gets the reply.
            let ends_ddl = txn.targets.must_announce_ddl() && relay.pending.is_empty();
            if ends_ddl && tag == b'Z' {
                relay.server.advance(link.server.packets.arrived().len());
                break;
            }
        }
        relay.server.advance(link.server.packets.arrived().len());
        Ok(())
    }

    /// If a transaction with DDL has just ended, tells all proxies through the coordinator that a name may have a new meaning.
    /// Their sessions then drop the statements that they keep prepared. The client gets the rest of its reply only afterwards,
    /// because it may go on with another connection.
    pub(super) async fn report_before_reply(&mut self) -> Result<(), End> {
        if !self.txn.targets.must_announce_ddl() || !self.relay.pending.is_empty() {
            return Ok(());
        }
        Box::pin(async {
            let Self { link, txn, relay, .. } = self;

            // Take the released bytes out of the relay, and send them only after the announcement.
            let rest_of_reply = link.server.packets.take(relay.server.free());
            relay.server.forwarded(rest_of_reply.len());
            link.block.relay_drained(link.batch.survives_query());
            txn.targets.announce_ddl(&link.resource, link.server.id).await;
            link.client.write(&rest_of_reply).await?;
            link.flush_reply().await?;
            self.scan_server()
        })
        .await
    }

    /// Waits for the replies to everything relayed, so that the proxy's messages follow in order.
    pub(super) async fn drain_relay(&mut self) -> Result<(), End> {
        // The server may keep its replies until it gets a Sync, so a Flush asks for them.
        if !self.relay.pending.is_empty() {
            self.link.batch.relay_interrupted(self.relay.pending.ends_with_sync());
            let mut flush = BytesMut::new();
            frontend::flush(&mut flush);
            self.link.server.packets.write(&flush).await?;
        }
        while self.relay.awaits_server() {
            self.pump().await?;
        }

        // An open transaction counts as the client's block from here on, unless it is an implicit one.
        let is_implicit = self.link.batch.survives_query();
        self.link.block.relay_drained(is_implicit);

        // After an error in the relayed messages, the server skips until a Sync. `give_up` returns whether it is doing so.
        if self.relay.pending.give_up() {
            self.link.recovery.failed();
        }

        // Record that the server has answered everything, but has had no Sync since.
        if self.link.server.has_sent_more() {
            let has_failed = self.link.skips() || self.link.block.has_failed();
            self.link.server.has_flushed(has_failed);
        }
        Ok(())
    }

    /// Relays one intercepted Query or FunctionCall unchanged, and waits for its reply.
    pub(super) async fn relay(&mut self, message: &Message, subject: &Subject) -> Result<(), End> {
        let Self { link, txn, .. } = self;
        send(link, txn).await?;
        link.flush_reply().await?;

        // Whether the message runs in an implicit transaction that earlier messages of its batch have begun.
        let is_implicit =
            (txn.writes.may_have_written() || link.batch.survives_query()) && !link.block.is_explicit();
        if message.tag == b'Q' {
            follow_relayed(&mut link.block, &mut link.statements, txn, message.tag, subject);
            follow_names(link, txn, subject, message.tag, message.body());
            txn.note_snapshot(link, subject.block_role());
            follow_read_settings(txn, subject, message.tag, message.body());
        }
        link.server.packets.write(&message.frame).await?;
        self.relay.pending.sent(message.tag);
        while self.relay.awaits_server() {
            // During COPY FROM, the client's data must be forwarded too.
            if self.relay.pending.copying() {
                self.scan_client()?;
            }
            self.pump().await?;
        }
        self.link.block.relay_drained(is_implicit);
        if self.link.block.is_idle() {
            self.link.batch.implicit_ended();
        } else if message.tag == b'Q' && is_implicit && self.link.batch.survives_query() {
            self.link.batch.query_continued();
        }
        Ok(())
    }

    /// Waits for one event of the two sockets, and handles it.
    async fn pump(&mut self) -> Result<(), End> {
        let event = duplex(&mut self.link.client, &mut self.link.server.packets, self.relay.free()).await?;
        self.on_event(event)?;
        self.report_before_reply().await
    }
}

/// Whether a client's message of this type is a Query, Parse or Bind.
fn has_sql(tag: u8) -> bool {
    matches!(tag, b'Q' | b'P' | b'B')
}

/// Whether a client's message is intercepted because of its type or size alone, whatever it contains.
fn is_intercepted_unread(link: &Link, txn: &Transaction, tag: u8, length: usize) -> bool {
    let is_function_call = tag == b'F';
    let is_large_statement = has_sql(tag) && length > SCAN_LIMIT;

    // The proxy follows writes if local ones are checked for global locks, or if only the open local transaction has joined a
    // global one, as by an xid tag.
    let follows_writes = link.settings.checks_writes || txn.binding.is_local();

    // An Execute outside a block begins an *implicit* transaction, which the Sync commits. A Query before that Sync commits it
    // too, but from PostgreSQL 18 on leaves it open. `survives_query` says that this applies to the current batch.
    let continues_implicit_transaction = tag == b'Q' && link.batch.survives_query();
    is_function_call || is_large_statement || (follows_writes && continues_implicit_transaction)
}

/// A client's message in the read buffer.
struct Arrival<'b> {
    /// The message's type, such as `Q`.
    tag: u8,
    body: &'b [u8],
    /// The bytes that have arrived after the message.
    rest: &'b [u8],
}

/// Whether a Query, Parse or Bind may be relayed. If so, its xid tag is recorded, and so is a write that will run without a lock
/// check.
fn admit_to_relay(
    link: &Link,
    txn: &mut Transaction,
    relay: &Relay,
    reads: &Reads,
    subject: &Subject,
    Arrival { tag, body, rest }: Arrival<'_>,
) -> bool {
    // A statement such as `pg_advisory_xact_lock(…)` may have to wait for undecided transactions that took the same lock.
    // `checks_guards` says that this session's advisory locks are compared with those of global transactions.
    if subject.statements().iter().any(|statement| statement.plan.traits.takes_transaction_locks)
        && checks_guards(link, txn)
    {
        return false;
    }
    // A read that must be checked for undecided rows is intercepted. A Bind of a statement that the proxy does not know may read
    // any table.
    if reads.is_enabled()
        && (matches!(subject, Subject::Bind(None))
            || subject.statements().iter().any(|statement| may_read_tables(link, statement)))
    {
        return false;
    }

    // A tagged read by key is intercepted, so that a statement which stays prepared can run in its place (`crate::stand_in`).
    if matches!(subject, Subject::Parse(parsed) if begins_read_by_key(link, parsed, rest)) {
        return false;
    }

    let admitted = match passage_of_possible_write(link, txn, reads, subject, Arrival { tag, body, rest }) {
        Passage::Intercept => return false,
        Passage::Pass => None,
        Passage::Write(admitted) => Some(admitted),
    };

    // The statement's xid tag may still follow later in its batch.
    if let Subject::Bind(Some(bound)) = subject
        && trailing_tag::is_possible(link, txn, bound, rest)
    {
        return false;
    }

    // A statement's xid tag may need the proxy too. If it does not, the tag is recorded for the local transaction. `tag_history`
    // remembers the last tag in the client's texts (`carried`).
    let Relaying::Pass(xid) = relaying(link, txn, relay, subject, body) else { return false };
    if let Some(xid) = xid {
        txn.binding.record_tag(xid);
    }
    if let Some(carried) = subject.carried() {
        txn.binding.tag_history.text_arrived(carried);
    }

    // A transaction with an unchecked write can no longer join a global one. `readies` is the number of ReadyForQuery messages
    // that precede the write's own.
    if admitted.is_some() || writes_unchecked(link, txn, relay, subject) {
        txn.unchecked.sent(admitted, relay.pending.readies());
    }
    true
}

/// Whether a message may be relayed as far as its writes go. A write passes only if it needs no lock check. `Passage::Write`
/// admits one whose tables no global transaction has used lately.
fn passage_of_possible_write(
    link: &Link,
    txn: &mut Transaction,
    reads: &Reads,
    subject: &Subject,
    Arrival { tag, body, rest }: Arrival<'_>,
) -> Passage {
    if !link.settings.checks_writes {
        // The session's local writes are not checked at all. Only a Parse or Bind that begins or ends a block is intercepted.
        // The server would report that only at the Sync, but a tagged write later in the pipeline must know whether a block is
        // open.
        return if tag != b'Q' && subject.moves_block() { Passage::Intercept } else { Passage::Pass };
    }
    if link.statements.may_write(subject, body) {
        passage_of(link, txn, reads, subject, tag, body, rest)
    } else if may_have_side_effects(link, txn, subject, body) {
        Passage::Intercept
    } else {
        Passage::Pass
    }
}

/// Follows what a relayed Query, Parse or Bind does to the transaction block and the prepared statements, and notes its DDL. A
/// Parse runs nothing, so it leaves the block alone. A Bind prepares nothing.
fn follow_relayed(
    block: &mut Block,
    statements: &mut Statements,
    txn: &mut Transaction,
    tag: u8,
    subject: &Subject,
) {
    if tag != b'P' {
        block.statement_received(subject.block_role());
    }
    if tag != b'B' {
        statements.relayed(subject);
    }
    subject.statements().iter().for_each(|statement| txn.targets.note_ddl(statement));
}

/// Follows what a relayed Query or Bind does to the meaning of table names, as by setting `search_path`.
fn follow_names(link: &Link, txn: &mut Transaction, subject: &Subject, tag: u8, body: &[u8]) {
    if tag == b'P' {
        return;
    }
    for statement in subject.statements() {
        let mut parameters = Vec::new();
        if statement.changes_names() {
            txn.targets.forget(statement);
            // A parameter that cannot be read counts as an unknown value.
            if tag == b'B'
                && let Some(bind) = Bind::read(body)
            {
                parameters = bind.values;
            }
        }
        txn.targets.statement_sent(&link.resource, statement, &parameters);
    }
}

/// Follows what a relayed Query or Bind does to the isolation level and the advisory locks.
fn follow_read_settings(txn: &mut Transaction, subject: &Subject, tag: u8, body: &[u8]) {
    if tag == b'P' {
        return;
    }
    let values = if tag == b'B' { body } else { &[] };
    for statement in subject.statements() {
        txn.reads.statement_sent(statement, values);
    }
}
