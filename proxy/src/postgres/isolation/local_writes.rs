//! Local transactions outside global ones that write: before they commit, the coordinator is asked whether somebody holds a
//! global lock on a row of theirs, while they hold its row lock in the database. So nobody can come to hold one afterwards.
//!
//! Their writes are captured as those of a branch are, but only keys are kept, and nothing is registered. What cannot be
//! captured is never refused here: then no key of the table may be locked, or the keys are looked for (`search`).

use super::ddl::{links, takes_tables};
use crate::{
    backend::{BackendError, Entry, Tables},
    isolation::{lock_check::Wanted, locks::Locks},
    postgres::{
        End, Session,
        capture::{
            commit::{Ending, Unsettled, told},
            counters::Unseen,
        },
        pipeline::Seen,
        prepared::Prepared,
        scan::{counts, prepares_transaction, sets_savepoint},
    },
    txn::{AfterImages, Branch, Change, ClientError, Committing, Local, SettleError},
};
use atone_protocol::planted::{Bug, WINDOW, planted};
use atone_undo_log::{
    postgres::{Class, Counted, Folds, KeyParts, Verb},
    table::{Captured, Row},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

/// What comes with the server has smaller numbers.
pub const FIRST_OF_USERS: u32 = 16_384;

impl Session {
    /// In no global transaction, and what it writes is checked.
    pub fn guarding(&self) -> bool {
        self.settings.guards && !self.binding.is_bound()
    }

    /// Writes are captured, for whatever end.
    pub fn captures(&self) -> bool {
        self.settings.guards || self.binding.is_bound()
    }

    /// Must a simple Query of these statements be run by us? Otherwise it is passed on as it came.
    pub fn guard_concerns(&self, statements: &[Arc<Prepared>]) -> bool {
        let up = self.writes.guard_is_up();
        if up && !self.state.block {
            // It ends the implicit local transaction of the pipeline that it stands in; not so a read that is a part of it.
            let read = matches!(statements, [one] if *one.class() == Class::Read);
            return !(read && self.goes_on());
        }
        let one = |p: &Arc<Prepared>| match p.class() {
            Class::Write(_) | Class::Locking(_) => true,
            Class::Read if self.locks_untold(p) => true,
            Class::Counted(Counted::Execute(name)) if self.statements.reads(name) => {
                up && statements.len() > 1
            }
            Class::Counted(_) => true,
            Class::Unsupported(_) => {
                counts(&p.text)
                    || takes_tables(&p.text)
                    || self.state.block && links(&p.text)
                    || up
                        && (statements.len() > 1 || prepares_transaction(&p.text) || sets_savepoint(&p.text))
            }
            Class::Empty | Class::Read | Class::Session | Class::Begin | Class::Control(_) => {
                up && statements.len() > 1
            }
            Class::ResetAll | Class::DiscardAll => up,
            Class::Commit { .. }
            | Class::Rollback { .. }
            | Class::Savepoint(_)
            | Class::RollbackTo(_)
            | Class::Release(_) => up,
        };
        statements.iter().any(one)
    }

    /// May anything wait for the commit?
    pub async fn may_defer(&self) -> bool {
        let resource = self.resource.clone();
        match resource.backend.postgres() {
            Some(backend) => backend.defers().await.unwrap_or(true),
            None => false,
        }
    }

    /// The rows that a write left: their keys are kept.
    pub async fn guard_rows(
        &mut self,
        verb: Verb,
        assigned: &[String],
        rows: &[Seen],
        told: &[Arc<Entry>],
    ) -> Result<(), ClientError> {
        let Some(meant) = rows.first().map(|r| r.meant) else {
            self.rely_if_counted();
            return Ok(());
        };
        let gone = verb == Verb::Delete;
        rows.iter().for_each(|row| self.writes.counters.captured(row.found, 1));
        let Some(entry) = self.guarded_table(meant).await? else {
            self.rely_if_counted();
            return Ok(());
        };
        let (Ok(table), Some(layout)) = (&entry.table, &entry.layout) else {
            // Without keys no row of it is ever locked, unless it had some a moment ago.
            self.whole_table(meant, &entry, gone);
            return Ok(());
        };
        let mut found = BTreeSet::new();
        let mut keys = Vec::with_capacity(rows.len());
        let own = rows.iter().filter(|row| row.found == meant || layout.partitioned);
        let folds = match self.folds_of(told, &entry, own, true).await {
            Err(BackendError::Uncomputed(..)) => {
                self.whole_table(meant, &entry, gone);
                Folds::default()
            }
            folds => folds.map_err(|e| ClientError::backend(&e))?,
        };
        let key_of = |bytes: &Vec<u8>| {
            let captured = keys_of(told, &entry, bytes, &folds)?;
            Some(Captured { row: Row(Vec::new()), ..captured })
        };
        for row in rows {
            if row.found != meant && !layout.partitioned {
                found.insert(row.found);
                continue;
            }
            let old = row.old.as_ref().map(|old| old.as_ref().and_then(key_of));
            match key_of(&row.row) {
                Some(now) => keys.push((now, old)),
                None => {
                    // Its schema was changed a moment ago.
                    self.whole_table(meant, &entry, gone);
                    return Ok(());
                }
            }
        }
        let is_key =
            |column: &String| table.key.parts.iter().any(|p| table.columns[p.column].name == *column);
        let always = table.auto_increment.map(|c| &table.columns[c].name);
        let may_move = assigned.iter().any(|a| is_key(a) || Some(a) == always)
            || entry.fires && (verb == Verb::Update || verb == Verb::Insert && !assigned.is_empty());
        let tells_old = rows.iter().all(|row| row.old.is_some());
        let many = self.few_enough(keys.len()).is_err();
        for oid in found {
            if let Some(heir) = self.guarded_table(oid).await? {
                self.whole_table(oid, &heir, gone);
            }
        }
        if many || may_move && !tells_old {
            self.whole_table(meant, &entry, gone);
        }
        if !many {
            let branch = self.writes.open_branch();
            branch.written.insert(meant, entry.name.clone());
            let at = branch.table(&entry);
            branch.left(at, keys, verb == Verb::Delete, verb == Verb::Insert, assigned);
            if std::mem::take(&mut branch.relinked) {
                // What its rows referred to before is not told.
                self.whole_table(meant, &entry, gone);
            }
        }
        Ok(())
    }

    /// A write has told of nothing that matters; its triggers and functions may have written all the same.
    fn rely_if_counted(&mut self) {
        if self.writes.counters.known() {
            self.writes.counters.rely();
        }
    }

    /// What is needed to tell the keys of these rows; all that unique indexes hold only where they were `written`.
    pub async fn folds_of<'r>(
        &self,
        told: &[Arc<Entry>],
        entry: &Entry,
        rows: impl Iterator<Item = &'r Seen>,
        written: bool,
    ) -> Result<Folds, BackendError> {
        let Some(backend) = self.resource.backend.postgres() else { return Ok(Folds::default()) };
        let records: Vec<&[u8]> = rows.flat_map(Seen::records).collect();
        match known(told, entry) {
            (entry, false) if written => backend.folds_and_index_values(entry, &records).await,
            // They came with the rows.
            (entry, _) => backend.folds(entry, &records).await,
        }
    }

    /// The tables that a statement names, where only keys of their rows are asked for: what a local transaction outside global
    /// ones needs.
    pub async fn targets_of(&self, prepared: &Prepared) -> Vec<Option<Arc<Entry>>> {
        let resource = self.resource.clone();
        let (Some(backend), true) = (resource.backend.postgres(), self.guarding()) else { return Vec::new() };
        let names: Vec<&str> = match prepared.class() {
            Class::Write(write) => vec![&prepared.text[write.table.clone()]],
            Class::Locking(Some(locking)) => {
                locking.tables.iter().map(|(name, _)| &prepared.text[name.clone()]).collect()
            }
            _ => Vec::new(),
        };
        let mut entries = Vec::new();
        for name in names {
            entries.push(match self.targets.number(name) {
                Some(oid) => backend.entry(oid).await.ok().flatten().filter(|e| e.index_values.for_all()),
                None => None,
            });
        }
        entries
    }

    /// Does this write of a local transaction outside global ones surely do nothing but what it tells? Then the counts need not
    /// be asked, which costs more than most writes.
    pub fn tells_all(&self, prepared: &Prepared, targets: &[Option<Arc<Entry>>]) -> bool {
        let Class::Write(_) = prepared.class() else { return false };
        let alone = matches!(targets, [Some(entry)] if entry.alone && entry.layout.is_some());
        self.guarding() && alone && !prepared.calls() && !self.targets.says_wait
    }

    /// A planted bug: what is asked before a write runs, when its rows are not known yet.
    pub async fn check_early(&mut self, targets: &[Option<Arc<Entry>>]) -> Result<(), ClientError> {
        let tables = targets.iter().flatten().map(|entry| entry.name.clone()).collect();
        self.await_free(Wanted::tables(Tables::only(tables)), self.lock_wait()).await?;
        tokio::time::sleep(WINDOW).await;
        Ok(())
    }

    /// More rows were written than are kept, of these tables.
    pub async fn guard_flood(&mut self, verb: Verb, flood: &BTreeMap<u32, u64>) -> Result<(), ClientError> {
        for (oid, rows) in flood {
            self.writes.counters.captured(*oid, *rows);
            if let Some(entry) = self.guarded_table(*oid).await? {
                self.whole_table(*oid, &entry, verb == Verb::Delete);
            }
        }
        Ok(())
    }

    /// The counts tell of rows that no statement told of.
    pub async fn guard_unseen(&mut self, unseen: &Unseen) -> Result<(), ClientError> {
        if unseen.oid < FIRST_OF_USERS {
            self.catalogue_written(unseen.oid);
            return Ok(());
        }
        if let Some(entry) = self.guarded_table(unseen.oid).await? {
            self.whole_table(unseen.oid, &entry, false);
        }
        Ok(())
    }

    /// None: temporary, or made in this local transaction, and so nobody else's, whatever its rows may refer to.
    async fn guarded_table(&mut self, oid: u32) -> Result<Option<Arc<Entry>>, ClientError> {
        let resource = self.resource.clone();
        let Some(backend) = resource.backend.postgres() else { return Ok(None) };
        let entry = backend.entry(oid).await.map_err(|e| ClientError::backend(&e))?;
        if let (Some(branch), None) = (&mut self.writes.branch, &entry) {
            branch.takes_tables |= branch.links;
        }
        Ok(entry)
    }

    /// Any row of it was written. If rows only went (`gone`), none refers to others now.
    fn whole_table(&mut self, oid: u32, entry: &Entry, gone: bool) {
        let branch = self.writes.open_branch();
        branch.written.insert(oid, entry.name.clone());
        branch.unseen.insert(entry.name.clone());
        if !gone {
            branch.referred.extend(entry.parents.iter().cloned());
        }
    }

    /// Ends a guarded local transaction, as `settle` does one of a global transaction.
    pub async fn settle_guarded(
        &mut self,
        mut branch: Branch,
        commit: Option<&[u8]>,
    ) -> Result<Result<Vec<u8>, Unsettled>, End> {
        // From here to the end a request to cancel would meet statements of ours.
        let _ours = self.server.cancellable.ours().await;
        let mut ending = Ending { session: self, commit };
        let settled = match ending.check(&mut branch).await {
            Ok(()) => match ending.finish_gathered().await? {
                Committing::Done(answer) | Committing::Unsure(answer) => Ok(answer.to_vec()),
                Committing::Refused(error) => {
                    Err(Unsettled { told: error.payload.to_vec(), lost: false, by_database: true })
                }
                Committing::LostBefore | Committing::Doubt => {
                    Err(Unsettled { told: Vec::new(), lost: true, by_database: false })
                }
            },
            Err(error) => {
                // What prepares the COMMIT is answered before it is refused.
                let mut said = Vec::new();
                let mut gathered = ending.session.pipeline.split();
                let prepared = ending.run(&mut gathered, &mut said).await;
                ending.undo_locally().await;
                let lost = matches!(error, SettleError::Lost) || prepared.is_err();
                said.extend(told(None, error));
                Err(Unsettled { told: said, lost, by_database: false })
            }
        };
        self.writes.counters.forget();
        Ok(settled)
    }
}

/// What tells the keys of a table's rows, if it has any; all that its unique indexes hold only where rows are written.
pub fn key_parts(entry: &Entry, written: bool) -> KeyParts<'_> {
    let (Ok(table), Some(layout)) = (&entry.table, &entry.layout) else { return KeyParts::default() };
    layout.key_parts(table, written.then_some(&entry.index_values))
}

/// The keys of a row: of its key columns alone, if it was asked for those of one of these tables. So much of it as was asked for
/// is there, too.
pub fn keys_of(told: &[Arc<Entry>], entry: &Entry, bytes: &[u8], folds: &Folds) -> Option<Captured> {
    let (known, only_keys) = known(told, entry);
    let (Ok(table), Some(layout)) = (&known.table, &known.layout) else { return None };
    match only_keys {
        true => layout.decode_keys(table, &known.index_values, bytes, folds),
        false => layout.decode(table, bytes, folds),
    }
}

/// The table as it was when rows were asked for, and whether only keys were.
fn known<'e>(told: &'e [Arc<Entry>], entry: &'e Entry) -> (&'e Entry, bool) {
    let number = |entry: &Entry| entry.layout.as_ref().map(|layout| layout.oid);
    let found = told.iter().find(|told| number(told) == number(entry));
    found.map_or((entry, false), |found| (&**found, true))
}

impl Ending<'_> {
    /// Commits, together with what prepares that.
    async fn finish_gathered(&mut self) -> io::Result<Committing> {
        let gathered = self.session.pipeline.split();
        self.finish(gathered).await
    }

    /// Waits until no global transaction holds a key of the rows written.
    async fn check(&mut self, branch: &mut Branch) -> Result<(), SettleError> {
        if planted(Bug::CheckBeforeRowLock) {
            return Ok(());
        }
        if branch.takes_tables {
            self.check_tables(&branch.named).await?;
        }
        let tables = Tables { written: branch.unseen.clone(), referred: branch.referred.clone() };
        let mut after = None;
        let held = match self
            .session
            .lock_check()
            .await_free(Wanted::tables(tables.clone()), Duration::ZERO)
            .await
        {
            Ok(()) => false,
            Err(error) if error.is_refusal() => true,
            Err(error) => return Err(error.into()),
        };
        if held {
            // Some keys of the tables are locked: are they of rows that were written?
            let mut found = AfterImages::new();
            match self.search(branch, &mut found).await {
                Ok(()) => {
                    // Which tells all that statements told of these tables, and what was there before.
                    let Branch { changes, unseen, tables, .. } = &mut *branch;
                    changes.retain(|change| match change {
                        Change::Left { table, .. } => !unseen.contains(&tables[*table].name),
                        _ => true,
                    });
                    after = Some(found);
                }
                Err(
                    SettleError::Unsearchable(..)
                    | SettleError::TooLarge
                    | SettleError::Backend(BackendError::Uncomputed(..)),
                ) => {
                    let wait = self.session.lock_wait();
                    self.session.lock_check().await_free(Wanted::tables(tables), wait).await?;
                }
                Err(error) => return Err(error),
            }
        }
        let wanted = Wanted { locks: Locks::of(branch, after.as_ref()), ..Wanted::default() };
        let wait = self.session.lock_wait();
        Ok(self.session.lock_check().await_free(wanted, wait).await?)
    }
}
