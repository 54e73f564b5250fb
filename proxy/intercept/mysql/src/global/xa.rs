//! Turns the open local transaction into an XA transaction, which the server can prepare.
//!
//! The server can prepare only a transaction that began with XA START. That statement needs a name, which holds the xid, and the
//! client's `BEGIN` may come before the xid is known. So the proxy rolls the transaction back and begins it again, which it may
//! do only while the client would lose nothing. `tx.beginning` records what the transaction has done so far: its isolation level,
//! its savepoints, and whether it has read, written or locked.

use crate::{
    link::{End, Link, OpenXa, QueryResult, ROLLBACK, ServerConnection, Stop},
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, control::ALREADY_WRITTEN};
use atone_sql::mysql::sql::identifier;

/// Reads the session's isolation level, whose variable differs between servers, and MariaDB's snapshot isolation.
const ISOLATION: &str = "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation', \
    'innodb_snapshot_isolation')";

/// Makes the local transaction an XA transaction of its xid. If it cannot become one, it stays as it is, and this still returns
/// `Ok`. Its writes are then captured as usual, and `super::uncaptured` refuses any that cannot be. `has_local_writes` says that
/// it has written outside the global transaction.
pub(crate) async fn start_xa(
    link: &mut Link,
    tx: &mut Transaction,
    has_local_writes: bool,
) -> Result<(), Stop> {
    let Some(xid) = tx.binding.joined() else { return Ok(()) };
    let state = &link.state;
    let autocommit = link.state.autocommits();

    let is_started = link.server.xa().is_some_and(|xa| xa.xid == xid);
    if is_started || state.aborted().is_some() || state.read_only() || state.tables_locked() {
        return Ok(());
    }

    // A restart would lose the transaction's writes, its locks and the protection of its reads. `pinned` says that it has done
    // something that a new beginning would lose, such as a write or a locking read.
    let written = tx.branch.is_some() || has_local_writes;
    let has_something_to_lose =
        !autocommit && (written || tx.beginning.pinned || reads_are_protected(&mut link.server, tx).await?);
    if has_something_to_lose {
        // An ordinary transaction stays as it is. An open XA transaction has another xid in its name, so the statement is
        // refused.
        return match link.server.xa() {
            None => Ok(()),
            Some(_) => Err(ClientError::misuse(ALREADY_WRITTEN).into()),
        };
    }

    // An open XA transaction of another xid has nothing to lose here, and is rolled back.
    if link.server.xa().is_some() {
        tx.roll_back(link).await?;
    }

    // Roll back, start the XA transaction, and restore the client's isolation level and savepoints.
    let branch = atone_proxy_io::ids::branch();
    let name = link.resource.backend.xa_name(xid, branch);
    let mut statements = Vec::new();

    // If the proxy has not sent the client's BEGIN yet, there is nothing to roll back.
    if !link.take_deferred_begin() && !autocommit {
        statements.push(ROLLBACK.to_owned());
        statements.extend(tx.beginning.level.map(|level| format!("SET TRANSACTION ISOLATION LEVEL {level}")));
    }
    statements.push(format!("XA START {name}"));
    if !autocommit {
        for savepoint in &tx.beginning.savepoints {
            statements.push(format!("SAVEPOINT {}", identifier(savepoint)));
        }
    }
    link.server.xa_started(OpenXa { xid, branch, name });
    // The proxy may take a transaction's first statement back, as it does for SKIP LOCKED, by sending ROLLBACK and the client's
    // BEGIN again. The server rejects those in an XA transaction. Forgetting how this transaction began rules that out.
    link.transaction_start.forget();
    let results = link.server.query_pipelined(&statements).await.map_err(End::Broken)?;
    let started = own_results(link, tx, results).await;

    // The client's transaction is gone after a failure. Its statements get this error until the client ends it.
    if !autocommit && let Err(Stop::Refused(failure)) = &started {
        link.state.transaction_aborted(failure.clone());
    }
    started
}

/// Whether the server guards the transaction's earlier reads against other writers. It does so at SERIALIZABLE, and at REPEATABLE
/// READ with MariaDB's snapshot isolation. A level from SET TRANSACTION overrides the session's.
async fn reads_are_protected(server: &mut ServerConnection, tx: &Transaction) -> Result<bool, End> {
    if !tx.beginning.has_read {
        return Ok(false);
    }
    let QueryResult::Rows(rows) = server.query_one(ISOLATION).await? else { return Ok(true) };
    let session_has_value =
        |value: &str| rows.iter().any(|row| row.get(1).and_then(Option::as_deref) == Some(value.as_bytes()));
    let has_level = |level: &str| match tx.beginning.level {
        Some(own) => own == level,
        None => session_has_value(&level.replace(' ', "-")),
    };

    // Of the queried variables, only MariaDB's `innodb_snapshot_isolation` can be `ON`.
    let has_snapshot_isolation = session_has_value("ON");
    Ok(has_level("SERIALIZABLE") || (has_level("REPEATABLE READ") && has_snapshot_isolation))
}

/// Updates the session's status flags from the results of the proxy's own statements. After an error the local transaction is
/// rolled back.
pub(crate) async fn own_results(
    link: &mut Link,
    tx: &mut Transaction,
    results: Vec<QueryResult>,
) -> Result<(), Stop> {
    for result in results {
        match result {
            QueryResult::Ok(ok, _) => link.state.server_replied(ok.status),
            QueryResult::Error(error) => {
                tx.roll_back(link).await?;
                return Err(ClientError::database(error.code, &error.message()).into());
            }
            QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done.into()),
        }
    }
    Ok(())
}
