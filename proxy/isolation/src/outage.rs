//! The undecided rows while no coordinator answers, as the undo table shows them.
//!
//! The *view* is the proxy's copy of the global locks. In an outage it gets no updates, although other proxies may still reach a
//! leader and commit branches. So this proxy lists the undo table after each read, and also in the background, so that it misses
//! no record that comes and goes. A record counts as one of three kinds:
//!
//! | The record | A read that it concerns |
//! |---|---|
//! | Belongs to a branch that the view had as undecided | Is answered from its before images |
//! | Has been undone since the read began | Fails |
//! | Is unknown to the view | Fails. The record may be committed or forged, so its images are never shown. |
//!
//! A commit leaves no such trace, because its records are simply deleted, each at its own time. Only `atone.progress` shows that:
//! a proxy advances the time in that table before each deletion. So two more rules keep a read from seeing half of a transaction:
//!
//! * If that time changes, the lists begin anew. A transaction may have come and gone, of which an older snapshot has only a part.
//! * A record that the view knows counts as unknown if its transaction may have committed since. That is so if another of its
//!   records is missing, or if that time shows that other proxies still have a leader.
//!
//! A `Question` describes one read. Its `window` has two `Moment`s, which are times on the view's clock. The read took its
//! snapshot after `since`, and before `until`. If the view was not current at any time after the snapshot, `until` is
//! `Moment::FUTURE`.
//!
//! A `Suspect` is a branch whose changes the read may have seen. `Unknown::Gap` means that neither the view nor the lists cover a
//! part of the window, so the read may have seen any change.

use crate::{
    examine::{Question, Suspect, Unknown},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::planted::{Bug, planted};
use atone_protocol::{BranchId, LockKey, TxStatus, Xid, undecided::UndecidedBranch};
use atone_proxy_coordinator_client::{
    CallError,
    view::{ANY_TABLE, BranchState, Moment, Seen, SeenBranch},
};
use atone_proxy_database::{BackendError, Signer, SigningKey, UNDONE_RETENTION};
use atone_undo_log::record::UndoRecord;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::{Mutex, Notify};

/// The pause between two lists in the background.
const PAUSE: Duration = Duration::from_millis(200);
/// The undo table keeps an undone record for at least `UNDONE_RETENTION`. After a longer time without a list, a record may have
/// been undone and deleted unseen. The margin is for the drift of clocks.
const LONGEST_GAP: Duration = UNDONE_RETENTION.saturating_sub(Duration::from_millis(100));
/// How long after this proxy another may notice the loss of the leader, and still advance `atone.progress`.
const LATEST_NOTICE: Duration = Duration::from_secs(1);
/// With more records in the undo table, the proxy keeps no lists, so it cannot check reads.
const MAX_RECORDS: usize = 10_000;

/// What the undo table has shown since the leader was lost.
#[derive(Default)]
pub(crate) struct Outage {
    /// `None` before the first list of an outage, and while there are too many records.
    lists: Mutex<Option<Lists>>,
    /// Starts the background lists. A read signals it when it has found no leader.
    begun: Notify,
}

/// What an unbroken series of lists of the undo table has shown. A *list* is one query for the ids of all its records.
struct Lists {
    /// A moment after the first list that has found the present `progress`. A snapshot from before it may have any change.
    since: Moment,
    /// The time in `atone.progress`.
    progress: u64,
    /// When the last list was asked for.
    asked: Instant,
    records: BTreeMap<(Xid, BranchId), Listed>,
}

/// One undo record that a list has shown.
struct Listed {
    /// The decoded record, whose signature has not been checked. `None` if it is too large or damaged.
    record: Option<Arc<UndoRecord>>,
    /// When it was first listed as undone.
    undone_at: Option<Moment>,
}

impl UndecidedRows {
    /// Lists the undo table during each outage in which a statement has asked for that, forever.
    pub(crate) async fn follow_outages(&self) {
        let outage = &self.outage;
        loop {
            outage.begun.notified().await;
            while !self.coordinator().connected() {
                tokio::time::sleep(PAUSE).await;
                // After a failure, the next list notices the gap.
                let _ = self.list_undo_table(&mut *outage.lists.lock().await).await;
            }
            *outage.lists.lock().await = None;
        }
    }

    /// Lists the undo table once, and updates `lists`. They start anew after a gap, and are dropped if there are too many
    /// records.
    async fn list_undo_table(&self, lists: &mut Option<Lists>) -> Result<(), BackendError> {
        let backend = &self.backend;
        let asked = Instant::now();
        let listed = BTreeMap::from_iter(backend.list_records(MAX_RECORDS + 1).await?);

        // This must follow the list, so that it covers each deletion which the list shows.
        let progress = backend.stored_progress().await?;

        // `records` keeps the undone records after the table has dropped them, so it can outgrow the table and needs a limit too.
        lists.take_if(|lists| lists.asked.elapsed() > LONGEST_GAP || lists.records.len() > 2 * MAX_RECORDS);
        if listed.len() > MAX_RECORDS {
            *lists = None;
            return Ok(());
        }

        // Read the records that are new since the last list.
        let is_new =
            |id: &(Xid, BranchId)| lists.as_ref().is_none_or(|lists| !lists.records.contains_key(id));
        let new = Vec::from_iter(listed.keys().copied().filter(is_new));
        let mut stored = backend.peek_records(&new).await?;

        // `tick` advances the view's clock, so that what this list shows is later than every moment that a read has taken.
        let now = self.view().tick();
        let lists =
            lists.get_or_insert_with(|| Lists { since: now, progress, asked, records: BTreeMap::new() });
        if lists.progress != progress {
            lists.progress = progress;
            lists.since = now;
        }
        lists.asked = asked;
        // A record that goes without having been undone has committed.
        lists.records.retain(|id, known| listed.contains_key(id) || known.undone_at.is_some());
        for (id @ (xid, branch), is_undone) in listed {
            let known = lists.records.entry(id).or_insert_with(|| {
                // Only the coordinator has the keys of the signatures. With `Lost`, the record is decoded without that check.
                let signer = Signer { xid, branch, resource: backend.name(), key: SigningKey::Lost };
                Listed {
                    record: stored.remove(&id).and_then(|(_, parts)| signer.decode(parts).ok()).map(Arc::new),
                    undone_at: None,
                }
            });
            if is_undone && known.undone_at.is_none() {
                known.undone_at = Some(now);
            }
        }
        Ok(())
    }

    /// Whether this time from `atone.progress` shows that another proxy has had a leader since this one has lost it.
    fn have_others_gone_on(&self, progress: u64) -> bool {
        // If this proxy has just found a leader, the end of its last stream is no longer known.
        let coordinator = self.coordinator();
        let (Some(outage), Some(now)) = (coordinator.outage(), coordinator.cluster_time()) else {
            return true;
        };
        Duration::from_millis(progress) + outage > Duration::from_millis(now) + LATEST_NOTICE
    }

    /// The branches that a read may have seen, when the leader has failed with this `error`. A branch has the state
    /// [`BranchState::Undecided`] only if the view had it as undecided, and it still is. If any other branch in the result may
    /// have changed the read's rows, the read must fail.
    pub(crate) async fn suspects_without_leader(
        &self,
        question: &Question<'_>,
        error: CallError,
    ) -> Result<Vec<Suspect>, Unknown> {
        // A deliberate bug for the tests, which no published build has.
        if planted(Bug::UncheckedOutage) {
            return Ok(Vec::new());
        }
        let Question { xid, window, changes, parts, .. } = *question;
        let asked = Instant::now();
        let outage = &self.outage;
        let mut lists = outage.lists.lock().await;
        outage.begun.notify_one();
        // Reads that wait together share one list.
        if lists.as_ref().is_none_or(|lists| lists.asked < asked)
            && self.list_undo_table(&mut lists).await.is_err()
        {
            return Err(Unknown::NoLeader(error));
        }
        let Some(lists) = &*lists else { return Err(Unknown::NoLeader(error)) };

        // Find out whether the view or the lists cover the window. `seen` is `None` if the proxy has never had a view. If the
        // view was current after the snapshot, it has every branch of that snapshot. Otherwise the lists must have begun before
        // the snapshot, and they add the branches that the view lacks.
        let is_in_view = window.until != Moment::FUTURE;
        let is_in_lists = window.since >= lists.since;

        // Both answers come from one look at the view, because a new stream may replace it at any time.
        let mut recorded_in_view = BTreeSet::new();
        let seen = self.view().peek(|view| {
            recorded_in_view
                .extend(lists.records.keys().filter(|(writer, id)| view.has_branch(*writer, *id)).copied());
            view.seen_in(window, xid, changes, &parts.iter().map(|part| part.row_set()))
        });
        if !is_in_view && !is_in_lists {
            return Err(Unknown::Gap);
        }
        let known = match seen {
            Some(Seen::Branches(known)) => known,
            None if !is_in_view => Vec::new(),
            None | Some(Seen::Incomplete) => return Err(Unknown::Gap),
        };

        // Find the transactions that may have committed before the snapshot without this proxy's knowledge. Their remaining
        // records may be only some of their changes, and later writers may have changed their rows.
        let id = |seen: &SeenBranch| (seen.branch.xid, seen.branch.id);
        let is_view_outdated = !is_in_view && self.have_others_gone_on(lists.progress);
        let unrecorded = known.iter().filter(|seen| is_in_lists && !lists.records.contains_key(&id(seen)));
        let incomplete = BTreeSet::from_iter(unrecorded.map(|seen| seen.branch.xid));
        let may_have_committed = |writer: Xid| is_view_outdated || incomplete.contains(&writer);

        // Take the branches that the view has, and correct their states by the undo table. One that had ended before the snapshot
        // is left out.
        let mut suspects = Vec::new();
        let images = self.images(&Vec::from_iter(known.iter().map(|seen| seen.branch.clone()))).await;
        for (mut seen, images) in known.into_iter().zip(images) {
            if seen.state == BranchState::Undecided {
                match lists.records.get(&id(&seen)) {
                    Some(Listed { undone_at: None, .. }) if may_have_committed(seen.branch.xid) => {
                        seen = unknown_branch(seen.branch.xid, seen.branch.id);
                    }
                    // Its record is still there, so it is undecided.
                    Some(Listed { undone_at: None, .. }) => {}
                    // It was undone before the snapshot, which therefore lacks its changes.
                    Some(Listed { undone_at: Some(undone_at), .. }) if *undone_at <= window.since => continue,
                    // It has no record, and the lists would have noticed an undo since the snapshot.
                    None if is_in_lists => continue,
                    // It was undone after the snapshot may have been taken, or may have been undone and deleted before the
                    // first list.
                    Some(_) | None => seen.state = BranchState::Undone,
                }
            }

            // Without a record, the branch's images cannot show that the read is unaffected.
            let record = match images {
                Images::Known(record) | Images::Undone(Some(record)) => Some(record),
                Images::Absent | Images::NeverCommitted | Images::Undone(None) | Images::Unreadable => None,
            };
            suspects.push(Suspect { seen, record });
        }

        if is_in_view {
            return Ok(suspects);
        }

        // Add the records that the view does not know, except for the reader's own and those undone before the snapshot.
        for (&(writer, id), listed) in &lists.records {
            let is_known = recorded_in_view.contains(&(writer, id));
            let is_own = Some(writer) == xid;
            let was_undone_before_snapshot =
                listed.undone_at.is_some_and(|undone_at| undone_at <= window.since);
            if !is_known && !is_own && !was_undone_before_snapshot {
                suspects.push(Suspect { seen: unknown_branch(writer, id), record: listed.record.clone() });
            }
        }
        Ok(suspects)
    }
}

/// A branch of unknown outcome. Its keys may be unknown too, so it gets one key that stands for every table. It counts as
/// undone, so a read that it concerns fails.
fn unknown_branch(xid: Xid, id: BranchId) -> SeenBranch {
    let branch = UndecidedBranch {
        xid,
        id,
        status: TxStatus::Active,
        undo_key: None,
        keys: vec![LockKey::fence(ANY_TABLE, false)],
        shared: Vec::new(),
        has_more_keys: true,
        session: 0,
    };
    SeenBranch { branch, state: BranchState::Undone, registered_at: Moment::FUTURE, ended_at: Moment::FUTURE }
}
