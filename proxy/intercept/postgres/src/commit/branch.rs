//! The PostgreSQL steps of phase one. `atone_proxy_branch::PhaseOne` calls them in the order that the protocol requires.
//!
//! An ordinary branch inserts its undo record and commits. An *XA branch* has writes that were not captured, so it runs `PREPARE
//! TRANSACTION` instead, and its undo record is empty. The service account later *finishes* it with `COMMIT PREPARED` or
//! `ROLLBACK PREPARED`. Its *marks* are advisory locks, which show other sessions the tables that it has written.

use super::{
    finish::{
        Committed, FailedCommit, commit_error_response, finish, prepare_transaction, probe_commit, roll_back,
    },
    images::read_images,
    queries::query_one,
};
use crate::{
    catalog::backend_of,
    link::{End, Link, ReplyAction},
    transaction::{Branch, MARK, Marks, PostgresBranch, Transaction},
};
use atone_protocol::Xid;
use atone_proxy_branch::{
    AfterImages, CommitAttempt, CommitError, CommitOutcome, Local, PhaseOne, UndoRows, WriteLog,
};
use atone_proxy_database::{BackendError, Entry, may_finish, unfinishable};
use atone_proxy_io::{boxed::boxed, wire::postgres::build};
use atone_proxy_isolation::server_wait::Waiter;
use std::{io, sync::Arc};
use std::{sync::LazyLock, time::Instant};

/// The maximum size of one part of an undo record.
const PART_LIMIT: usize = 4 << 20;

/// The largest row that an undo can send back in one message.
const ROW_LIMIT: usize = 256 << 20;

/// Turns `synchronous_commit` on. A crash must not lose a commit that other branches rely on.
macro_rules! durable {
    () => {
        "CASE pg_catalog.current_setting('synchronous_commit') WHEN 'off' \
            THEN pg_catalog.set_config('synchronous_commit', 'on', true) END"
    };
}

/// Inserts one part of an undo record, and makes the commit durable.
const INSERT_UNDO: &str = concat!(
    "INSERT INTO atone.undo_log (xid, branch_id, part, parts, status, record) VALUES ($1::pg_catalog.text, \
    $2::pg_catalog.int8, $3::pg_catalog.int2, $4::pg_catalog.int2, 'NORMAL', $5::pg_catalog.bytea) RETURNING ",
    durable!()
);

/// Precedes PREPARE TRANSACTION. It takes the branch's marks, inserts its empty undo record, and makes the prepare durable. It
/// fails if the service account `$8` could not finish a transaction of the current role.
///
/// `$1` to `$5` describe the marks. The failure is a cast of the error text to an integer, since plain SQL cannot raise an error.
static RECORD_XA_BRANCH: LazyLock<String> = LazyLock::new(|| {
    format!(
        "INSERT INTO atone.undo_log (xid, branch_id, part, parts, status, record) VALUES ($6::pg_catalog.text, $7::pg_catalog.int8, 0, 1, \
         'NORMAL', '') RETURNING {}, (SELECT pg_catalog.count(taken) FROM ({MARK}) marked(taken)), CASE WHEN NOT {} \
         THEN ('the service account cannot finish the XA branches of ' || current_user)::pg_catalog.int4 END",
        durable!(),
        may_finish("$8::pg_catalog.name", "current_user")
    )
});

/// A local transaction that is about to commit as a branch.
struct LocalCommit<'a> {
    link: &'a mut Link,
    /// The advisory locks by which an XA branch shows which tables it has written (`transaction::marks`).
    marks: Marks,
    /// The session's record of its writes, by which the coordinator tells whether a failed write was repeated.
    write_log: &'a WriteLog,
    /// The Execute message of the client's COMMIT. `None`: a Sync commits.
    commit: Option<&'a [u8]>,
    /// The client's COMMIT has AND CHAIN.
    chains: bool,
    /// This transaction's isolation level, which `check_finishable` reads before the prepare. With AND CHAIN, the next
    /// transaction needs the same level.
    prepared_at: Option<String>,
}

/// Runs phase one. `commit` is the Execute message of the client's COMMIT, or `None` if a Sync commits.
pub(crate) async fn commit_branch(
    link: &mut Link,
    txn: &mut Transaction,
    xid: Xid,
    branch: Branch,
    commit: Option<&[u8]>,
) -> Result<Committed, End> {
    // Phase one is past its waits for row locks, so the deadlock monitor need not ask the database about this session.
    txn.binding.set_paused(true);
    let resource = link.resource.clone();

    // The *identity* is a text that changes whenever the server may have lost commits, as in a failover. It shows phase one
    // whether the session's server is still the primary.
    let primary = link.server.identity.clone();
    let session = link.server.id;
    let lock_wait = link.lock_wait();
    let marks = std::mem::take(&mut txn.writes.marks);
    let write_log = &*txn.binding.write_log;
    let chains = std::mem::take(&mut txn.writes.commit_chains);
    let mut local = LocalCommit { link, marks, write_log, commit, chains, prepared_at: None };
    let mut phase_one = PhaseOne {
        local: &mut local,
        backend: &resource.backend,
        coordinator: &resource.coordinator,
        undecided: &resource.undecided,
        rules: &resource.rules,
        primary: &primary,
        xid,
        lock_wait,
        session,
        // The xid came only with a trace context, and not in a tag of its own.
        inherited: txn.binding.inherited,
        activity: txn.binding.activity(),
        write_log,
    };
    let outcome = boxed(|| phase_one.commit_branch(branch)).await;
    let prepared_at = local.prepared_at;
    let mut reply = Vec::new();

    // A global commit waits for each local transaction that has written and is still open. It need not wait for this one any
    // more.
    txn.binding.open_branch.after_phase_one(&outcome, &mut link.client);
    txn.binding.set_paused(false);

    // Turn the outcome into the client's reply.
    match outcome {
        Ok(CommitOutcome::Committed(messages)) => reply.extend(messages),
        // Only an explicit COMMIT has a command tag.
        Ok(CommitOutcome::CommittedWithoutReply) if commit.is_some() => build::complete(&mut reply, "COMMIT"),
        Ok(CommitOutcome::CommittedWithoutReply) => {}
        Err(error) => {
            // Record a lock conflict, so that an autocommit write can wait for that key and run again.
            txn.binding.retry.note(&error);
            let lost = error.ends_session();
            let by_database = matches!(error, CommitError::Database(_));
            // The COMMIT's Parse and Bind get their replies before the error.
            let mut queued = link.pipeline.split();
            if !lost {
                link.run_into(&mut queued, &mut reply).await?;
            }
            reply.extend(commit_error_response(link, Some(xid), error));
            return Ok(Committed::No(FailedCommit { response: reply, lost, by_database }));
        }
    }
    Ok(Committed::Yes { reply, prepared_at })
}

/// Queues the inserts of the undo record. An XA branch takes its `marks` instead, and inserts an empty record.
fn queue_undo_record(link: &mut Link, marks: &mut Marks, undo: &UndoRows<'_>) {
    // There are no parts for an XA branch, or for a write that commits outside its global transaction because that has committed
    // already. No `INSERT_UNDO` then makes the commit durable.
    if undo.parts.is_empty() {
        link.queue_prepared(concat!("SELECT ", durable!()), Vec::new(), ReplyAction::Drop);
    }
    if undo.prepare.is_some() {
        let mut values = std::mem::take(marks).into_params(undo.xid);
        values.push(Some(undo.xid.to_string().into_bytes()));
        values.push(Some(undo.branch.as_u64().to_be_bytes().to_vec()));
        values.push(Some(link.resource.backend.account().user.clone().into_bytes()));
        link.queue_prepared(&RECORD_XA_BRANCH, values, ReplyAction::Drop);
        return;
    }

    // The parts go from the last to the first. An undo's guard row has the key of part 0, and its insert waits while that row is
    // uncommitted. So part 0 comes last, just before the COMMIT.
    for (at, part) in undo.parts.iter().enumerate().rev() {
        let values = vec![
            Some(undo.xid.to_string().into_bytes()),
            Some(undo.branch.as_u64().to_be_bytes().to_vec()),
            Some((at as u16).to_be_bytes().to_vec()),
            Some((undo.parts.len() as u16).to_be_bytes().to_vec()),
            Some(part.to_vec()),
        ];
        link.queue_prepared(INSERT_UNDO, values, ReplyAction::Drop);
    }
}

impl Local for LocalCommit<'_> {
    type Specific = PostgresBranch;

    /// Whether the returned rows already give all lock keys, so that the branch can register before its images are complete.
    ///
    /// Without other unique keys and without triggers that may assign keys, a row's before image has the same lock keys.
    fn keys_are_known(&self, branch: &Branch) -> bool {
        let has_only_row_key = |entry: &Arc<Entry>| {
            !entry.as_postgres().has_triggers && entry.table.as_ref().is_ok_and(|t| t.has_no_other_unique())
        };

        // Rows that no statement has returned (`uncaptured`), changed keys (`moved`) and changed foreign keys all add lock keys
        // that only the images show. So do the `unexplained` changes below, which the server has counted beyond the returned
        // rows.
        let all_captured = branch.specific.uncaptured.is_empty()
            && branch.specific.moved.is_empty()
            && !branch.may_change_references;

        // The commit may refuse these tables once it has their images (`super::restorable`). They have a NOT VALID constraint, or
        // a type, index or property that the undo is not known to restore (`unlisted`). A refusal after the registration would
        // doom the global transaction.
        let may_be_refused = |entry: &Arc<Entry>| {
            entry.has_unvalidated_constraint() || entry.as_postgres().unlisted.needs_proof()
        };
        all_captured
            && branch.specific.unexplained.is_empty()
            && branch.specific.large_object_writes.is_none()
            && branch.tables.iter().all(|entry| has_only_row_key(entry) && !may_be_refused(entry))
    }

    /// Reads the missing before images into the branch, and returns all after images.
    async fn images(&mut self, branch: &mut Branch) -> Result<AfterImages, CommitError> {
        boxed(|| read_images(self.link, branch)).await
    }

    /// The name of a table whose columns, triggers or foreign keys have changed since the branch first wrote it, if any.
    async fn changed_table(&mut self, branch: &Branch, _: Instant) -> Result<Option<String>, BackendError> {
        backend_of(&self.link.resource).changed(&branch.tables, &branch.specific.versions).await
    }

    /// The session's connections, for a wait at the coordinator.
    fn waiter(&mut self) -> Waiter<'_> {
        self.link.waiter()
    }

    fn part_limit(&self) -> usize {
        PART_LIMIT
    }

    fn row_limit(&self) -> usize {
        ROW_LIMIT
    }

    fn can_prepare(&self) -> bool {
        self.link.resource.backend.mode().may_prepare()
    }

    /// Fails if the service account could not finish the transaction once it is prepared. The prepared transaction will belong to
    /// the current role.
    async fn check_finishable(&mut self) -> Result<(), CommitError> {
        // An earlier result may be reused, because `RECORD_XA_BRANCH` fails if the session has set an unsuitable role since.
        // `AND CHAIN` always needs the query, for the isolation level.
        if self.link.has_finishable_role && !self.chains {
            return Ok(());
        }
        let service = self.link.resource.backend.account().user.clone();
        let sql = format!(
            "SELECT {}, current_user, pg_catalog.current_setting('transaction_isolation')",
            may_finish("$1::pg_catalog.name", "current_user")
        );
        let row = query_one(self.link, &sql, &[&service], &[]).await?.pop().unwrap_or_default();
        let text =
            |at: usize| String::from_utf8_lossy(row.get(at).and_then(Option::as_deref).unwrap_or_default());
        if text(0) != "t" {
            return Err(CommitError::Unfinishable(unfinishable(&service, &text(1))));
        }
        self.link.has_finishable_role = true;
        self.prepared_at = Some(text(2).into_owned());
        Ok(())
    }

    /// Inserts the undo record and commits. For an XA branch, `undo.prepare` has the name under which it is prepared instead.
    /// `Err` means that the connection was lost.
    async fn commit(&mut self, undo: &UndoRows<'_>) -> io::Result<CommitAttempt> {
        // Take the queued Parse and Bind of the client's COMMIT out of the pipeline, so that they can follow the undo record.
        let queued = self.link.pipeline.split();
        let link = &mut *self.link;

        queue_undo_record(link, &mut self.marks, undo);

        // Send that together with the COMMIT or PREPARE TRANSACTION.
        let mut pipeline = link.pipeline.split();
        pipeline.append(queued);
        let mut attempt = match &undo.prepare {
            Some(name) => prepare_transaction(link, pipeline, name, self.commit.is_some()).await?,
            None => finish(link, pipeline, self.commit).await?,
        };

        // After a Query in a pipeline, PostgreSQL 18 answers a Sync as if it had committed, although the next message may still
        // roll everything back. `probe_commit` sends a harmless message to find out, and returns the failure if that has
        // happened.
        let may_be_undone = undo.prepare.is_none() && self.commit.is_none() && link.batch.ends_in_query();
        if may_be_undone
            && matches!(attempt, CommitAttempt::Done(_) | CommitAttempt::Unconfirmed(_))
            && let Some(undone) = probe_commit(link).await?
        {
            self.write_log.note_unnoticed_commit_failure();
            attempt = undone;
        }

        // Count the proxy's new prepared statements as existing. After an error, all of them are dropped below anyway.
        let has_failed = false;
        link.statements.own.answered(has_failed);
        if matches!(attempt, CommitAttempt::Refused(_)) {
            // The error may mean that one of the proxy's own prepared statements no longer exists on the server, or that the role
            // has changed.
            link.statements.own.forget_all();
            link.has_finishable_role = false;
        }
        Ok(attempt)
    }

    async fn roll_back_local_transaction(&mut self) {
        roll_back(self.link).await;
    }
}
