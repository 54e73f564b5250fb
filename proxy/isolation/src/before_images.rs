//! Finds the before images with which the server can answer a read, as if the undecided transactions had not committed locally.
//!
//! An *undecided* branch has committed locally, but its global transaction may still roll back. For example, one has changed a
//! stock from 50 to 49. A read at `read_committed` must return 50, so it runs with the row's before image in place of the row.
//! The read then *hides* that change.
//!
//! An image is a row's committed version only while its branch holds the row's global lock. So the read's snapshot must lie within
//! that time, and a session takes these steps:
//!
//! 1. [`CommittedRead::guess`] asks the leader what is undecided, and finds the rows that concern the read.
//! 2. The session *pins* its snapshot: it has the server take the snapshot, without running the read.
//! 3. [`CommittedRead::confirms`] asks again. If a branch that concerns the read has begun or ended meanwhile, it starts over.
//! 4. The read runs once, however long it takes, with each table [replaced](Guess::replacements) by its committed rows.
//!
//! A MySQL transaction at REPEATABLE READ has its snapshot already, so [`CommittedRead::in_snapshot`] replaces the first three steps.
//! Its `KeptSnapshot` says when that snapshot was taken, and which branches its earlier reads have hidden.
//!
//! The other terms are those of `examine`:
//!
//! * The *view* is the proxy's copy of the global locks. A `Moment` is a time on its clock, and a `Window` is two moments between
//!   which a snapshot was taken. The view has a *gap* if it has missed a part of the window, as in an election.
//! * A `Question` asks the view for the branches that such a snapshot may include. It has a *part* for each use of a table.
//! * A *suspect* is one of those branches, together with its undo record. An `Effect` is what it did to one row.
//! * `Changes::Visible` asks for all changes but *counter updates*, which only add to a column that is declared as a counter. It
//!   includes a transaction that has committed several branches, of which the snapshot may have only some.
//! * A change *concerns* the read unless there is a *proof* that it cannot affect the result (`proof`).
//!
//! `planted` is true only in test builds, which plant a bug to show that the tests find it. `WINDOW` is a pause that widens such
//! a bug's race, and is unrelated to `Window`.

use crate::{
    examine::{Depth, PartKeys, Question, Suspect, Unknown, confirmed_suspects},
    kept_snapshot::KeptSnapshot,
    locks::lock_key,
    restricted::Constants,
    stale_rows::{Reader, StaleRow},
    table_uses::{Role, TableUses, UsedTable},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::planted::{Bug, WINDOW, planted};
use atone_protocol::{BranchId, LockKey, TxStatus, Xid};
use atone_proxy_coordinator_client::view::{
    ANY_TABLE, BranchState, Changes, Database, Moment, RowSet, Seen, SeenBranch, Window,
};
use atone_proxy_database::Entry;
use atone_sql::{
    condition::{Conditions, TableUse},
    table::{Canonical, Datum, Table},
};
use atone_undo_log::{
    images::committed::{OldRow, selected_columns},
    record::{Effect, Shape},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

/// The most rows that are replaced in one read.
const MAX_ROWS: usize = 1_000;

/// How deeply SQL views may be nested in a read that is answered from before images.
pub const MAX_VIEW_DEPTH: usize = 4;

/// Why a read cannot be answered from before images, and so must wait for the decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoImages(pub &'static str);

impl NoImages {
    pub const FORM: Self = Self("the proxy does not rewrite a read of this form, or with these types");
    pub const OTHER_TABLES: Self =
        Self("it may use a view, a function or a table that the proxy cannot identify");
    pub const REJECTED: Self = Self("the server has rejected the rewritten read");
    pub const FAILED: Self = Self("it has failed, perhaps because of that change");
    pub const UNSURE: Self =
        Self("a global transaction has changed its rows at about the time of its snapshot");
    pub const OWN_WRITE: Self = Self("its local transaction may have written the same rows");
    const NO_LEADER: Self = Self("no coordinator has answered");
    const TABLE: Self = Self("its table has no key, or has row security, partitions or inheritance");

    /// A sentence for the error of a wait that has failed.
    pub fn explanation(self) -> String {
        format!("The read could not be answered from before images, because {}", self.0)
    }
}

/// A plain read at `read_committed`.
pub struct CommittedRead<'a> {
    pub undecided: &'a UndecidedRows,
    /// The tables that it reads, with its conditions and columns.
    pub uses: &'a TableUses,
    /// The values of this run, for those conditions.
    pub constants: &'a dyn Constants,
    /// The session's connection, and its global transaction if it has one.
    pub reader: Reader,
    /// The moment at which the read arrived.
    pub arrived: Moment,
}

/// The rows to replace in a read. They are a *guess* because they are chosen before the snapshot is taken. The guess holds if the
/// snapshot is taken before anything else happens to them.
#[derive(Default)]
pub struct Guess {
    /// The moment from before the guess. The snapshot is taken after it.
    since: Moment,
    /// By the table's name in lock keys.
    rows: BTreeMap<String, Vec<OldRow>>,
    /// The branches that have changed them.
    branches: BTreeSet<BranchId>,
    /// The global transactions of those branches.
    writers: BTreeSet<Xid>,
    /// One of those transactions has committed. A newer snapshot would show it.
    pub hides_commit: bool,
    /// The lock keys of the rows.
    pub keys: Vec<LockKey>,
    /// The hidden changes, which a later write of the same reader must not overwrite (`stale_rows`).
    stale: Vec<StaleRow>,
}

/// What becomes of a row that concerns a read.
enum Treatment {
    /// The read gets its before image.
    Replace,
    /// The snapshot has the reader's own version.
    Keep,
    /// Its committed version is not known.
    Unknown,
}

/// One use of a table that has rows to replace.
pub struct Replacement<'a, 't> {
    pub place: TableUse<'a>,
    pub entry: &'t Entry,
    pub table: &'t Table,
    /// The columns that the read uses. The server gets no others, so the images show nothing that the account may not read.
    pub columns: Vec<usize>,
    pub rows: &'a [OldRow],
}

/// One branch's change of a row.
struct Version<'s> {
    suspect: &'s Suspect,
    /// The index into its record's rows.
    index: usize,
    effect: Effect<'s>,
}

/// The rows of one table whose undecided changes concern a read.
struct ConcernedRows<'a> {
    entry: &'a Arc<Entry>,
    /// The rows' *canonical* keys, whose bytes are equal whenever the database treats two keys as equal.
    keys: BTreeSet<&'a Datum>,
}

/// Until when a session tries to pin a snapshot. It tries for a moment even if it wants no lock wait.
pub fn pin_deadline(lock_wait: Duration) -> Instant {
    Instant::now() + lock_wait.max(Duration::from_secs(1))
}

impl CommittedRead<'_> {
    /// Step 1. It tries again while branches that may concern the read end during the lookup, and fails at the `deadline`.
    pub async fn guess(&self, deadline: Instant) -> Result<Guess, NoImages> {
        const PAUSE: Duration = Duration::from_millis(1);
        while Instant::now() < deadline {
            // Let the view learn of every undo that is complete by now. `mark` then gives the view's present moment.
            if self.undecided.coordinator().connected() {
                self.undecided.catch_up().await;
            }
            if let Some(guess) = self.look(self.undecided.mark()).await? {
                if planted(Bug::UnconfirmedImages) {
                    tokio::time::sleep(WINDOW).await;
                }
                return Ok(guess);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(NoImages("global transactions kept changing its rows"))
    }

    /// Step 3, once the snapshot is pinned: whether the same branches concern the read, and none has ended since the guess.
    pub async fn confirms(&self, guess: &Guess) -> bool {
        planted(Bug::UnconfirmedImages)
            || matches!(self.look(guess.since).await, Ok(Some(again)) if again.branches == guess.branches)
    }

    /// Records that the client gets the result of step 4. The changes that it hides replace those of its earlier
    /// reads of these rows.
    pub fn answered(&self, guess: Guess) {
        self.undecided.metrics().reads_from_images.inc();
        self.undecided.stale_rows().forget_read(self.reader, self.uses, self.constants);
        if !planted(Bug::AllowStaleSaves) {
            self.undecided.stale_rows().remember(self.reader, guess.stale);
        }
    }

    /// The branches of all tables that a snapshot from this window may have.
    async fn branches_in(&self, window: Window) -> Result<Vec<SeenBranch>, NoImages> {
        let all_branches = |view: &Database| {
            view.seen_in(window, self.reader.xid, Changes::Visible, &[RowSet::whole(ANY_TABLE)].into_iter())
        };
        let view = self.undecided.view();

        // With a leader, wait until the view is confirmed to be current. Without one, take it as it is.
        let seen = if self.undecided.coordinator().connected() {
            view.read_confirmed(all_branches).await.ok()
        } else {
            view.peek(all_branches)
        };
        let Some(Seen::Branches(branches)) = seen else { return Err(NoImages::UNSURE) };
        Ok(branches)
    }

    /// After [`NoImages::UNSURE`]: the branches for which the view cannot tell whether the snapshot has their changes. The
    /// session looks for their undo records in that snapshot, because a branch commits its record together with its changes.
    pub async fn unsure_branches(&self, snapshot: &KeptSnapshot) -> Result<Vec<BranchId>, NoImages> {
        let branches = self.branches_in(snapshot.window()).await?;
        let unsure = branches.iter().filter(|seen| snapshot.is_unsure_of(seen)).map(|seen| seen.branch.id);
        let unsure = Vec::from_iter(unsure);
        // A record is also missing if its transaction had committed before the snapshot, which then does have its changes.
        // Without a leader the proxy may not have heard of that commit, so a missing record would prove nothing.
        let may_tell = self.undecided.coordinator().connected() && (1..=MAX_ROWS).contains(&unsure.len());
        if may_tell { Ok(unsure) } else { Err(NoImages::UNSURE) }
    }

    /// The rows to replace in a snapshot that has been taken. The transactions that have changed them must stay hidden in it, so
    /// this also returns the `snapshot` with their branches added.
    pub async fn in_snapshot(&self, snapshot: &KeptSnapshot) -> Result<(Guess, KeptSnapshot), NoImages> {
        // Hiding a transaction means hiding all its branches, also those in tables that this read does not use (`siblings`). They
        // are listed before the read's rows are chosen. In the other order, the transaction could commit in between and leave the
        // view, and its other branches would be lost.
        let window = snapshot.window();
        let mut siblings = self.branches_in(window).await?;

        // A row that the reader's local transaction has changed (`snapshot.changed`) keeps that version. For any other, its
        // oldest change has the image to show, if the snapshot certainly lies within the time of its global lock.
        let treatment = |key: &LockKey, versions: &[Version<'_>]| {
            if snapshot.changed.contains(key) {
                Treatment::Keep
            } else if snapshot.has_images_of(&versions[0].suspect.seen) {
                Treatment::Replace
            } else {
                Treatment::Unknown
            }
        };
        let guess = self.rows_in(window, snapshot, &treatment).await?.ok_or(NoImages::UNSURE)?;

        // The view forgets a transaction when it commits, so the snapshot keeps all its branches, with their undo records.
        let mut hiding = snapshot.clone();
        siblings.retain(|seen| {
            guess.writers.contains(&seen.branch.xid)
                && !planted(Bug::ForgetHiddenTransactions)
                && !snapshot.hidden.iter().any(|known| known.seen.branch.id == seen.branch.id)
        });
        if hiding.hidden.len() + siblings.len() > MAX_ROWS {
            return Err(NoImages("its transaction has hidden more than 1000 branches"));
        }
        let images =
            self.undecided.images(&Vec::from_iter(siblings.iter().map(|seen| seen.branch.clone()))).await;
        for (seen, images) in siblings.into_iter().zip(images) {
            // Without its record, any row of the branch counts as changed. A branch that has never committed locally has changed
            // none.
            let record = match images {
                Images::Known(record) | Images::Undone(Some(record)) => Some(record),
                Images::Absent | Images::Undone(None) | Images::Unreadable => None,
                Images::NeverCommitted => continue,
            };
            hiding.hidden.push(Suspect { seen, record });
        }
        Ok((guess, hiding))
    }

    /// The undecided rows that concern the read. `None` if a branch that may concern it has ended after `since`.
    async fn look(&self, since: Moment) -> Result<Option<Guess>, NoImages> {
        // No snapshot is pinned yet, so an image is certain only while all changes of its row are still undecided.
        let treatment = |_: &LockKey, versions: &[Version<'_>]| {
            let are_all_undecided =
                versions.iter().all(|version| version.suspect.seen.state == BranchState::Undecided);
            if are_all_undecided { Treatment::Replace } else { Treatment::Unknown }
        };
        self.rows_in(Window::since(since), &KeptSnapshot::default(), &treatment).await
    }

    /// The rows to replace in a snapshot from this window. The branches that the `snapshot` has hidden count beside those of the
    /// view. `None` if the committed version of one is not known.
    ///
    /// `treatment` decides what becomes of one row, given its changes.
    async fn rows_in(
        &self,
        window: Window,
        snapshot: &KeptSnapshot,
        treatment: &(dyn Fn(&LockKey, &[Version<'_>]) -> Treatment + Sync),
    ) -> Result<Option<Guess>, NoImages> {
        let xid = self.reader.xid;
        if xid.is_some_and(|own| self.undecided.view().peek(|view| view.is_rolled_back(own)) == Some(true)) {
            return Err(NoImages("its own global transaction has rolled back"));
        }

        // List the suspects in the order of their registration, with those that earlier reads of this snapshot have hidden.
        // `only_row` narrows a part to one lock key if its condition gives the whole key. `Depth::Images` also fetches the
        // suspects' undo records.
        let parts = self.uses.parts(Role::Read, |rows| PartKeys::only_row(rows, self.constants));
        let question =
            Question { xid, window, changes: Changes::Visible, depth: Depth::Images, parts: &parts };
        let mut suspects = match confirmed_suspects(self.undecided, &question).await {
            Ok(suspects) => suspects,
            Err(Unknown::Gap) => return Ok(None),
            Err(Unknown::NoLeader(_)) => return Err(NoImages::NO_LEADER),
        };
        for known in &snapshot.hidden {
            match suspects.iter_mut().find(|suspect| suspect.seen.branch.id == known.seen.branch.id) {
                Some(same) => same.record = same.record.take().or_else(|| known.record.clone()),
                None => suspects.push(known.clone()),
            }
        }

        // Drop the branches whose undo records the snapshot was found not to have. It has none of their changes either.
        suspects.retain(|suspect| !snapshot.lacks(&suspect.seen));
        suspects.sort_by_key(|suspect| suspect.seen.registered_at);

        // The result if a committed version is not known. `Ok(None)` makes the caller look again, but without a leader another
        // look would find the same.
        let unknown =
            if self.undecided.coordinator().connected() { Ok(None) } else { Err(NoImages::NO_LEADER) };

        // Find the rows for which a change has no proof, by table name.
        let mut concerned = BTreeMap::<&str, ConcernedRows<'_>>::new();
        let conditions = Vec::from_iter(parts.iter().map(|part| part.condition(self.constants)));
        for suspect in &suspects {
            // `Undecided` only says that the branch still holds its locks, which it also does while it is being undone.
            let is_active = suspect.seen.state == BranchState::Undecided
                && suspect.seen.branch.status == TxStatus::Active;

            // An active branch's record will stay unreadable. Any other branch is ending, so another look may no longer list it.
            let Some(record) = &suspect.record else {
                return if is_active {
                    Err(NoImages("an undo record is too large or cannot be read"))
                } else {
                    unknown
                };
            };
            for (part, condition) in parts.iter().zip(&conditions) {
                let reads_table = Vec::from_iter(record.tables.iter().map(|shape| part.is(shape)));
                for effect in record.effects() {
                    let table = effect.row.table as usize;
                    if !reads_table[table] {
                        continue;
                    }
                    let lacks_proof =
                        part.has_met(condition, Changes::Visible, &record.tables[table], effect);
                    if !lacks_proof {
                        continue;
                    }

                    // A part lacks `conditions` if its table's definition is unknown, and such a table cannot be replaced.
                    let entry = &part.conditions.ok_or(NoImages::OTHER_TABLES)?.entry;
                    let rows = concerned
                        .entry(&entry.name)
                        .or_insert(ConcernedRows { entry, keys: BTreeSet::new() });
                    rows.keys.insert(&effect.row.canonical);
                }
            }
        }
        if concerned.values().map(|rows| rows.keys.len()).sum::<usize>() > MAX_ROWS {
            return Err(NoImages("more than 1000 undecided rows concern it"));
        }

        // All changes of those rows count, also the ones that would be harmless alone. If a transaction has changed a row in two
        // branches, only the first has the committed version as its before image.
        let mut guess = Guess { since: window.since, ..Guess::default() };
        for ConcernedRows { entry, keys } in concerned.values() {
            for versions in versions_of(entry, keys, &suspects)?.into_values() {
                let row = versions[0].effect.row;
                let index = entry.table.as_ref().map_err(|_| NoImages::TABLE)?.key.name.as_str().into();
                let key = lock_key(
                    &entry.name,
                    &Canonical { index, bytes: row.canonical.clone(), shown: row.shown.clone() },
                );
                match treatment(&key, &versions) {
                    Treatment::Replace => guess.keys.push(key),
                    Treatment::Keep => continue,
                    Treatment::Unknown => return unknown,
                }
                guess.add_row(entry, &versions, self.arrived)?;
            }
        }
        Ok(Some(guess))
    }
}

/// The changes of a table's rows with these canonical keys, oldest first.
fn versions_of<'s>(
    entry: &Entry,
    keys: &BTreeSet<&Datum>,
    suspects: &'s [Suspect],
) -> Result<BTreeMap<&'s Datum, Vec<Version<'s>>>, NoImages> {
    // An image can stand in only for a row of a table with a key, and without row security, partitions or inheritance.
    let is_plain = !entry.has_row_security() && !entry.may_share_rows() && entry.heirs().is_empty();
    let current_shape = match &entry.table {
        Ok(table) if is_plain && !table.is_keyless() => Shape::of(table),
        _ => return Err(NoImages::TABLE),
    };
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for suspect in suspects {
        let Some(record) = &suspect.record else { continue };
        for (index, effect) in record.effects().enumerate() {
            let recorded_shape = &record.tables[effect.row.table as usize];
            if !entry.is(recorded_shape) || !keys.contains(&effect.row.canonical) {
                continue;
            }
            if **recorded_shape != current_shape {
                return Err(NoImages("its table was altered after the change"));
            }
            rows.entry(&effect.row.canonical).or_default().push(Version { suspect, index, effect });
        }
    }

    // A key without a change here was changed under another table's name, as in a partition.
    if rows.len() == keys.len() { Ok(rows) } else { Err(NoImages::TABLE) }
}

/// A row as it was before the first of these changes.
fn old_row(versions: &[Version<'_>]) -> Result<OldRow, NoImages> {
    // Several transactions may add to one counter, so none of their images need be its committed value.
    if versions.iter().any(|version| version.effect.is_counter_update) {
        return Err(NoImages("a counter has undecided updates"));
    }

    // Two branches have the same moment if the view has learned of them together.
    if let [first, second, ..] = versions
        && first.suspect.seen.registered_at == second.suspect.seen.registered_at
    {
        return Err(NoImages("the proxy does not know which of a row's changes was the first"));
    }

    // Collect the columns that the updates have changed. The rewritten read can then keep the table's row, and replace only those
    // values. There is no such list after an insert or a delete, where the whole row is left out or added.
    let mut changed = Some(BTreeSet::new());
    for Version { effect, .. } in versions {
        match (effect.before, &effect.row.after, &mut changed) {
            (Some(before), Some(after), Some(changed)) => {
                changed.extend((0..before.0.len()).filter(|at| before.0[*at] != after.0[*at]))
            }
            _ => changed = None,
        }
    }
    let first = &versions[0].effect;
    Ok(OldRow { key: first.row.key.clone(), image: first.before.cloned(), changed })
}

impl Guess {
    /// Adds the before image of a row with these changes. `read_arrived` is the moment at which the read arrived.
    fn add_row(
        &mut self,
        entry: &Entry,
        versions: &[Version<'_>],
        read_arrived: Moment,
    ) -> Result<(), NoImages> {
        self.rows.entry(entry.name.clone()).or_default().push(old_row(versions)?);
        for Version { suspect, index, .. } in versions {
            let branch = &suspect.seen.branch;
            self.writers.insert(branch.xid);
            self.branches.insert(branch.id);
            self.hides_commit |= suspect.seen.state == BranchState::SplitCommit;

            // Remember the hidden changes, which the reader must not overwrite later. Only those from before the read count.
            // Without Atone, too, a read does not see a change that begins after it, and nothing keeps its client from
            // overwriting that.
            if suspect.seen.registered_at <= read_arrived
                && let Some(record) = &suspect.record
            {
                self.stale.push(StaleRow::new(branch.xid, record.clone(), *index));
            }
        }
        Ok(())
    }

    /// The uses of tables that must be replaced. `uses` are those that were made from these `conditions`.
    pub fn replacements<'a, 't>(
        &'a self,
        conditions: &'a Conditions,
        uses: &'t TableUses,
    ) -> Result<Vec<Replacement<'a, 't>>, NoImages> {
        let replacement = |used: &'t UsedTable, rows: &'a [OldRow]| {
            let table = used.rows.table()?;
            let place = conditions
                .uses()
                .find(|place| Some(place.position()) == used.position)
                .filter(|place| place.is_replaceable(table))?;
            let columns = selected_columns(table, used.columns.as_deref())?;
            Some(Replacement { place, entry: &used.rows.entry, table, columns, rows })
        };
        let mut replacements = Vec::new();
        for used in &uses.tables {
            if let Some(rows) = self.rows.get(&used.rows.entry.name) {
                replacements.push(replacement(used, rows).ok_or(NoImages::FORM)?);
            }
        }
        Ok(replacements)
    }
}
