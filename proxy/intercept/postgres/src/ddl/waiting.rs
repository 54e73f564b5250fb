//! Makes a global transaction wait before it starts to use a table that DDL has closed (`atone_proxy_isolation::closure`).
//!
//! DDL *closes* its tables before it runs, so that their present users can finish without new ones arriving. The name `FENCE`
//! stands for the whole database. A statement waits by requesting a shared global lock for each closed table that it uses.
//!
//! A local transaction that already has the server's lock on a closed table is *ahead* of the DDL. The DDL must wait for it, so
//! it goes on.

use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    reserve::{await_keys, resolve_name},
    round_trip::{Place, side_query},
    statement::{Param, Subject},
    transaction::Transaction,
};
use atone_protocol::{FENCE, Xid, reservations::MAX_WAIT};
use atone_proxy_branch::tag;
use atone_proxy_io::wire::postgres::Message;
use atone_proxy_isolation::ddl_queue::{Mentioned, keys_to_await};
use atone_sql::postgres::quote;
use std::{collections::BTreeSet, time::Instant};

/// Returns a row if the session has a lock on one of the tables in the lines of `$1`. A lock on a partition counts for its root
/// table.
const HAS_LOCK: &str = "SELECT 1 FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = coalesce(pg_catalog.pg_partition_root(l.relation), l.relation) \
    JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE l.pid = pg_catalog.pg_backend_pid() \
    AND pg_catalog.concat(n.nspname, '.', c.relname) = ANY (pg_catalog.string_to_array($1, E'\\n'))";

/// In a global transaction, waits for queued DDL on the tables of a Query, Parse or Bind. A read in a transaction block waits
/// too, because its table lock would hold the DDL up.
pub(crate) async fn await_ddl(
    link: &mut Link,
    txn: &mut Transaction,
    message: &Message,
    about: &Subject,
) -> Result<(), Stop> {
    // Clear the cached table definitions if DDL has ended on any proxy.
    link.resource.ddl.refresh();
    let tag = message.tag;
    let body = message.body();

    // There is nothing to wait for if no table is closed, or if an earlier error keeps the statement from running.
    let is_query_parse_or_bind = matches!(tag, b'Q' | b'P' | b'B');
    if link.resource.ddl.closed.is_empty() || !is_query_parse_or_bind || !link.can_run() {
        return Ok(());
    }

    // A read outside a block releases its table lock at once.
    if !link.block.is_explicit() && !link.statements.may_write(about, body) {
        return Ok(());
    }

    // A Parse takes the table's lock before its tag has joined the session to a global transaction, so that xid tag is read here
    // too. A session without an xid does not wait.
    let tagged = || Some(tag::read(about.carried()?, &[]).ok()??.xid);
    let Some(xid) = txn.binding.joined().or_else(tagged) else { return Ok(()) };

    // While the statement waits for the whole database, DDL may close further tables. So the loop looks again after each wait,
    // until it finds no closed table that it has not `awaited`.
    let mut awaited = BTreeSet::new();
    loop {
        let text = match about {
            Subject::Query(query) => query.raw(),
            _ => link.statements.all_of(about, body).first().map_or(&[][..], |statement| statement.sent()),
        };
        let mut tables = link.resource.ddl.mentioned_in(text);
        tables.retain(|one| awaited.insert(one.table.clone()));
        if tables.is_empty() {
            return Ok(());
        }
        Box::pin(await_tables(link, txn, xid, tables)).await?;
    }
}

/// Waits until DDL reopens the closed tables that the statement uses. `mentioned` are those whose names occur in its text, where
/// a name may also mean a table of another schema.
async fn await_tables(
    link: &mut Link,
    txn: &mut Transaction,
    xid: Xid,
    mentioned: Vec<Mentioned>,
) -> Result<(), Stop> {
    // `place` is the server's transaction state, which the proxy's queries need.
    let place = Place::before_message(link);
    let mut tables = Vec::new();
    for one in mentioned {
        if is_meant(link, txn, place, &one).await? {
            tables.push(one);
        }
    }

    // A transaction that has a lock on a closed table is ahead of the DDL, and must not wait for it, or each would wait for the
    // other. Any closed table counts, also one that this statement does not use. Only a transaction that is older than the
    // closure (`was_closed_during`) can be ahead. If the whole database is closed, there is no table to look up, so every older
    // transaction is assumed to have such a lock.
    let mut has_lock = false;
    if tables.iter().any(|table| table.was_closed_during(txn.binding.activity())) {
        let closed = Vec::from_iter(link.resource.ddl.closed.list().into_keys()).join("\n");
        has_lock = !side_query(link, txn, place, HAS_LOCK, &[Param::text(&closed)], 1).await?.is_empty();
    }
    let is_ahead =
        |one: &Mentioned| one.was_closed_during(txn.binding.activity()) && (has_lock || one.table == FENCE);
    let keys = keys_to_await(tables, xid, is_ahead, &mut txn.reservations);

    // Without the proxy, the server would make the statement wait for the table's lock without a limit, unless the session has
    // set one. So it waits up to `MAX_WAIT` here. Only a timeout below the proxy's default counts as set by the session, and
    // applies.
    let default = link.resource.lock_wait;
    let limit = |timeout| if timeout < default { timeout } else { MAX_WAIT };
    let has_waited = await_keys(link, txn, Some(xid), keys.clone(), Instant::now(), limit, place).await?;

    // A statement stops waiting early if the DDL waits for it on the server, as `CREATE INDEX CONCURRENTLY` does for every older
    // snapshot. That DDL has already changed the catalog. The cache of table definitions is normally cleared when its tables
    // reopen, which has not happened yet, so it is cleared here.
    if has_waited && !link.resource.ddl.closed.is_empty() {
        backend_of(&link.resource).forget_tables();
    }

    // From here on the transaction uses these tables, so later DDL waits for it.
    txn.reservations.enter_tables(xid, keys);
    Ok(())
}

/// Whether a name in the statement means the closed table. A name that is written with the table's schema always counts. Any
/// other is looked up in the client's session, since its `search_path` decides.
async fn is_meant(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    mentioned: &Mentioned,
) -> Result<bool, Stop> {
    if mentioned.is_qualified {
        return Ok(true);
    }
    let (_schema, name) = mentioned.parts();
    let Some(oid) = resolve_name(link, txn, place, &quote(name)).await? else { return Ok(false) };

    // If the catalog fails, the name counts as that of another table, and the statement does not wait.
    let names_in_lock_keys = backend_of(&link.resource).locked_as(&[oid]).await.unwrap_or_default();
    Ok(names_in_lock_keys.contains(&mentioned.table))
}
