//! Finds the tables of the DDL in a Query or Bind, and in the routines that it calls, and waits for the DDL's *turn* on them,
//! which is its place in the lock queue (`super::turns`).
//!
//! The text cannot show all tables, so those that the transaction has locked are checked again at its commit.
//!
//! DDL in a function is predicted from the function's body, so that the wait comes before the call. The proxy cannot simply run
//! the function again after a conflict, because that could repeat effects which a rollback does not take back.
//!
//! A table's *neighbours* are the tables that foreign keys connect it with. DDL is *additive* if undo records from before it
//! still apply after it, as after adding a nullable column.

use super::turns::{Kind, Turns, Wanted};
use crate::{
    catalog::{backend_of, is_additive},
    link::{Link, Stop},
    reserve::{resolve_name, timeouts},
    round_trip::Place,
    statement::Statement,
    transaction::Transaction,
};
use atone_protocol::{EXISTENCE, Refusal};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::CallError;
use atone_proxy_isolation::lock_check::CheckError;
use atone_sql::postgres::NestedDdl;
use std::sync::Arc;

/// What the statements of one text do to tables.
#[derive(Default)]
struct Found {
    /// The names of the tables, as the text has them.
    relations: Vec<String>,
    /// Undo records from before the statements still apply after them.
    is_additive: bool,
    /// The statements may lock neighbours of their tables.
    reaches_further: bool,
    /// The statements may lock any table, because a routine or `DO` block may lock tables that its text does not name.
    is_computed: bool,
}

impl Found {
    /// Collects the DDL of these statements: their own, that of a `DO` block, and that of the routines which they call. DDL with
    /// `CONCURRENTLY` is left out, since `super::fences` takes its turn.
    async fn within(link: &Link, statements: &[Arc<Statement>]) -> Self {
        let mut found = Self { is_additive: true, ..Self::default() };
        for statement in statements {
            let definition = &statement.plan.definition;
            if let Some(ddl) = definition.on_tables.as_ref().filter(|ddl| !ddl.is_concurrent) {
                found.relations.extend_from_slice(&ddl.relations);
                found.reaches_further |= ddl.reaches_further;
                found.is_additive = found.is_additive
                    && is_additive(&link.resource, ddl.altered.as_deref(), ddl.extension.as_ref()).await;
            } else if statement.starts_with(&["DO"]) {
                definition.nested.iter().for_each(|nested| found.add(nested));
            } else if !definition.may_define {
                // The statement is no CREATE, ALTER or DROP (`may_define`), so the routines that it names may really run.
                for (routine, nested) in &link.effects_of(statement).reached.nested_ddl {
                    // A routine that has queued lately is skipped. If it is called often and seldom runs its DDL, it would stall
                    // its tables.
                    if link.resource.ddl.routine_queues(*routine) {
                        found.add(nested);
                    }
                }
            }
        }
        found
    }

    /// Adds the DDL of a routine or `DO` block. It never counts as additive. If it may lock tables that it does not name, those
    /// may be any tables.
    fn add(&mut self, nested: &NestedDdl) {
        self.relations.extend(nested.relations.iter().cloned());
        self.is_additive = false;
        self.reaches_further = true;
        self.is_computed |= nested.reaches_further;
    }
}

/// A quick test for [`queue_ddl`], with false positives.
pub(crate) fn may_have_ddl(link: &Link, statement: &Statement) -> bool {
    let definition = &statement.plan.definition;
    definition.on_tables.is_some()
        || definition.nested.is_some()
        || !link.effects_of(statement).reached.nested_ddl.is_empty()
}

/// Waits for the turn of the DDL in the statements of one message.
pub(crate) async fn queue_ddl(
    link: &mut Link,
    txn: &mut Transaction,
    turns: &mut Turns,
    statements: &[Arc<Statement>],
) -> Result<(), Stop> {
    let resource = link.resource.clone();
    let Some(first) = statements.first() else { return Ok(()) };

    // Without readable names or a coordinator there is no turn to take, and a read-only server refuses the DDL.
    let is_legible = statements.iter().all(|statement| statement.is_utf8());
    if !is_legible || !resource.coordinator.connected() || resource.backend.is_read_only() {
        return Ok(());
    }

    // Resolve the names in the client's session. `place` is the server's transaction state, which decides how the proxy's own
    // queries may run.
    let found = Found::within(link, statements).await;
    let mut oids = Vec::new();
    let place = Place::before_message(link);
    for name in &found.relations {
        oids.extend(resolve_name(link, txn, place, name).await?);
    }
    if oids.is_empty() && !found.is_computed {
        return Ok(());
    }

    // The wait is limited by the session's timeout for global locks and by its statement timeout.
    let (lock_wait, statement_timeout) = timeouts(link, txn, place).await?;
    let wait = lock_wait.min(statement_timeout);

    // The *family* is the tables with their neighbours. If it cannot be read, it is empty, and only the check at commit protects
    // the tables. `is_alone` says that no other statement shares the DDL's transaction.
    let family = backend_of(&resource).family_of(&oids).await.unwrap_or_default();
    let is_alone = statements.len() == 1 && !link.block.is_explicit();
    let wanted = Wanted {
        family,
        kind: if found.is_additive { Kind::Additive } else { Kind::LocksTables },
        is_alone,
        reaches_further: found.reaches_further,
        is_computed: found.is_computed,
    };

    // After an error in its batch the DDL will be skipped, so it needs no turn.
    if link.skips() {
        return Ok(());
    }

    // Wait for the turn. `Stopped` means that the wait was cancelled, has timed out on the server, or has lost a connection.
    // After any other error, only DDL that is alone in its transaction fails at once. Other DDL runs without its turn. That is
    // safe, because its tables are checked for global locks at its commit.
    let error = match turns.take(link, wanted, wait).await {
        Ok(()) => return Ok(()),
        Err(CheckError::Stopped(stopped)) => return Err(stopped.into()),
        Err(CheckError::Call(error) | CheckError::Unskippable(error)) => *error,
    };
    match error {
        // An `EXISTENCE` lock only protects a value that foreign keys reference. A CREATE, as of an index or a trigger, does not
        // concern such a lock, so it may run.
        CallError::Refused(Refusal::Conflict { key, .. })
            if key.index().starts_with(EXISTENCE) && first.starts_with(&["CREATE"]) => {}
        // Only a DDL statement itself fails here. The DDL of a routine may not run at all.
        error if is_alone && first.plan.definition.on_tables.is_some() => {
            return Err(ClientError::ddl(&error).into());
        }
        error => tracing::debug!(%error, "DDL runs while rows have global locks"),
    }
    Ok(())
}
