//! Intercepts a simple Query. Each statement runs through the extended protocol, in one implicit transaction,
//! and the replies are those of the simple protocol.
//!
//! A session's `Scope` is `Global` in a global transaction, `Local` where its local writes are checked for global locks, and
//! otherwise `Unchecked`. A *control statement* is a call of an `atone` function, or a SET of the xid, which the proxy executes
//! itself.
//!
//! A statement of the class `Counted` may write rows that its text does not show, as MERGE, CALL and EXECUTE do.
//! `reads.is_enabled()` says that the session may use `read_committed`. After an error, `link.skips()` is true until the
//! client's Sync.
//!
//! A *block* is a transaction block, such as BEGIN starts. The server also puts the statements of a multi-statement query into an
//! implicit one, which the proxy must reproduce (`MultiStatement`).
//!
//! A *batch* is the client's messages up to a Sync or a simple Query. `link.pipeline` queues messages for the server, and `send`
//! runs that queue. `on_sync` ends the batch: it commits an implicit transaction, and sends ReadyForQuery.

use super::Session;
use crate::{
    error,
    execute::{MultiStatement, Step, check_syntax, finish_prepare},
    isolation::{may_read_tables, own_writes::may_read_own_writes, resolve_query_side_effects},
    link::{End, Link, OPEN, Stop},
    round_trip::send,
    statement::{Execution, Query, Scope, SplitError, Statement, Subject},
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::postgres::{Message, build};
use atone_sql::{
    Unsupported,
    postgres::{Class, Counted},
};
use std::sync::Arc;

/// A query whose statements the server would lex differently if they ran one by one.
const UNCLEAR: &str = "a query with ambiguous string literals, because it or an earlier statement may change \
     standard_conforming_strings or client_encoding,";

/// The queued statements of a multi-statement query are sent whenever they exceed this many bytes.
const QUEUE_LIMIT: usize = 1 << 20;

impl Session {
    /// Handles a Query: relays it, refuses it, or runs its statements. `about` is the result of reading the message's SQL, and
    /// `query` is the list of statements in it.
    pub(super) async fn on_query(
        &mut self,
        message: &Message,
        about: &Subject,
        query: &Query,
    ) -> Result<(), End> {
        // A Query after an error in a pipeline is skipped.
        send(&mut self.link, &mut self.txn).await?;
        let link = &mut self.link;
        if link.skips() {
            return Ok(());
        }

        // Follow SQL's PREPARE, and any mention of `standard_conforming_strings`.
        query.statements.iter().for_each(|statement| link.statements.observe(statement));

        // The query was lexed under the settings of the last ReadyForQuery. If earlier statements of its batch have changed
        // those, it is lexed again.
        let reread =
            (query.syntax != link.syntax()).then(|| Query::read(query.raw(), link.syntax(), &link.plans));
        let query = reread.as_ref().unwrap_or(query);

        match self.intercepts(query).await {
            Ok(true) => {}
            Ok(false) => return self.relay(message, about).await,
            Err(stop) => return self.refuse_message(message, about, stop).await,
        }

        // The server would run no statement of a query that has a syntax error anywhere. So several statements are parsed first.
        // If that fails, the client has the error.
        let is_well_formed =
            query.statements.len() == 1 || Box::pin(check_syntax(&mut self.link, query)).await?;
        if !is_well_formed {
            return self.on_sync().await;
        }

        // Run the statements. `conclude` gives the client the error of a failed stage.
        let ran = self.run_statements(&query.statements).await;
        self.conclude(ran).await?;

        // A Query ends like a Sync, unless its implicit transaction stays open. The client is then told so.
        let Self { link, txn, .. } = self;
        if continues_implicit_transaction(link, query) {
            send(link, txn).await?;
            if !link.skips() {
                link.block.reported(Some(OPEN));
                link.batch.query_continued();
                build::ready(&mut link.reply.bytes, OPEN);
                return link.flush_reply().await;
            }
        }
        self.on_sync().await
    }

    /// Whether the proxy runs the query's statements itself. Otherwise the query is relayed as a whole.
    async fn intercepts(&mut self, query: &Query) -> Result<bool, Stop> {
        if self.relays_unreadable(query).await? {
            return Ok(false);
        }

        // Look up whether its statements write or lock through a view or a function. The tests below depend on that.
        let statements = &query.statements;
        resolve_query_side_effects(&mut self.link, &self.txn, statements);
        if statements.len() > 1 && statements.iter().any(is_control) {
            return Err(ClientError::misuse(
                "an atone function or SET of the xid in a multi-statement query",
            )
            .into());
        }
        if self.fails_in_server(statements) {
            return Ok(false);
        }

        // The proxy answers or refuses a call of one of its functions itself.
        let names_function = |one: &Arc<Statement>| {
            is_control(one) || matches!(one.class(), Class::Unsupported(Unsupported::Control(_)))
        };

        // A read cannot see what a prepared XA branch of its own global transaction has written, so the proxy must check it.
        let may_miss_own_writes =
            self.txn.binding.may_miss_own_writes() && statements.iter().any(|one| may_read_own_writes(one));
        if may_miss_own_writes || statements.iter().any(names_function) {
            return Ok(true);
        }

        // The proxy must learn of a new view or routine before the client can use it. And a statement that takes an advisory
        // lock waits for the undecided transactions that have held that lock.
        let needs_local_step = |one: &Arc<Statement>| {
            one.plan.definition.may_create_side_effects || one.plan.traits.takes_transaction_locks
        };
        Ok(match self.txn.scope(&self.link) {
            Scope::Global => true,
            Scope::Local => {
                self.needs_read_check(statements)
                    || self.needs_lock_check(statements)
                    || statements.iter().any(needs_local_step)
            }
            Scope::Unchecked => self.needs_read_check(statements),
        })
    }

    /// Whether the query is relayed because it is not UTF-8, or cannot be split into statements. It is refused instead if that
    /// could bypass a check:
    ///
    /// * In a global transaction, both kinds are refused.
    /// * Outside one, a query that is not UTF-8 is relayed at once only if neither writes nor reads are checked. Otherwise it
    ///   counts as an ordinary query.
    /// * Outside one, a query that cannot be split is refused at `read_committed`, or if it may hide a write that needs a check.
    async fn relays_unreadable(&mut self, query: &Query) -> Result<bool, Stop> {
        let Self { link, txn, reads, .. } = self;
        let scope = txn.scope(link);
        if std::str::from_utf8(query.raw()).is_err() {
            match scope {
                Scope::Unchecked if !reads.is_enabled() => return Ok(true),
                Scope::Unchecked | Scope::Local => {}
                Scope::Global => return Err(error::unprotected("a statement that is not UTF-8").into()),
            }
        }
        let Some(error) = query.split_error(|name| link.settings.get(name).unwrap_or_default()) else {
            return Ok(false);
        };

        let may_hide_write = scope == Scope::Local && *error == SplitError::Ambiguous && query.may_write();
        if scope != Scope::Global && !may_hide_write && !reads.is_read_committed_now(link, txn).await? {
            return Ok(true);
        }
        let what = match error {
            SplitError::Ambiguous => &Unsupported::new(UNCLEAR),
            SplitError::Syntax(what) => {
                // Let the server report its own syntax error first.
                link.pipeline.parse_query(query.raw());
                what
            }
        };
        let refusal = if scope == Scope::Global {
            ClientError::unsupported(what)
        } else {
            error::unchecked_write(what)
        };
        Err(refusal.into())
    }

    /// Whether the server will reject these statements because their block has failed. The client then gets the server's own
    /// error. That is not so if one of them ends the failure, or if the proxy has an error of its own for the block.
    fn fails_in_server(&self, statements: &[Arc<Statement>]) -> bool {
        let recovers = |one: &Arc<Statement>| {
            one.ends_transaction()
                || one.prepares_transaction()
                || matches!(one.class(), Class::RollbackTo(_) | Class::Control(_))
        };
        let block = &self.link.block;
        block.has_failed() && block.abort_reason().is_none() && !statements.iter().any(recovers)
    }

    /// Whether the session may be at `read_committed`, and one of these statements may read rows that this level must check.
    fn needs_read_check(&self, statements: &[Arc<Statement>]) -> bool {
        // Each statement that returns rows counts (`isolates`), even if it seems to read no table, in two cases. After DDL in
        // this transaction, the proxy's catalog may lack a view or function that it uses. And once the session has mentioned
        // `atone.isolation`, only a query for that setting can tell how to treat the read.
        let checks_all_rows = self.txn.targets.has_ddl() || self.reads.may_have_set();
        let needs_it = |one: &Arc<Statement>| {
            (checks_all_rows && self.situation(one).isolates(one))
                || (!self.link.block.has_failed() && may_read_tables(&self.link, one))
        };
        self.reads.is_enabled() && statements.iter().any(needs_it)
    }

    /// Whether relaying these local statements could write or commit something unchecked.
    fn needs_lock_check(&self, statements: &[Arc<Statement>]) -> bool {
        let link = &self.link;
        let written = self.txn.writes.may_have_written();
        if written && !link.block.is_explicit() {
            // A Query commits the implicit transaction of its pipeline, except for a read that continues it.
            let is_one_read = matches!(statements, [one] if *one.class() == Class::Read);
            let continues_transaction = is_one_read && link.batch.survives_query();
            return !continues_transaction;
        }
        let needs_it = |one: &Arc<Statement>| match one.class() {
            // An EXECUTE needs the check unless its prepared statement is known to be a read.
            Class::Counted(Counted::Execute(name)) => !link.statements.reads(name),
            Class::Write(_) | Class::Locking(_) | Class::Counted(_) => true,
            // A read may lock rows through a view, a function or a cursor.
            Class::Read => self.situation(one).locks_opaquely(one),
            // DDL, or a statement that the proxy cannot parse. A table that is created with a foreign key matters in a block,
            // because later statements may fill it with rows that reference undecided ones. After a write, a PREPARE may be
            // PREPARE TRANSACTION, which ends the transaction. A SAVEPOINT has this class if its name cannot be read.
            Class::Unsupported(_) => {
                let may_write_rows = one.plan.traits.kind_may_write_rows;
                let may_truncate_drop_or_alter = one.plan.definition.takes_tables;
                let adds_foreign_key_in_block =
                    link.block.is_explicit() && one.plan.definition.adds_reference;
                let prepares_or_divides_writes = written && one.starts_with(&["PREPARE", "SAVEPOINT"]);
                may_write_rows
                    || may_truncate_drop_or_alter
                    || adds_foreign_key_in_block
                    || prepares_or_divides_writes
            }
            Class::Empty | Class::Session | Class::Begin | Class::Control(_) => false,
            // These end or divide a transaction, which matters only if it has written.
            Class::ResetAll | Class::DiscardAll | Class::Commit { .. } | Class::Rollback { .. } => written,
            Class::Savepoint(_) | Class::RollbackTo(_) | Class::Release(_) => written,
        };

        // If several statements are relayed, only the last status is reported. The proxy would not know what has become of the
        // earlier writes.
        (written && statements.len() > 1) || statements.iter().any(needs_it)
    }

    /// Runs a query's statements in order, with the transaction blocks that the server would give them.
    async fn run_statements(&mut self, statements: &[Arc<Statement>]) -> Result<(), Stop> {
        let link = &mut self.link;
        let mut blocks = MultiStatement::default();
        link.batch.query_received(&link.block, statements.len());
        // A simple Query destroys the unnamed statement. The server gets no Query here, so it is told to close that statement. A
        // control statement queues no Close, because with an empty queue the proxy can answer it without a round trip.
        link.statements.remove(b"");
        if !statements.iter().all(is_control) {
            link.pipeline.close(b'S', "");
        }
        if statements.len() > 1 {
            // Only a single statement may be repeated after a lock conflict at its commit.
            link.replay.forbid();
        }
        for (at, statement) in statements.iter().enumerate() {
            if at > 0 {
                self.link.batch.statement_queued();
                if self.link.pipeline.size() > QUEUE_LIMIT {
                    send(&mut self.link, &mut self.txn).await?;
                }
            }
            self.link.proceed()?;

            // The blocks need attention only at the start, and around a statement that controls the transaction. `Step::Done`
            // means that `next_step` has handled the statement itself. `Step::Prepare` is a PREPARE TRANSACTION that ends the
            // implicit block.
            let continues = at > 0 && !statements[at - 1].controls_block() && !statement.controls_block();
            let step = if statements.len() == 1 || continues {
                Step::Run
            } else {
                blocks.next_step(&mut self.link, &mut self.txn, &statements[at..]).await?
            };
            if step != Step::Done {
                self.run_statement(&Execution::simple(statement.clone())).await?;
            }
            if step == Step::Prepare {
                finish_prepare(&mut self.link, &mut self.txn).await?;
            }
        }
        Ok(())
    }
}

/// Whether the Query leaves the implicit transaction of its batch open. From PostgreSQL 18 on, one ordinary statement does so if
/// it follows an Execute that has had no Sync.
fn continues_implicit_transaction(link: &Link, query: &Query) -> bool {
    let is_one_ordinary_statement =
        matches!(&query.statements[..], [one] if !is_control(one) && !one.controls_block());
    is_one_ordinary_statement && link.batch.survives_query() && !link.block.is_explicit()
}

fn is_control(statement: &Arc<Statement>) -> bool {
    matches!(statement.class(), Class::Control(_))
}
