//! DDL that truncates, drops or alters tables, after which an undo would not find its rows.
//!
//! The statement first waits in the lock queue for the tables that it names (`crate::isolation::ddl_queue`). Cascades and
//! routines may affect others, so all are checked for global locks at commit. The transaction holds their table locks then.
//! Additive DDL is not checked.

use super::{
    fenced::Fences,
    locking_reads::{await_holders, lock_check},
    targets::Targets,
};
use crate::{
    backend::{Reach, Tables},
    isolation::{
        ddl_queue::{OPTIONAL_WAIT, QueuedDdl},
        lock_check::LockRequest,
    },
    postgres::{
        Connection, End, IDLE, Transaction,
        capture::{
            commit::LocalCommit,
            counting::{rely_on_counts, run_savepoint},
            search::InternalQuery,
            write_set::WriteSet,
        },
        reply_action::Expected,
        reserve::ddl::resolve_ddl,
        scan::{counts, first_word, sets_savepoint},
        statements::may_define,
    },
    resource::Resource,
    txn::{ClientError, CommitError},
    wire::text::mentions,
};
use atone_protocol::{CallError, EXISTENCE, Refusal};
use atone_undo_log::postgres::{Ddl, split, tokens};

/// The tables that this transaction's DDL affects:
///
/// `exclusive`: locked exclusively for any reason, including cascades and partitions. `named`: given triggers,
/// unique indexes or foreign keys. `referred`: referenced by a new foreign key.
///
/// Names are matched without their schema, which the session may no longer be allowed to see. Objects created
/// by a routine are recognized by the age of their catalog rows.
const TAKEN: &str = "SELECT l.relation::pg_catalog.text, CASE WHEN l.mode = 'AccessExclusiveLock' THEN 'exclusive' \
    WHEN n.named THEN 'named' ELSE 'referred' END \
    FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation \
    CROSS JOIN LATERAL (SELECT coalesce(c.relname::pg_catalog.text = ANY (pg_catalog.string_to_array($1, E'\\n')), false) \
        OR EXISTS (SELECT FROM pg_catalog.pg_trigger g WHERE g.tgrelid = l.relation AND NOT g.tgisinternal AND pg_catalog.age(g.xmin) <= 0) \
        OR EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = l.relation AND i.indisunique AND pg_catalog.age(i.xmin) <= 0) \
        OR EXISTS (SELECT FROM pg_catalog.pg_constraint k WHERE k.conrelid = l.relation AND pg_catalog.age(k.xmin) <= 0) AS named) n \
    WHERE l.locktype = 'relation' AND l.pid = pg_catalog.pg_backend_pid() \
    AND (l.mode IN ('AccessExclusiveLock', 'ShareRowExclusiveLock') OR l.mode = 'ShareLock' AND n.named) AND l.granted AND l.relation >= 16384";

/// The OIDs of pg_attribute, pg_class, pg_constraint, pg_inherits, pg_rewrite and pg_trigger.
const DEFINITIONS: [u32; 6] = [1249, 1259, 2606, 2611, 2618, 2620];

/// Whether it creates something that references other tables.
pub fn links(text: &str) -> bool {
    let says = |word: &str| mentions(text.as_bytes(), word.as_bytes());
    first_word(text.as_bytes()).eq_ignore_ascii_case(b"CREATE") && says("REFERENCES")
}

/// Whether it may truncate, drop or alter tables. CONCURRENTLY is excluded, since it commits internally.
pub fn takes_tables(text: &str) -> bool {
    let sql = text.as_bytes();
    let Ok(tokens) = tokens(sql, true).or_else(|_| tokens(sql, false)) else { return false };
    let is = |at: usize, words: &[&str]| {
        tokens.get(at).is_some_and(|token| words.iter().any(|word| token.is_word(sql, word)))
    };
    let takes = is(0, &["TRUNCATE"])
        || is(0, &["ALTER", "DROP"]) && is(1, &["TABLE"])
        || is(0, &["DROP"]) && is(1, &["SCHEMA", "OWNED", "TYPE", "DOMAIN", "INDEX"])
        || is(0, &["DROP"]) && !is(1, &["SUBSCRIPTION"]) && (2..tokens.len()).any(|at| is(at, &["CASCADE"]))
        || is(0, &["CREATE"]) && (is(1, &["RULE"]) || is(2, &["REPLACE"]) && is(3, &["RULE"]))
        || is(0, &["CREATE"]) && named(text).is_some();
    takes && !tokens.iter().any(|token| token.is_word(sql, "CONCURRENTLY"))
}

/// The table that a statement alters or gives a trigger or unique index.
fn named(text: &str) -> Option<String> {
    Ddl::read(text)?.altered
}

/// Whether undo records from before the statement apply after it.
async fn is_additive(resource: &Resource, text: &str) -> bool {
    let (Some(Ddl { altered: Some(table), redefined: Some(redefined), .. }), Some(backend)) =
        (Ddl::read(text), resource.backend.postgres())
    else {
        return false;
    };
    backend.may_extend(&table, &redefined).await.unwrap_or(false)
}

/// Waits for the turn of the DDL in a Query or Bind, and raises its fence.
///
/// Additive DDL in a longer transaction waits briefly too. Its table lock lasts until the commit, so a later statement
/// could not wait for an undo.
pub async fn queue_ddl(
    conn: &mut Connection,
    txn: &mut Transaction,
    fences: &mut Fences,
    text: &[u8],
) -> Result<Result<(), ClientError>, End> {
    let resource = conn.resource.clone();
    let (Ok(text), Some(backend)) = (std::str::from_utf8(text), resource.backend.postgres()) else {
        return Ok(Ok(()));
    };
    let parts = split(text.as_bytes(), conn.standard_strings()).unwrap_or_default();
    let (mut names, mut is_optional) = (Vec::new(), true);
    for part in parts.iter().map(|part| &text[part.clone()]).filter(|part| takes_tables(part)) {
        names.extend(Ddl::read(part).into_iter().flat_map(|ddl| ddl.relations));
        is_optional = is_optional && is_additive(&resource, part).await;
    }
    let is_alone = parts.len() == 1 && !conn.state.block;
    if names.is_empty()
        || is_optional && is_alone
        || !resource.coordinator.connected()
        || resource.backend.is_read_only()
    {
        return Ok(Ok(()));
    }
    let (oids, wait) = resolve_ddl(conn, txn, &names).await?;
    // After a failure here or below, the check at commit decides.
    let (mut tables, children) = backend.with_children(&oids).await.unwrap_or_default();
    tables.retain(|table| {
        !fences
            .standing
            .iter()
            .any(|(reach, _)| matches!(reach, Reach::Tables(fenced) if fenced.written.contains(table)))
    });
    if tables.is_empty() || conn.state.skipping {
        return Ok(Ok(()));
    }
    let (reach, session) = (Reach::only(tables), &conn.server.cancellable);
    let queued = QueuedDdl::new(resource.fence_site(reach.clone(), conn.server.id), &children);
    let wait = if is_optional { wait.min(OPTIONAL_WAIT) } else { wait };
    match queued.fence(wait, session.interrupt(), session.cancelled()).await {
        Ok(Some(fence)) => fences.standing.push((reach, fence)),
        Ok(None) => return Ok(Err(ClientError::cancelled())),
        // An index or a trigger does not concern the rows that reference its table.
        Err(CallError::Refused(Refusal::Conflict { key, .. }))
            if key.index.starts_with(EXISTENCE)
                && first_word(text.as_bytes()).eq_ignore_ascii_case(b"CREATE") => {}
        Err(error) if is_alone => return Ok(Err(ClientError::ddl(&error))),
        Err(error) => tracing::debug!(%error, "DDL runs while rows have global locks"),
    }
    Ok(Ok(()))
}

/// Runs local DDL or a statement that the proxy cannot parse. It is never refused. If it may write, the
/// counters show which tables to check.
pub async fn run_unparsed(
    conn: &mut Connection,
    txn: &mut Transaction,
    text: &str,
    frame: &[u8],
) -> Result<(), End> {
    if sets_savepoint(text) {
        run_savepoint(conn, txn, frame).await?;
        txn.send(conn).await?;
        if let Some(branch) = &mut txn.writes.branch {
            // With an unknown savepoint name, a later ROLLBACK TO may undo any of these rows.
            branch.postgres.uncaptured.extend(branch.tables.iter().map(|entry| entry.name.clone()));
        }
        return Ok(());
    }
    let (takes, links) =
        (takes_tables(text) && !Box::pin(is_additive(&conn.resource, text)).await, links(text));
    // TRUNCATE triggers, column defaults and checks may write.
    if counts(text) || takes {
        let word = first_word(text.as_bytes());
        rely_on_counts(conn, txn, word.eq_ignore_ascii_case(b"CALL") || word.eq_ignore_ascii_case(b"DO"));
    }
    if takes || links {
        let branch = txn.writes.open_branch();
        branch.postgres.takes_tables |= takes;
        branch.postgres.named.extend(named(text));
        branch.postgres.links |= links;
    }
    txn.targets.defines |= may_define(text.as_bytes());
    txn.targets.forget(text.as_bytes());
    conn.pipeline.pass(frame, Expected::Execute);
    Ok(())
}

/// The counters show a write to this system catalog, perhaps by DDL in a routine.
pub fn catalog_written(writes: &mut WriteSet, oid: u32) {
    if DEFINITIONS.contains(&oid) {
        writes.open_branch().postgres.takes_tables = true;
    }
}

/// Clears the catalog cache once DDL has committed, so that other sessions need not wait for it to
/// expire.
pub fn note_ddl_end(conn: &Connection, targets: &mut Targets) {
    if conn.state.status == IDLE
        && std::mem::take(&mut targets.defines)
        && let Some(backend) = conn.resource.backend.postgres()
    {
        backend.forget_tables();
        targets.has_defined = true;
    }
}

impl LocalCommit<'_> {
    /// Waits until no global transaction holds a row of the affected tables, or a row that a new foreign key
    /// may reference.
    pub async fn check_tables(&mut self, named: &[String]) -> Result<(), CommitError> {
        let rows =
            self.run_queries(&[InternalQuery::with_texts(TAKEN.to_owned(), [named.join("\n")])], &[]).await?;
        let (mut taken, mut named, mut referred) = (Vec::new(), Vec::new(), Vec::new());
        for row in rows.into_iter().flatten() {
            let text = |at: usize| std::str::from_utf8(row.get(at)?.as_deref()?).ok();
            let Some(number) = text(0).and_then(|number| number.parse::<u32>().ok()) else { continue };
            match text(1) {
                Some("exclusive") => taken.push(number),
                Some("named") => named.push(number),
                _ => referred.push(number),
            }
        }
        let resource = self.conn.resource.clone();
        let Some(backend) = resource.backend.postgres() else { return Ok(()) };
        // These are the old names: the service account does not see uncommitted DDL.
        let names = async |tables: &[u32]| backend.locked_as(tables).await.map_err(CommitError::Backend);
        let (named, wait) = (names(&named).await?, self.conn.lock_wait());
        await_holders(self.conn, &self.txn.binding, named, wait).await?;
        let written = names(&taken).await?.into_iter().collect();
        let tables = Tables { written, referred: names(&referred).await?.into_iter().collect() };
        Ok(lock_check(self.conn, &self.txn.binding).await_free(LockRequest::tables(tables), wait).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destructive_ddl_is_recognized() {
        for text in [
            "TRUNCATE t",
            "truncate table only t, u cascade",
            "/* x */ ALTER TABLE t ADD v int",
            "DROP TABLE IF EXISTS t",
            "DROP SCHEMA s CASCADE",
            "DROP TYPE m CASCADE;",
            "CREATE UNIQUE INDEX ON t (v)",
            "CREATE OR REPLACE TRIGGER a AFTER DELETE ON t FOR EACH ROW EXECUTE FUNCTION f()",
        ] {
            assert!(takes_tables(text), "{text}");
        }
        for text in [
            "CREATE TABLE t (id int REFERENCES u)",
            "CREATE INDEX ON t (v)",
            "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)",
            "ALTER INDEX i RENAME TO j",
            "DROP INDEX CONCURRENTLY i",
            "ALTER TABLE t DETACH PARTITION p CONCURRENTLY",
            "DROP VIEW v",
            "VACUUM FULL t",
            "SELECT 'TRUNCATE'",
            "DROP",
            "",
        ] {
            assert!(!takes_tables(text), "{text}");
        }
    }

    #[test]
    fn the_table_that_is_named_is_found() {
        for (text, name) in [
            ("ALTER TABLE IF EXISTS ONLY s.\"T\" ADD FOREIGN KEY (a) REFERENCES u", Some("T")),
            ("create unique index i on T (v)", Some("t")),
            ("CREATE CONSTRAINT TRIGGER a AFTER INSERT ON s.t FOR EACH ROW EXECUTE FUNCTION f()", Some("t")),
            ("CREATE TABLE t (id int)", None),
        ] {
            assert_eq!(named(text).as_deref(), name, "{text}");
        }
    }
}
