//! Saves the server from planning a tagged statement again for each xid. This is for statements to which the proxy adds no
//! columns for row images: plain reads, and the statements of XA branches. They must be *by key*: they name one row by a unique
//! key, so that one plan suits all their values.
//!
//! A tag, the comment with the xid, makes each text new. So the driver prepares it again, and the server would plan it at each
//! Bind. The client's Parse still reaches the server, and produces all its errors. But the proxy *withholds* its Bind, and sends
//! that to a *stand-in*: a statement with the same body and parameter types that stays prepared.
//!
//! DDL must not make a read's stand-in differ from the client's statement:
//!
//! | Change | Why it does not show |
//! |---|---|
//! | The type of a result column | The server would fail the transaction with "cached plan must not change result type". So the stand-in returns each value in a record, whose type never changes. The proxy unwraps it. |
//! | The type of a compared column | Only statements whose parameters have declared types get a stand-in. |
//! | A new table hides the old one | The server describes the client's statement in the same round trip. If that description has changed, the rows are dropped, and the client's statement runs. |

use crate::{
    catalog::backend_of,
    link::{Delivery, Expected, Form, Held, Kept, Link, NextExecute, ReplyAction, Stop, is_own_name},
    results::record_results,
    round_trip::proves_read,
    statement::{Execution, Parsed, Statement},
    transaction::Transaction,
};
use atone_proxy_database::Version;
use atone_proxy_io::wire::postgres::records::{describe_portal, unwrap_row, wrapping_query};
use atone_proxy_io::wire::postgres::{Bind, HEADER, messages, result_rows::result_columns};
use atone_sql::postgres::{Class, Verb};

/// Whether the client prepares this statement anew for each tag, and a stand-in can serve it. `name` is its name on the server.
fn is_prepared_anew(link: &Link, statement: &Statement, name: &[u8]) -> bool {
    // A named statement with a tag has got a name of the proxy, and has lost its tag already (`link::shared`). The unnamed one
    // still has its tag.
    let varies_only_by_tag = is_own_name(name) || (name.is_empty() && statement.has_removable_tag());
    varies_only_by_tag && statement.has_fixed_types() && statement.has_reusable_body() && link.uses_utf8()
}

/// Whether a read can have a stand-in: it lists its result columns by name, and names one row by a unique key. The stand-in wraps
/// each column, so it must know their number. It has the body as a subquery, where no semicolon may remain.
fn is_read_by_key(link: &Link, statement: &Statement, name: &[u8]) -> bool {
    is_prepared_anew(link, statement, name)
        && statement.plan.listed_columns().is_some()
        && !statement.body().trim_end_matches(';').contains(';')
        && statement.plan.is_by_key(backend_of(&link.resource))
}

/// Whether this Parse must be intercepted and not just relayed, since its batch is a plain read with a stand-in. `rest` has the
/// bytes that have arrived after the Parse. They must begin with a Bind, an Execute of all rows, and a Sync.
pub(crate) fn begins_read_by_key(link: &Link, parsed: &Parsed, rest: &[u8]) -> bool {
    let statement = &parsed.statement;
    if statement.carried().tags.is_empty() || *statement.class() != Class::Read || link.batch.has_begun() {
        return false;
    }
    NextExecute::ends_batch_after_parse(rest) && is_read_by_key(link, statement, &parsed.name)
}

/// Decides whether the Bind of a plain read that has just arrived is withheld for a stand-in. `None` means that it is not. The
/// result also says whether a Describe follows the Bind.
pub(crate) fn withhold_read(
    link: &Link,
    txn: &Transaction,
    statement: &Statement,
    bind: &Bind,
) -> Option<Delivery> {
    // The read must use the unnamed portal. No earlier error may keep it from running (`can_run`), and the proxy must not be
    // repeating a batch (`replay`).
    if *statement.class() != Class::Read
        || !bind.portal.is_empty()
        || !link.can_run()
        || link.replay.is_pending()
    {
        return None;
    }

    // An Execute of all rows must have arrived behind the Bind, and a Sync behind that.
    let execute = NextExecute::last_at_start_of(link.client.arrived())?;

    // A read gets no stand-in if the server's row counters must prove that it writes nothing. `has_counts_of`: the Bind has the
    // right numbers of values and result formats.
    let is_counted = txn.captures(link) && proves_read(link, txn, statement);
    let is_withheld =
        !is_counted && is_read_by_key(link, statement, &bind.statement) && statement.has_counts_of(bind);
    is_withheld.then_some(Delivery::Withheld { described: execute.described })
}

/// Binds the stand-in of a write in an XA branch, if it can have one. `tables` has the schema version of each table that the
/// statement's name can mean. The stand-in is reused only while those stay the same.
///
/// Otherwise this does nothing, and the withheld Bind goes to the client's own statement when that runs. A write with RETURNING
/// gets no stand-in: this one has no records around its result columns, so DDL that changes their types would make it fail.
pub(crate) fn open_write(link: &mut Link, execution: &Execution, tables: Vec<Version>) {
    let Execution { statement, bind, .. } = execution;
    let Class::Write(write) = statement.class() else { return };

    // The best plan must not depend on the values: an `INSERT … VALUES` without a subquery, or a write by key.
    let has_one_plan = || match write.verb {
        Verb::Insert => write.values && !statement.plan.traits.may_run_query,
        Verb::Update | Verb::Delete => statement.plan.is_by_key(backend_of(&link.resource)),
    };
    let is_candidate = link.can_run() && link.portals.is_withheld(&bind.portal) && !write.returning;
    if !is_candidate || !is_prepared_anew(link, statement, &bind.statement) || !has_one_plan() {
        return;
    }

    // A name in a cached statement may have come to mean a new object. Drop such statements, and close them after the lookup.
    link.drop_outdated_statements();
    let prepared = link.statements.own.reused(statement, Form::Unchanged(tables));
    link.close_stale_statements();
    if prepared.is_new {
        link.pipeline.parse(
            &prepared.name,
            statement.body().as_bytes(),
            &statement.types,
            ReplyAction::DropUnlessError,
        );
    }

    // Bind the client's values to the stand-in, in the unnamed portal and with 0 added columns.
    link.pipeline.bind_as("", &prepared.name, bind, 0, ReplyAction::Pass);
    if link.portals.take_delivery(&bind.portal) == (Delivery::Withheld { described: true }) {
        link.pipeline.describe("", ReplyAction::Pass);
    }
}

/// One run of a read's stand-in.
pub(crate) struct StandIn {
    /// The proxy's prepared statement, with the description that the client's statement had when it was prepared.
    statement: Kept,
    /// The client has asked for the description of its portal.
    described: bool,
}

/// Runs the client's own statement, when the result of its stand-in cannot be used.
pub(crate) struct Fallback {
    /// The client has asked for the description of its portal.
    described: bool,
}

impl Fallback {
    /// Queues it, with this `action` for its rows. The client has its BindComplete already.
    pub(crate) fn queue(self, link: &mut Link, execution: &Execution, action: ReplyAction) {
        // The Sync that went with the stand-in does not count, so the client's own must still be sent.
        link.batch.sync_answered(None);
        link.rebind(&execution.bind);
        if self.described {
            link.pipeline.describe("", ReplyAction::Pass);
        }
        link.pipeline.pass_with(execution.frame(), Expected::Execute, action);
    }
}

impl StandIn {
    /// Binds the stand-in of a read, if it can have one. The caller queues the Execute, and then calls [`Self::run`].
    pub(crate) fn open(link: &mut Link, txn: &Transaction, execution: &Execution) -> Option<Self> {
        let Execution { statement, bind, .. } = execution;
        if !link.portals.is_withheld(&bind.portal) || !link.can_run() {
            return None;
        }
        // The client's Sync is sent in the same round trip, so it must have nothing to commit. That holds if the read is all of
        // an implicit transaction outside a global one, or if the Sync follows in the client's own block (`may_sync_early`).
        let is_whole_transaction =
            link.batch.sync_follows() && link.batch.allows_own_sync() && !txn.binding.is_bound();
        let sync_commits_nothing = link.may_sync_early() || is_whole_transaction;
        let only_reads = match statement.class() {
            Class::Read => true,
            Class::Locking(Some(_)) => !statement.calls(),
            _ => false,
        };
        if !sync_commits_nothing || !only_reads || !is_read_by_key(link, statement, &bind.statement) {
            return None;
        }
        let columns = statement.plan.listed_columns()?;

        // Take the stand-in from the session's cache, or name a new one.
        link.drop_outdated_statements();
        let kept = link.statements.own.take(statement.body(), &statement.types, None);
        link.close_stale_statements();

        // Describe the client's statement, to see whether the stand-in still fits it. `before_use_of` first queues the client's
        // own Parse, if the proxy has held that back.
        link.before_use_of(&bind.statement);
        link.pipeline.describe_statement(&String::from_utf8_lossy(&bind.statement), ReplyAction::Withhold);

        // Prepare a new stand-in, which is the body with each result column in a record. Then bind the client's values to it.
        if kept.is_new {
            let sql = wrapping_query(statement.body().trim_end_matches(';'), columns);
            link.pipeline.parse(&kept.name, sql.as_bytes(), &statement.types, ReplyAction::DropUnlessError);
        }
        link.pipeline.bind_as("", &kept.name, bind, 0, ReplyAction::Pass);
        let described = link.portals.take_delivery(&bind.portal) == Delivery::Withheld { described: true };
        Some(Self { statement: kept, described })
    }

    /// Runs the queue, and adds the rows to the client's reply.
    pub(crate) async fn run(
        self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
    ) -> Result<(), Stop> {
        match self.fetch(link, txn, execution).await? {
            (Some(rows), _) => link.reply.bytes.extend(rows),
            (None, fallback) => fallback.queue(link, execution, ReplyAction::Pass),
        }
        Ok(())
    }

    /// Runs the queue, and returns the messages that the client's statement would have returned. `None` if that statement must
    /// run after all, which the `Fallback` does.
    pub(crate) async fn fetch(
        mut self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
    ) -> Result<(Option<Vec<u8>>, Fallback), Stop> {
        // Buffer the stand-in's reply, and send the client's Sync with it.
        link.pipeline.hold_last();
        link.pipeline.sync();
        let ran = txn.run_pipeline(link).await?;
        link.batch.sync_answered(ran.ready);
        let held = record_results(link, txn, ran).await?.held;

        // The rows count only if no error has occurred and the description is unchanged. The stand-in is kept for later runs
        // only if that description would also show another table of the same name.
        let rows = if link.skips() { None } else { self.client_reply(&held, &execution.bind) };
        if rows.is_some() && self.names_its_table() {
            link.statements.own.put_back(self.statement);
        } else {
            link.statements.own.close_later(self.statement.name);
        }
        link.proceed()?;
        Ok((rows, Fallback { described: self.described }))
    }

    /// What the client's statement would have returned. `None` if the stand-in is outdated, or its result was too large.
    fn client_reply(&mut self, held: &Held, bind: &Bind) -> Option<Vec<u8>> {
        // `T` is the RowDescription of the client's statement, and `D` is a DataRow of the stand-in.
        let (_, description) = messages(&held.frames).find(|(tag, _)| *tag == b'T')?;
        if self.statement.is_new {
            self.statement.description = description.to_vec();
        } else if self.statement.description != description {
            return None;
        }
        let mut reply = Vec::new();
        if self.described {
            describe_portal(description, &bind.results, &mut reply)?;
        }
        for (tag, frame) in messages(&held.frames) {
            match tag {
                b'T' => {}
                b'D' => unwrap_row(&frame[HEADER..], &bind.results, &mut reply)?,
                _ => reply.extend_from_slice(frame),
            }
        }
        Some(reply)
    }

    /// Whether the description would change with the table, because a column in it has the table's OID. That of
    /// `SELECT true FROM t` has none. A stand-in from the cache has passed this test before.
    fn names_its_table(&self) -> bool {
        !self.statement.is_new
            || result_columns(&self.statement.description[HEADER..])
                .is_some_and(|all| all.iter().any(|column| column.table != 0))
    }
}
