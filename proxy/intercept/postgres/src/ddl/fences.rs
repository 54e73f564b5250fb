//! Protects the local statements that cannot be checked at their commit: procedures that commit, FunctionCall messages, cursors
//! WITH HOLD, and DDL. They run behind a fence (`atone_proxy_isolation::fence`) until their transaction ends.
//!
//! A *fence* keeps global transactions out of whole tables. A statement's *reach* is the tables that it may write, which the
//! service account finds from the names in its text and the session's search path. DDL on known tables takes a *turn* instead
//! (`super::turns`): it queues for those tables, waits for their present users, and then raises a fence that the turn keeps.
//!
//! A statement's plan says what it needs, as a `Need`:
//!
//! * `Fence(Follow::Writes)`: a procedure, which needs a fence only if it can commit.
//! * `Fence(Follow::Parts)`, `Fence(Follow::Schemas)`: DDL on an index or type, or on a schema. The fence covers the tables that
//!   have that index or type, or are in that schema.
//! * `Call`: the function of a FunctionCall message, which gets a fence whether or not it commits.
//! * `Cursor`: a cursor WITH HOLD, whose query runs inside the `COMMIT`. It needs a fence if it is known to write.
//! * `Turn`: DDL with `CONCURRENTLY`. It gets a turn and no fence, so that others can keep writing.
//!
//! A turn needs a list of tables. DDL of any of these kinds whose tables are not known gets a fence around the whole database.
//!
//! The message tags here are `Q` (Query), `P` (Parse), `B` (Bind), `E` (Execute), `S` (Sync) and `F` (FunctionCall).
//!
//! `link.skips()` means that a message of this batch has failed, so the client's messages are skipped until its Sync.
//! `checks_local_writes` means that the session is outside a global transaction, and that its writes are checked for global
//! locks. Only such a session raises fences.

use super::{
    queue::{may_have_ddl, queue_ddl},
    turns::{Kind, Turns, Wanted},
};
use crate::catalog::is_additive;
use crate::{
    catalog::{FIRST_USER_OID, backend_of},
    link::{End, FAILED, IDLE, Link, ReplyAction, Stop},
    round_trip::{check_counters, query_after_queue},
    statement::{Need, Statement, Subject},
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, resource::Resource};
use atone_proxy_database::{Follow, Reach};
use atone_proxy_io::wire::postgres::{Message, Rows, text_at};
use atone_proxy_isolation::{ddl_queue::raise_fence, fence::Fence, server_wait::WaitKind};
use atone_sql::postgres::Ddl;
use std::{sync::Arc, time::Instant};

/// The query for the session's search path, which decides what the names in a statement mean.
const PATH: &str = "SHOW search_path";

/// A fence that is up.
struct StandingFence {
    /// The tables that it covers.
    reach: Reach,
    fence: Fence,
}

/// A session's fences.
#[derive(Default)]
pub(crate) struct Fences {
    /// The fences that are up, oldest first.
    standing: Vec<StandingFence>,
    /// How many of those fences belong to statements that have succeeded.
    succeeded: usize,
    turns: Turns,
    /// How many transactions the client had ended before the statement of the latest fence or turn. Once it has ended more, that
    /// statement's transaction is over.
    raised_after: u64,
    /// The search path, if nothing has run since it was queried.
    path: Option<String>,
}

impl Fences {
    /// Whether the session has a fence or a turn, which `lift` must end.
    pub(crate) fn any(&self) -> bool {
        !self.standing.is_empty() || self.turns.any()
    }

    /// Whether a fence is up, which then guards the running call. It covers all tables that the procedure or function can reach.
    /// The fences of DDL on known tables belong to `turns`, and do not count here. That of other DDL does, since it covers the whole
    /// database.
    pub(crate) fn guard_a_call(&self) -> bool {
        !self.standing.is_empty()
    }

    /// Raises the fences that a client message needs. `about` has its statements. `begins_batch`: it is the first message after a
    /// ReadyForQuery.
    pub(crate) async fn raise(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        message: &Message,
        about: &Subject,
        begins_batch: bool,
    ) -> Result<(), Stop> {
        let tag = message.tag;
        let body = message.body();
        // A Parse only prepares its statement.
        let runs = tag != b'P';

        // These messages run something, which may change the search path.
        if matches!(tag, b'E' | b'S' | b'Q') {
            self.path = None;
        }

        // A `ROLLBACK TO` may take earlier DDL back, together with its table locks.
        let statements = about.statements();
        let rolls_back_to = || statements.first().is_some_and(|first| first.plan.traits.rolls_back_to);
        if self.turns.any() && runs && rolls_back_to() {
            self.turns.rolled_back_to_savepoint().await;
        }

        // Only a Query, Parse, Bind or FunctionCall may need a fence. A FunctionCall names its function by OID.
        let may_need_fence = matches!(tag, b'Q' | b'P' | b'B' | b'F');
        if !may_need_fence || !txn.checks_local_writes(link) || link.block.has_failed() {
            return Ok(());
        }
        if tag == b'F' {
            let Some(oid) = body.first_chunk().map(|oid| u32::from_be_bytes(*oid)) else { return Ok(()) };
            if oid < FIRST_USER_OID {
                // Most calls are to built-in large-object functions.
                return Ok(());
            }
            self.raised_after = link.block.ends();
            let call_in_sql = backend_of(&link.resource).call_of(oid).await?;
            return Box::pin(self.raise_one(link, txn, Need::Call, &call_in_sql, runs, begins_batch)).await;
        }
        let needs = fences_needed(link, statements);
        if !needs.is_empty() || statements.iter().any(|statement| may_have_ddl(link, statement)) {
            // `ends()` counts the transactions that the client has ended before this message. In `COMMIT; BEGIN; ALTER TABLE …`
            // the COMMIT counts too, so that `lift` does not take it for the end of the ALTER's transaction.
            self.raised_after = link.block.ends() + ends_before_last_fenced(link, statements);
        }

        // Raise the fences, and then wait for the turn of any DDL. `fenced_names` is the part of a statement's text in which to
        // look for names.
        if !needs.is_empty() {
            let names =
                Vec::from_iter(statements.iter().map(|one| one.plan.definition.fenced_names.as_str()))
                    .join("; ");
            for need in needs {
                Box::pin(self.raise_one(link, txn, need, &names, runs, begins_batch)).await?;
            }
        }
        // A procedure that commits has a fence, which covers its DDL too. That DDL needs no turn.
        let is_covered = self.guard_a_call() && !link.block.is_explicit();
        if runs && !is_covered && statements.iter().any(|statement| may_have_ddl(link, statement)) {
            Box::pin(queue_ddl(link, txn, &mut self.turns, statements)).await?;
        }
        Ok(())
    }

    /// Raises one fence, around the tables that the names in `text` can reach. Unless the statement `runs` now, it is only being
    /// parsed, and this just queries the search path.
    async fn raise_one(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        need: Need,
        text: &str,
        runs: bool,
        begins_batch: bool,
    ) -> Result<(), Stop> {
        let resource = link.resource.clone();
        let backend = backend_of(&resource);
        let follow = match need {
            Need::Fence(follow) => follow,
            Need::Call | Need::Cursor => Follow::Writes,
            Need::Turn => Follow::Parts,
        };
        // An index that is built CONCURRENTLY needs no turn if it is *additive*: every row that an undo may restore fits into it.
        // For such DDL, `text` is the statement itself. If it cannot be read as one, the DDL takes its turn.
        // The build blocks nobody, and changes nothing that a proxy knows.
        if need == Need::Turn
            && let Some(ddl) = Ddl::read(text)
            && is_additive(&resource, ddl.altered.as_deref(), ddl.extension.as_ref()).await
        {
            return Ok(());
        }
        let is_procedure = need == Need::Fence(Follow::Writes);

        // Inside `BEGIN` a procedure cannot commit, so the check at the commit suffices. A procedure that cannot be looked up
        // counts as one that commits, and gets the fence.
        if is_procedure && (link.block.is_explicit() || !backend.commits(text).await.unwrap_or(true)) {
            return Ok(());
        }

        self.query_path_if_harmless(link, begins_batch).await?;
        if !runs {
            return Ok(());
        }

        // Find the tables that it can reach. If the search path is still unknown, get it within the pipeline, except for DDL with
        // `CONCURRENTLY`, before which nothing may run. Without a path, `reach` looks for the names in every schema.
        let path = match self.path.take() {
            None if need != Need::Turn => path_within(link, txn).await?,
            path => path,
        };
        let mut reach = backend.reach(text, path.as_deref(), follow).await?;
        if is_procedure && txn.writes.may_have_written() {
            add_earlier_writes(link, txn, &mut reach).await?;
        }

        let is_up_already = self.standing.iter().any(|standing| standing.reach == reach);
        if link.skips() || reach.is_nothing() || is_up_already {
            return Ok(());
        }

        self.wait_and_raise(link, &resource, need, reach).await
    }

    /// Queries the search path with a Sync of its own, so that the client's statement stays the first of its pipeline. The server
    /// demands that of DDL with `CONCURRENTLY`, and from release 18 on of a procedure that commits.
    ///
    /// It does nothing if that Sync could end something of the client's: a message is queued or awaits a Sync, or a portal may be
    /// open.
    async fn query_path_if_harmless(&mut self, link: &mut Link, begins_batch: bool) -> Result<(), Stop> {
        let sync_ends_nothing = begins_batch
            && !link.batch.awaits_sync()
            && !link.batch.has_unknown_portals()
            && link.pipeline.is_empty();
        if sync_ends_nothing {
            self.path = first_value(&link.query_with_sync(PATH).await?.kept);
        }
        Ok(())
    }

    /// Takes a turn for DDL on known tables. For anything else, it raises a fence around `reach`.
    async fn wait_and_raise(
        &mut self,
        link: &mut Link,
        resource: &Resource,
        need: Need,
        reach: Reach,
    ) -> Result<(), Stop> {
        // The session may spend the wait in a query on the server. That query must stay out of the statement's own batch.
        link.server.waits.next_statement_must_be_first();
        let wait = link.lock_wait();
        match (need, reach) {
            (Need::Turn | Need::Fence(Follow::Parts | Follow::Schemas), Reach::Tables(tables)) => {
                // `Online` is DDL with CONCURRENTLY. `ChangesParts` is DDL on a type, schema or index, which may change what an undo
                // needs without locking a table. `is_alone` says that no other statement shares the transaction. The reach has all
                // tables that the DDL concerns, so it neither locks others through foreign keys (`reaches_further`), nor computes
                // their names (`is_computed`).
                let wanted = Wanted {
                    family: backend_of(resource).family_named(&tables.written).await?,
                    kind: if need == Need::Turn { Kind::Online } else { Kind::ChangesParts },
                    is_alone: !link.block.is_explicit(),
                    reaches_further: false,
                    is_computed: false,
                };
                let taken = self.turns.take(link, wanted, wait).await;
                taken.map_err(|error| ClientError::lock_check(None, &error))?;
                Ok(())
            }
            (_, reach) => {
                let site = resource.fence_site(reach.clone(), link.server.id);
                let raised = raise_fence(site, wait, link.server.cancellable.interrupt());
                let fence = link.waiter().wait(WaitKind::Optional, Instant::now(), raised).await?;
                let fence = fence.map_err(|error| ClientError::local_write_check(&error))?;
                self.standing.push(StandingFence { reach, fence });
                Ok(())
            }
        }
    }

    /// Lifts fences and ends turns after ReadyForQuery: all if the transaction is over, and those of its last statements if it
    /// has failed. If it goes on without an error, all stay and count as `succeeded`.
    pub(crate) async fn lift(&mut self, link: &Link) {
        if link.skips() {
            return;
        }
        let is_over = match link.block.status() {
            IDLE => true,
            // The transaction has ended, but another block is open, as after `COMMIT AND CHAIN`.
            _ if link.block.ends() > self.raised_after => true,
            // A `ROLLBACK TO` may still save the earlier statements, so their fences stay.
            FAILED => false,
            _ => {
                self.succeeded = self.standing.len();
                return self.turns.keep();
            }
        };
        if is_over {
            self.succeeded = 0;
        }
        for StandingFence { fence, .. } in self.standing.split_off(self.succeeded) {
            fence.lift().await;
        }
        self.turns.end(is_over).await;
    }
}

/// Widens a procedure's reach by the earlier writes of its pipeline, which its COMMIT commits too.
async fn add_earlier_writes(link: &mut Link, txn: &mut Transaction, reach: &mut Reach) -> Result<(), Stop> {
    // The row counters reveal the tables that no statement has returned rows of (`uncaptured`). `referred` are the tables that
    // their foreign keys reference.
    check_counters(link, txn).await?;
    if let (Reach::Tables(tables), Some(branch)) = (reach, &txn.writes.branch) {
        branch.tables.iter().for_each(|entry| tables.whole(entry));
        tables.written.extend(branch.specific.uncaptured.iter().cloned());
        tables.referred.extend(branch.specific.referred.iter().cloned());
    }
    Ok(())
}

/// The fences that the statements of one message need.
fn fences_needed(link: &Link, statements: &[Arc<Statement>]) -> Vec<Need> {
    let mut needs = Vec::new();
    for statement in statements {
        let applies = |need: &&Need| match need {
            Need::Cursor => link.effects_of(statement).reached.leads_to_write,
            // A multi-statement query is an implicit block, in which nothing can commit.
            Need::Fence(Follow::Writes) => statements.len() == 1,
            Need::Fence(_) | Need::Call | Need::Turn => true,
        };
        needs.extend(statement.plan.definition.fences.iter().filter(applies));
    }
    needs.dedup();
    needs
}

/// How many transactions the statements of a Query end before the last one that needs a fence or a turn.
fn ends_before_last_fenced(link: &Link, statements: &[Arc<Statement>]) -> u64 {
    let is_fenced = |statement: &Arc<Statement>| {
        !statement.plan.definition.fences.is_empty() || may_have_ddl(link, statement)
    };
    let last_fenced = statements.iter().rposition(is_fenced).unwrap_or(0);
    statements[..last_fenced].iter().filter(|statement| statement.ends_transaction()).count() as u64
}

fn first_value(results: &[Rows]) -> Option<String> {
    text_at(results.first()?.first()?, 0).map(str::to_owned)
}

/// The search path, found without a Sync of its own. From PostgreSQL 18 on, a query earlier in the pipeline would keep a
/// procedure from committing. That release reports the path at each Sync, so the reported value is used, unless the open
/// transaction may have changed it.
async fn path_within(link: &mut Link, txn: &mut Transaction) -> Result<Option<String>, End> {
    if link.settings.major() >= 18 {
        if txn.targets.may_have_changed_names() {
            return Ok(None);
        }
        return Ok(link.settings.get("search_path").map(str::to_owned));
    }
    Ok(first_value(&query_after_queue(link, txn, PATH, ReplyAction::KeepWithHeld).await?.query_results))
}
