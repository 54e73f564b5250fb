//! Runs DDL on tables, outside global transactions. DDL commits implicitly, so it cannot be checked afterwards, and must wait
//! first.
//!
//! DDL is *additive* if undo records from before it still apply after it, as with a new column. After other DDL, an undo might
//! not find its rows. Three things order DDL and global transactions:
//!
//! * A *closure* makes the global transactions that do not use a table yet wait, while its present users go on. It is only
//!   advice (`atone_proxy_isolation::closure`).
//! * The *queue* makes the DDL wait. A `QueuedDdl` is its place there, and holds the closure of its tables. To *drain* them is to
//!   wait for their present users. With `Users::Open`, as in `await_open_transactions`, those are the open or prepared local
//!   transactions. `QueuedDdl::drain` also waits for the holders of global locks (`atone_proxy_isolation::ddl_queue`).
//! * A *fence* is a global lock on whole tables, so no global transaction can lock rows in them. DDL that is not additive runs
//!   behind one. `LOCK TABLES` cannot replace it: that would stop readers, and the undos that the DDL waits for.
//!
//! Even additive DDL queues, so that it waits in the proxy. In the database it would block the service account's reads, which
//! open branches need to commit. DDL takes no place in the queue if none of its tables exists, or under LOCK TABLES.
//!
//! `Taken` names the objects whose undo records the statement would invalidate: some tables, a whole schema, or one table with an
//! `Extension`, a change that may turn out to be additive.
//!
//! The duration `OPTIONAL_WAIT` limits the waits that only reduce the risk of a conflict. When such a wait ends, the statement
//! goes on anyway.

use super::check::check_so_far;
use super::fenced::{lift_fence, raise_fence};
use crate::{
    error::ACCESS_DENIED,
    link::{Check, Command, End, Link, QueryResult, ServerConnection},
    plan::Plan,
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, ErrorKind, resource::Resource};
use atone_proxy_coordinator_client::CallError;
use atone_proxy_database::{Reach, Tables};
use atone_proxy_isolation::{
    closure::{Closure, OPTIONAL_WAIT, Users},
    ddl_queue::QueuedDdl,
    fence::Victim,
    interrupt::Interrupt,
    lock_check::LockRequest,
    server_wait::{Stopped, WaitKind},
};
use atone_sql::table::ColumnKind;
use atone_sql::{
    alter::Extension,
    mysql::{
        analyze::{TableName, Taken, widens_column, write_locked},
        sql::{identifier, quoted},
    },
};
use atone_undo_log::images::mysql::MySqlColumn;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// Tables that exist, and their neighbours by foreign keys, as lock keys name them.
#[derive(Default)]
struct Affected {
    /// The schema and name of each table, as the statement gives them.
    names: Vec<(String, String)>,
    /// The same tables, by their names in lock keys.
    tables: BTreeSet<String>,
    /// The tables whose foreign keys reference one of `tables`.
    children: BTreeSet<String>,
    /// The tables that a foreign key of one of `tables` references.
    parents: BTreeSet<String>,
}

impl Affected {
    /// Looks the named tables up in the catalog. One that does not exist is left out.
    async fn of(link: &mut Link, names: Vec<TableName>) -> Result<Self, End> {
        let mut affected = Self::default();
        for TableName { schema, name } in names {
            let Some(schema) = schema.or(link.settings().await?.schema.clone()) else { continue };
            match link.mysql.table(&schema, &name).await {
                Ok(Some(entry)) => {
                    affected.names.push((schema, name));
                    affected.tables.insert(entry.name.clone());
                    affected.children.extend(entry.children());
                    affected.parents.extend(entry.parents.iter().cloned());
                }
                Ok(None) => {}
                // The catalog is unreachable. The name as written is usually the canonical one.
                Err(_) => {
                    affected.tables.insert(format!("{schema}.{name}"));
                    affected.names.push((schema, name));
                }
            }
        }
        Ok(affected)
    }

    /// Closes the parents of the tables, and briefly waits for the local transactions that are open on them.
    ///
    /// An ALTER TABLE that copies its table locks the parents at its end. It would deadlock with a transaction that has written a
    /// parent and waits for the altered table.
    ///
    /// `wait` is this session's timeout for global locks. The parents open again after that time, which is about as long as such
    /// a transaction would wait. The DDL itself waits here for at most the lesser of `wait` and `OPTIONAL_WAIT`.
    async fn close_parents(&self, resource: &Resource, session: u64, wait: Duration) -> Option<Closure> {
        let parents = Vec::from_iter(self.parents.difference(&self.tables).map(String::as_str));
        if parents.is_empty() {
            return None;
        }
        let closure = Closure::new(&resource.coordinator, resource.backend.name(), session, parents.clone());
        closure.reopen_in(wait);
        if let Err(error) = closure.drain(parents, Users::Open, wait.min(OPTIONAL_WAIT)).await {
            tracing::debug!(%error, "DDL runs while local transactions are open on its parents");
        }
        Some(closure)
    }

    /// Queues DDL on these tables, and waits for up to `wait` until it may run. Returns its place in the queue, and the closure of
    /// the parent tables if there is one.
    ///
    /// Additive DDL only waits for the local transactions that are open on its tables. Other DDL closes the parent tables, and then
    /// raises a fence, which waits until the tables have no global locks.
    async fn await_turn(
        self,
        resource: &Resource,
        session: u64,
        is_additive: bool,
        wait: Duration,
        interrupt: Interrupt,
    ) -> Result<(QueuedDdl, Option<Closure>), CallError> {
        let parents = if is_additive { None } else { self.close_parents(resource, session, wait).await };
        let has_children = !self.children.is_empty();
        let begun = Instant::now();
        let mut queued = self.queue(resource, session);
        if is_additive {
            queued.await_open_transactions(wait).await;
            return Ok((queued, parents));
        }

        // MySQL locks the altered table first, and then its children. A transaction that has written a child row holds the
        // child's lock. If it then inserts a child row that references the altered table, it needs that table's lock, and the two
        // deadlock. So the open transactions get a moment to finish.
        if has_children {
            queued.await_open_transactions(OPTIONAL_WAIT.min(wait / 2)).await;
        }

        // If the DDL later waits for the row locks of a transaction that waits at this fence, that transaction is the one that
        // fails.
        let fenced = queued.fence(wait.saturating_sub(begun.elapsed()), interrupt, Victim::Transaction).await;
        fenced.map(|()| (queued, parents))
    }

    /// Creates the statement's place in the lock queue, which closes its tables and their children. `session` is the id of its
    /// server connection. `fence_site` raises no fence: it only collects what is needed to raise one later.
    fn queue(self, resource: &Resource, session: u64) -> QueuedDdl {
        QueuedDdl::new(resource.fence_site(Reach::only(self.tables), session), self.children)
    }
}

/// Runs a DDL statement that affects `taken`.
pub(crate) async fn run_ddl(
    link: &mut Link,
    tx: &mut Transaction,
    command: &Command,
    taken: Taken,
) -> Result<(), End> {
    // DDL commits the open transaction, so that transaction's writes are checked for global locks first.
    if let Check::Failed(failure) = check_so_far(link, tx).await? {
        return link.fail(&failure).await;
    }
    let (is_additive, names) = match taken {
        Taken::Extended(table, extension) => (is_additive(link, &table, &extension).await?, vec![table]),
        Taken::Tables(names) => (false, names),
        Taken::Schema(schema) => match tables_of(&mut link.server, &schema).await? {
            Some(names) => (false, names),
            None => return Box::pin(run_behind_whole_fence(link, tx, command)).await,
        },
    };
    let affected = Affected::of(link, names).await?;
    let wait = link.lock_wait();
    if let Some(denial) = access_denial(link, &affected).await? {
        return link.fail(&denial).await;
    }

    // Two cases need no place in the queue. If none of its tables exists, there is nothing to wait for. Under LOCK TABLES no other
    // transaction can write these tables, so a wait for their global locks suffices, and additive DDL does not need even that.
    if affected.tables.is_empty() || link.state.tables_locked() {
        let tables = if is_additive { BTreeSet::new() } else { affected.tables };
        return match link.await_free(None, LockRequest::tables(Tables::only(tables))).await {
            Ok(()) => tx.relay(link, command).await.map(drop),
            Err(failure) => link.fail(&failure).await,
        };
    }

    // Wait for its turn.
    let resource = link.resource.clone();
    let session = link.server.id();
    let interrupt = link.interrupter();
    let turn = affected.await_turn(&resource, session, is_additive, wait, interrupt);

    // `WaitKind::Optional` only says that the server's lock timeout does not end this wait. It does not apply `OPTIONAL_WAIT`,
    // and a fence that is not raised in time still fails the DDL. `_parents` keeps the parent tables closed.
    let (mut queued, _parents) = match link.waiter().wait(WaitKind::Optional, Instant::now(), turn).await {
        Ok(Ok(turn)) => turn,
        Ok(Err(error)) => return link.fail(&ClientError::ddl(&error)).await,
        Err(Stopped::Disconnected) => return Err(End::Done),
        Err(stopped) => return link.fail(&ClientError::stopped(&stopped)).await,
    };

    // Run it. Others may write while additive DDL runs. So `run_online_once_locked` polls whether the statement still waits for
    // its metadata lock, and opens the tables soon after it has got it. Other DDL keeps its fence to the end.
    if is_additive {
        let mysql = link.mysql.clone();
        let mut relay = Box::pin(tx.relay(link, command));
        return tokio::select! {
            relayed = &mut relay => relayed.map(drop),
            () = queued.run_online_once_locked(wait, || Box::pin(mysql.waits_for_metadata_lock(session))) => relay.await.map(drop),
        };
    }

    // The connection keeps the fence, because the statement may outlast a session that has broken or was killed.
    link.server.fence = queued.take_fence();
    let relayed = tx.relay(link, command).await.map(drop);
    let relayed = lift_fence(&mut link.server, relayed).await;
    queued.end().await;
    relayed
}

/// The error for an account without any privilege on one of these tables. Its DDL must neither hold up their writers, nor learn
/// whether they have global locks.
async fn access_denial(link: &mut Link, affected: &Affected) -> Result<Option<ClientError>, End> {
    for (schema, name) in &affected.names {
        let probe = format!("SHOW INDEX FROM {}.{} WHERE 0", identifier(schema), identifier(name));
        // Any other error comes again for the statement itself, if it matters there.
        if let QueryResult::Error(error) = link.server.query_one(&probe).await?
            && ACCESS_DENIED.contains(&error.code)
        {
            let message = format!("command denied: this account has no privilege on table '{name}'");
            return Ok(Some(ClientError::new(ErrorKind::AccessDenied, message)));
        }
    }
    Ok(None)
}

/// Before a LOCK TABLES … WRITE, gives the global transactions with locks in those tables time to finish. No undo can run under
/// that lock. The migration tool gh-ost takes it, and its RENAME in another session would then wait for such an undo. The wait is
/// optional: the statement runs after `OPTIONAL_WAIT` at the latest.
pub(crate) async fn queue_table_lock(link: &mut Link, tx: &mut Transaction, plan: &Plan) -> Result<(), End> {
    let affected = Affected::of(link, write_locked(plan.text(), plan.mode())).await?;

    // The transaction keeps the place in the queue, so that the tables stay closed to global transactions.
    tx.table_lock =
        (!affected.tables.is_empty()).then(|| Box::new(affected.queue(&link.resource, link.server.id())));
    if let Some(queued) = &tx.table_lock
        && let Err(error) = queued.drain(link.lock_wait().min(OPTIONAL_WAIT)).await
    {
        tracing::debug!(%error, "LOCK TABLES runs while rows have global locks");
    }
    Ok(())
}

/// Whether an ALTER TABLE is additive for this table. Lock keys must stay the same, and in a table without a key those are whole
/// rows. A column that is `redefined` must be in no key, and may only be widened.
async fn is_additive(link: &mut Link, name: &TableName, extension: &Extension) -> Result<bool, End> {
    // A change that leaves the columns alone is always additive.
    if !extension.changes_columns {
        return Ok(true);
    }
    let Extension { redefined, added_types, .. } = extension;

    // The undo must be able to describe the table afterwards, so each new column needs a known type. Only the type's name matters
    // here, so its character set and full type are left empty. The list has the synonyms that the catalog never shows.
    let is_known = |word: &String| {
        ColumnKind::of_mysql_type(word, Some(""), "").is_some()
            || ["integer", "bool", "boolean", "numeric", "dec", "real", "character"].contains(&word.as_str())
    };
    if !added_types.iter().all(is_known) {
        return Ok(false);
    }
    let Some(schema) = name.schema.clone().or(link.settings().await?.schema.clone()) else {
        return Ok(false);
    };
    // `read_table` bypasses the cache. If the catalog fails, the DDL counts as not additive, and so waits for the global locks.
    let Ok(Some(entry)) = link.mysql.read_table(&schema, &name.name).await else { return Ok(false) };
    let Ok(table) = &entry.table else { return Ok(false) };
    if table.is_keyless() {
        return Ok(false);
    }
    let old_definition = &entry.as_mysql().created;
    Ok(redefined.iter().all(|new| !table.is_in_a_key(&new.column) && widens_column(old_definition, new)))
}

/// Runs DDL whose tables are not known, once no table of the database has a global lock.
async fn run_behind_whole_fence(link: &mut Link, tx: &mut Transaction, command: &Command) -> Result<(), End> {
    if let Err(failure) = raise_fence(link, Reach::Everything).await {
        return link.fail(&failure).await;
    }
    let relayed = tx.relay(link, command).await.map(drop);
    lift_fence(&mut link.server, relayed).await
}

/// The tables of a schema that the session's account can see. `None` if they cannot be listed: the schema's name is not plain
/// ASCII, the query fails, or the session returns a name in another encoding than UTF-8.
async fn tables_of(server: &mut ServerConnection, schema: &str) -> Result<Option<Vec<TableName>>, End> {
    let Some(literal) = quoted(schema) else { return Ok(None) };
    // The LIMIT overrides the session's `sql_select_limit`.
    let query = format!(
        "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = {literal} LIMIT {}",
        u32::MAX
    );
    let QueryResult::Rows(rows) = server.query_one(&query).await? else { return Ok(None) };
    let mut tables = Vec::new();
    for row in rows {
        let Some(name) = row.into_iter().next().flatten() else { return Ok(None) };
        let Ok(name) = String::from_utf8(name.into()) else { return Ok(None) };
        tables.push(TableName { schema: Some(schema.to_owned()), name });
    }
    Ok(Some(tables))
}
