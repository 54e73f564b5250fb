//! The MySQL steps of phase one: read the after images, then insert the undo record and commit or prepare.
//!
//! `atone_proxy_branch::phase_one` calls these steps through the trait `Local`, and decides their order.
//!
//! A `Change` is one entry of the branch's write set. `Inserted` has only the keys of new rows, and `Resolved` has their images.
//! `Moved` is a row whose key has changed. The branch's `last_statement` has what the last write has already learned, and so
//! saves queries: the after images, since when the tables have been locked against DDL, and the server's count of opened tables.

use super::restorable::{check_restorable, may_be_refused};
use crate::capture::confirm_new_rows;
use crate::{
    capture::{read_after_images, recapture},
    link::{QueryResult, ServerConnection},
    transaction::{Branch, MySqlBranch},
};
use atone_proxy_branch::{AfterImages, Change, CommitAttempt, CommitError, Local, UndoRows};
use atone_proxy_database::{Backend, BackendError, MySql, UNDO_LOG};
use atone_proxy_io::net::Packets;
use atone_proxy_isolation::server_wait::Waiter;
use atone_sql::mysql::sql::hex;
use atone_sql::table::Datum;
use std::{collections::BTreeSet, io, time::Instant};

/// An upper bound for the size of a reverse statement without its values.
const UNDO_OVERHEAD: usize = 256 << 10;

/// An open local transaction and the statement that commits it.
pub(crate) struct LocalTransaction<'a> {
    /// The session's own connection, on which the transaction is open.
    pub server: &'a mut ServerConnection,
    pub backend: &'a Backend,
    /// The service account's MySQL operations. They do not see the transaction's changes.
    pub mysql: &'a MySql,
    pub client: &'a mut Packets,
    /// The statement that commits.
    pub commit: &'a str,
    /// The committing statement does nothing else, so XA PREPARE can replace it.
    pub only_commits: bool,
    pub max_allowed_packet: usize,
    /// The session has had foreign key checks off.
    pub skipped_foreign_keys: bool,
}

impl Local for LocalTransaction<'_> {
    type Specific = MySqlBranch;

    /// Whether the branch's lock keys are known without reading any image. Phase one then reads the after images while the
    /// coordinator registers the branch.
    fn keys_are_known(&self, branch: &Branch) -> bool {
        // The lock keys depend on the images if an inserted row is still unread, if a foreign-key or referenced column may have
        // changed, or if a table has a further unique key.
        branch.unread(None).next().is_none()
            && !branch.may_change_references
            // `check_restorable` may refuse a branch, which can then become an XA branch only if it is not registered yet.
            && !may_be_refused(branch)
            && (0..branch.tables.len())
                .all(|t| branch.description(t).is_some_and(|t| t.has_no_other_unique()))
    }

    /// Reads the missing images and checks that an undo can restore the rows. Returns the after images.
    async fn images(&mut self, branch: &mut Branch) -> Result<AfterImages, CommitError> {
        // An unchanged count of opened tables proves to `changed_table` that no DDL has run.
        let counts_opened_tables = true;
        let after = match branch.specific.last_statement.after.take() {
            Some(after) => after,
            None => read_after_images(self.server, branch, counts_opened_tables).await?,
        };

        // The keys by which the inserted rows were read may have found other rows, for example if the server has converted a
        // value. `confirm_new_rows` fails if such a row has existed before its INSERT.
        if branch.specific.has_unproven_keys {
            Box::pin(confirm_new_rows(self.mysql, branch)).await?;
        }
        check_restorable(self.server, self.mysql, branch, &after).await?;

        note_orphans(self.mysql, branch, &after, self.skipped_foreign_keys).await?;
        Ok(after)
    }

    /// The name of a table whose definition has changed since the branch first wrote it, if any. The transaction has held the
    /// locks of its tables at least since `locked`.
    async fn changed_table(
        &mut self,
        branch: &Branch,
        locked: Instant,
    ) -> Result<Option<String>, BackendError> {
        let last = &branch.specific.last_statement;
        self.mysql.changed(&branch.tables, last.locked.unwrap_or(locked), last.opened).await
    }

    /// Like `images`, for a table that was altered just before its first write. `None` if the captured rows cannot be converted.
    async fn recapture(&mut self, branch: &mut Branch) -> Result<Option<AfterImages>, CommitError> {
        recapture(self.server, self.mysql, branch).await
    }

    /// The largest row, in bytes, that the undo can write back. A reverse statement carries a whole row in hexadecimal.
    fn row_limit(&self) -> usize {
        self.max_allowed_packet.saturating_sub(UNDO_OVERHEAD) / 2
    }

    /// The largest part of an undo record, in bytes. Each part is one row of the undo table, whose INSERT carries it in
    /// hexadecimal too. 4096 bytes are left for the rest of that statement.
    fn part_limit(&self) -> usize {
        self.max_allowed_packet.saturating_sub(4096) / 2
    }

    /// Whether the transaction can still become an XA branch, because it runs as an XA transaction on the server.
    fn can_prepare(&self) -> bool {
        self.server.xa().is_some()
    }

    /// Inserts the undo record and commits, or prepares if `undo.prepare` is set. `Err` means that the connection was lost.
    /// `Refused` and `LostBefore` say that nothing has committed. After `InDoubt`, only the undo table can tell.
    async fn commit(&mut self, undo: &UndoRows<'_>) -> io::Result<CommitAttempt> {
        // Insert the parts of the undo record. The first is sent last, in one multi-statement with the commit. So a record of one
        // part needs no round trip of its own.
        let insert = |(at, part): (usize, &&[u8])| {
            let start = format!(
                "INSERT INTO {UNDO_LOG} (xid, branch_id, part, parts, status, record) VALUES ('{}', {}, {at}, {}, 'NORMAL', ",
                undo.xid,
                undo.branch.as_u64(),
                undo.parts.len(),
            );
            [&start, &hex(part), ")"].concat()
        };
        let mut inserts: Vec<String> = undo.parts.iter().enumerate().map(insert).collect();

        // Background work may inherit a request's xid, and write after that global transaction has committed. Such a *late* write
        // is never undone, and has no record. `DO 0` then takes the place of the INSERT, so that the results keep their order.
        let first = if inserts.is_empty() { "DO 0".to_owned() } else { inserts.remove(0) };
        for rest in inserts {
            match self.server.query_one(&rest).await {
                Ok(QueryResult::Ok(..)) => {}
                Ok(QueryResult::Error(error)) => return Ok(CommitAttempt::Refused(error)),
                Ok(QueryResult::Rows(_) | QueryResult::TooMany) | Err(_) => {
                    return Ok(CommitAttempt::LostBefore);
                }
            }
        }

        // The server refuses COMMIT in an XA transaction, so that is prepared or committed first. The client's own statement
        // follows, because it may do more, as COMMIT AND CHAIN does. One that only commits has nothing left to do then, and MySQL
        // does not get it after XA PREPARE. MariaDB always gets it. `end_xa` ends with a semicolon, which must go if nothing
        // follows.
        let end_xa = self.server.xa().map(|xa| xa.end(undo.prepare.is_some(), self.mysql.is_mariadb()));
        let mut sql = [&first, "; ", &end_xa.unwrap_or_default()].concat();
        if undo.prepare.is_some() && self.only_commits && !self.mysql.is_mariadb() {
            sql.truncate(sql.len() - "; ".len());
        } else {
            sql += self.commit;
        }
        let results = self.server.run_payload(&self.server.query_payload(&sql), &[]).await?;
        Ok(match results.as_slice() {
            // The insert failed, so COMMIT did not run.
            [QueryResult::Error(error)] => CommitAttempt::Refused(error.clone()),
            [QueryResult::Ok(..), .., QueryResult::Ok(_, payload)] => {
                self.server.xa_ended();
                CommitAttempt::Done(payload.clone())
            }
            // XA PREPARE was sent without a clear success. The transaction may be prepared, and then only the coordinator may
            // roll it back. So the connection is closed, which rolls back only a transaction that is not prepared.
            _ if undo.prepare.is_some() => {
                self.server.packets.close().await;
                CommitAttempt::InDoubt
            }
            // An error from COMMIT does not prove the outcome. Phase one then finds it out by trying to insert a guard row in the
            // place of the undo record.
            [QueryResult::Ok(..), .., QueryResult::Error(_)] => {
                self.roll_back_local_transaction().await;
                CommitAttempt::InDoubt
            }
            _ => CommitAttempt::InDoubt,
        })
    }

    fn waiter(&mut self) -> Waiter<'_> {
        Waiter { backend: self.backend, client: self.client, server: self.server }
    }

    async fn roll_back_local_transaction(&mut self) {
        // If the connection is lost, the server rolls back by itself.
        let _ = self.server.roll_back().await;
    }
}

/// Notes the rows that are orphans or adopters in `branch.orphans`, so that the undo does not take their missing parents for a
/// conflict. An *orphan* refers to a parent that is missing. An *adopter* is a new parent whose children existed before it. Both
/// can arise while foreign key checks are off, and `skipped_foreign_keys` says that this session has had them off.
async fn note_orphans(
    mysql: &MySql,
    branch: &mut Branch,
    after: &AfterImages,
    skipped_foreign_keys: bool,
) -> Result<(), CommitError> {
    // `relinked` has the before images whose foreign keys the undo will write.
    let relinked = branch.relinked_rows(after);
    let rows: Vec<_> = relinked.iter().map(|(table, row)| (&*branch.tables[*table], &row.row)).collect();
    let orphans = mysql.orphans(&rows).await.map_err(CommitError::Backend)?;
    branch.orphans =
        orphans.into_iter().map(|at| (relinked[at].0, relinked[at].1.key.bytes.clone())).collect();

    // Adopters are looked for only in the tables that any session has written with the checks off, and in their parents.
    // `note_unchecked_write` adds this branch's tables to those.
    if skipped_foreign_keys {
        branch.tables.iter().for_each(|entry| mysql.note_unchecked_write(entry));
    }
    let adopters = adopters(mysql, branch, after).await?;
    branch.orphans.extend(adopters);
    Ok(())
}

/// The branch's new rows whose children existed before them, by table index and canonical key.
async fn adopters(
    mysql: &MySql,
    branch: &Branch,
    after: &AfterImages,
) -> Result<Vec<(usize, Datum)>, CommitError> {
    let wanted: Vec<bool> = branch.tables.iter().map(|entry| mysql.may_adopt(entry)).collect();

    // A row is new if the first change with its key has added it. `seen` has the keys of the earlier changes, and `new` collects
    // the after images of the new rows.
    let mut seen = BTreeSet::new();
    let mut new = Vec::new();
    for change in branch.changes.iter().filter(|change| wanted[change.table()]) {
        let (old, added) = match change {
            Change::Updated(_, row) | Change::Deleted(_, row) => (Some(row), &[][..]),
            Change::Moved(_, from, to) => (Some(from), std::slice::from_ref(to)),
            Change::Resolved(_, rows) => (None, &rows[..]),
            Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => continue,
        };
        seen.extend(old.map(|row| (change.table(), &row.key.bytes)));
        let added = added.iter().filter(|row| seen.insert((change.table(), &row.key.bytes)));
        new.extend(added.filter_map(|row| after.get_key_value(&(change.table(), row.key.bytes.clone()))));
    }
    let rows: Vec<_> = new.iter().map(|((table, _), row)| (&*branch.tables[*table], &row.row)).collect();
    let found = mysql.adopters(&rows).await.map_err(CommitError::Backend)?;
    Ok(found.into_iter().map(|at| new[at].0.clone()).collect())
}
