//! The view's answers, and when it counts as current.

use super::*;
use atone_protocol::feed::{Change, Outcome, Reservation};
use atone_protocol::reservations::{Reserve, Ticket};
use atone_protocol::undecided::{Scope, TableColumns, UndecidedBranch};
use atone_protocol::{BranchId, LockKey, TxStatus, Xid};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const FEED: u64 = 7;

fn xid(number: u128) -> Xid {
    Xid::new(1_000, number)
}

fn key(table: &str, row: u32) -> LockKey {
    LockKey::new(table, "PRIMARY", &row.to_be_bytes(), "")
}

fn columns(table: &str, names: &[&str]) -> TableColumns {
    TableColumns {
        table: table.to_owned(),
        columns: Some(names.iter().map(|name| (*name).to_owned()).collect()),
    }
}

/// A moment that is later than all earlier ones.
fn tick() -> Moment {
    static CLOCK: AtomicU64 = AtomicU64::new(1);
    Moment(CLOCK.fetch_add(1, Ordering::Relaxed))
}

fn apply(database: &mut Database, change: Change) {
    database.apply(change, tick());
}

/// Registers the branch `id` of the transaction `number`, and returns its key.
fn register(database: &mut Database, number: u128, id: u64, keys: &[LockKey]) -> (Xid, BranchId) {
    let branch = UndecidedBranch {
        xid: xid(number),
        id: BranchId::new(id),
        status: TxStatus::Active,
        undo_key: None,
        keys: keys.to_vec(),
        shared: Vec::new(),
        has_more_keys: false,
        session: 0,
    };
    apply(database, Change::Registered(branch));
    (xid(number), BranchId::new(id))
}

/// The states of the branches that a statement may have met since a moment. `None` if the view cannot tell.
fn states(
    database: &Database,
    since: Moment,
    changes: Changes,
    rows: RowSet<'_>,
) -> Option<Vec<BranchState>> {
    match database.seen_in(Window::since(since), None, changes, &std::iter::once(rows)) {
        Seen::Branches(all) => Some(all.iter().map(|one| one.state).collect()),
        Seen::Incomplete => None,
    }
}

/// The states of the branches that may have hidden this row from a write.
fn holders(database: &Database, since: Moment, key: LockKey) -> Option<Vec<BranchState>> {
    let keys = RowKeys::Listed(std::slice::from_ref(&key));
    states(database, since, Changes::Hiding, RowSet { keys, ..RowSet::whole(key.table()) })
}

/// The states of the branches that a read of this table at `read_committed` may have seen.
fn read(database: &Database, since: Moment, table: &str) -> Option<Vec<BranchState>> {
    states(database, since, Changes::Visible, RowSet::whole(table))
}

fn synced(feed: u64) -> View {
    let mut view = View::default();
    for (number, kind) in [(1, EventKind::Started(feed)), (2, EventKind::Synced)] {
        assert_eq!(view.apply(Event { number, kind }), Reaction::Nothing);
    }
    view
}

#[test]
fn a_lease_counts_from_its_request_and_only_with_the_event_that_it_names() {
    let start = Instant::now();
    let mut view = synced(FEED);
    view.lease_granted(view.lease_request(start), Position { feed: FEED, number: 3 });
    assert!(!view.is_leased(start));
    let reaction = view.apply(Event { number: 3, kind: EventKind::AckRequest });
    assert_eq!(reaction, Reaction::Acknowledge(Position { feed: FEED, number: 3 }));
    assert!(view.is_leased(start + LEASE / 2));
    assert!(!view.is_leased(start + LEASE));
}

#[test]
fn a_grant_is_void_if_it_is_for_another_stream_or_the_lease_was_dropped_meanwhile() {
    let now = Instant::now();
    let mut view = synced(FEED);
    view.lease_granted(view.lease_request(now), Position { feed: FEED + 1, number: 1 });
    assert!(!view.is_leased(now));
    let request = view.lease_request(now);
    view.drop_lease();
    view.lease_granted(request, Position { feed: FEED, number: 1 });
    assert!(!view.is_leased(now));
}

#[test]
fn a_hidden_row_is_remembered_after_its_undo_but_not_after_its_commit() {
    let mut database = Database::default();
    let before = tick();
    let undone = register(&mut database, 1, 1, &[key("s.t", 1)]);
    let committed = register(&mut database, 2, 2, &[key("s.t", 2)]);
    assert_eq!(holders(&database, before, key("s.t", 1)), Some(vec![BranchState::Undecided]));
    apply(&mut database, Change::Released(undone, Outcome::Undone));
    apply(&mut database, Change::Released(committed, Outcome::Committed));
    assert_eq!(holders(&database, before, key("s.t", 1)), Some(vec![BranchState::Undone]));
    assert_eq!(holders(&database, before, key("s.t", 2)), Some(Vec::new()));
    assert_eq!(holders(&database, tick(), key("s.t", 1)), Some(Vec::new()));
}

#[test]
fn what_the_view_cannot_know_is_never_answered_with_no() {
    let mut database = Database::default();
    let before = tick();
    for number in 0..5_000 {
        let branch = register(&mut database, number.into(), 1, &[key("s.t", number)]);
        apply(&mut database, Change::Released(branch, Outcome::Undone));
    }
    assert_eq!(holders(&database, before, key("s.t", 0)), None);
    assert_eq!(holders(&database, before, key("s.other", 0)), Some(Vec::new()));
}

#[test]
fn a_condition_meets_only_the_branches_that_may_have_changed_its_columns() {
    let mut database = Database::default();
    let [_unreported, other_column, same_column, inserter] = [1, 2, 3, 4]
        .map(|number: u32| register(&mut database, number.into(), number.into(), &[key("s.t", number)]));
    apply(&mut database, Change::Reported(other_column, vec![columns("s.t", &["note"])]));
    apply(&mut database, Change::Reported(same_column, vec![columns("s.t", &["note", "state"])]));
    apply(&mut database, Change::Reported(inserter, Vec::new()));
    let scope = Scope::Changed([columns("s.t", &["state"])].into());
    let listed = Vec::from_iter(database.list(None, &scope, 1).iter().map(|branch| branch.xid));
    assert_eq!(listed, [xid(1), xid(3)]);
}

#[test]
fn a_commit_voids_a_read_only_if_two_of_its_branches_wrote_the_tables_read() {
    let mut database = Database::default();
    let before = tick();
    let keys = [key("s.stock", 1), key("s.account", 1), key("s.account", 2)];
    let branches =
        Vec::from_iter(keys.into_iter().zip(1..).map(|(key, id)| register(&mut database, 1, id, &[key])));
    assert_eq!(read(&database, before, "s.stock"), Some(vec![BranchState::Undecided]));
    for branch in branches {
        apply(&mut database, Change::Released(branch, Outcome::Committed));
    }
    assert_eq!(read(&database, before, "s.stock"), Some(Vec::new()));
    assert_eq!(read(&database, before, "s.account"), Some(vec![BranchState::SplitCommit; 2]));
}

#[test]
fn no_event_of_a_commit_leaves_a_part_of_its_transaction_undecided() {
    for first in 0..3 {
        let mut database = Database::default();
        let before = tick();
        let mut branches = [1, 2, 3].map(|id| register(&mut database, 1, id.into(), &[key("s.account", id)]));
        branches.rotate_left(first);
        for branch in branches {
            apply(&mut database, Change::Released(branch, Outcome::Committed));
            assert_eq!(read(&database, before, "s.account"), Some(vec![BranchState::SplitCommit; 3]));
        }
    }
}

/// Every place of a snapshot's window among the events of a transaction with two branches.
#[test]
fn a_commit_is_split_exactly_if_the_snapshot_may_have_only_one_branch() {
    const COMMIT: usize = 5;
    for since in 0..COMMIT {
        for until in since..COMMIT {
            // The events are: registered, reported, registered, reported.
            let mut database = Database::default();
            let mut moments = vec![tick()];
            let mut branches = Vec::new();
            for id in [1, 2] {
                let branch = register(&mut database, 1, id.into(), &[key("s.account", id)]);
                moments.push(tick());
                apply(&mut database, Change::Reported(branch, Vec::new()));
                moments.push(tick());
                branches.push(branch);
            }
            for branch in branches {
                apply(&mut database, Change::Released(branch, Outcome::Committed));
            }
            let is_split = |taken_in| {
                let window =
                    Window { since: moments[since], until: moments[until], taken_in, kept_until: None };
                let rows = std::iter::once(RowSet::whole("s.account"));
                database.seen_in(window, None, Changes::Visible, &rows).may_be_undone()
            };
            let has_none = until == 0;
            let has_both = since == 4;
            assert_eq!(is_split(None), !has_none && !has_both, "from {since} to {until}");
            assert!(!is_split(Some(xid(1))), "the reader's own, from {since} to {until}");
        }
    }
}

#[test]
fn a_key_is_contended_while_another_transaction_has_locked_or_reserved_it() {
    let mut database = Database::default();
    let is_contended = |database: &Database, owner: Option<Xid>, row| {
        database.is_contended(&Reserve {
            ticket: Ticket(1),
            xid: owner,
            resource: "db".into(),
            session: 1,
            keys: vec![key("s.t", row)],
            shared: Vec::new(),
            parents: Vec::new(),
            keeps_turn: false,
            wait: Duration::ZERO,
        })
    };
    register(&mut database, 1, 1, &[key("s.t", 1)]);
    let local = Reservation { id: 9, xid: None, keys: vec![key("s.t", 2)], shared: Vec::new() };
    apply(&mut database, Change::Reserved(local));
    assert!(is_contended(&database, None, 1) && !is_contended(&database, Some(xid(1)), 1));
    assert!(is_contended(&database, Some(xid(1)), 2) && !is_contended(&database, None, 2));
    apply(&mut database, Change::Unreserved(9));
    assert!(!is_contended(&database, Some(xid(1)), 2));
}

#[test]
fn a_statement_outlasts_its_stream_unless_a_branch_has_ended_unseen() {
    let counted = |all, undone| {
        let mut database = Database::default();
        apply(&mut database, Change::Counted(atone_protocol::feed::Releases { all, undone }));
        database
    };
    // The old stream has shown one branch, which the new snapshot lacks.
    for (all, undone, expected) in [
        (6, 2, Some(Vec::new())),
        (6, 3, Some(vec![BranchState::Undone])),
        (7, 2, Some(Vec::new())),
        (7, 3, None),
    ] {
        let mut old = counted(5, 2);
        register(&mut old, 1, 1, &[key("t", 1)]);
        let mark = tick();
        let mut new = counted(all, undone);
        new.continue_from(Some(old), tick());
        assert_eq!(holders(&new, mark, key("t", 1)), expected, "{all} released, {undone} undone");
        // An unseen commit brings no row back, but a read may have seen only some of its branches.
        assert_eq!(read(&new, mark, "t") == Some(Vec::new()), (all, undone) == (6, 2));
    }

    // Without counts, any branch may have ended between the streams.
    let (old, mut new) = (Database::default(), Database::default());
    let mark = tick();
    new.continue_from(Some(old), tick());
    assert_eq!(holders(&new, mark, key("t", 1)), None);
}

/// The transactions whose changes to `s.t` a read may have seen. `None` if the view cannot tell.
fn seen(database: &Database, since: Moment, until: Moment) -> Option<BTreeSet<Xid>> {
    let rows = [RowSet::whole("s.t")].into_iter();
    match database.seen_in(Window { until, ..Window::since(since) }, None, Changes::Storable, &rows) {
        Seen::Branches(all) => Some(all.iter().map(|one| one.branch.xid).collect()),
        Seen::Incomplete => None,
    }
}

#[test]
fn a_read_has_seen_only_the_branches_that_were_undecided_while_it_ran() {
    let mut database = Database::default();
    let [earlier, undone, committed, _undecided] =
        [1, 2, 3, 4].map(|number: u32| register(&mut database, number.into(), 1, &[key("s.t", number)]));
    apply(&mut database, Change::Released(earlier, Outcome::Undone));
    let since = tick();
    let until = tick();
    let later = register(&mut database, 5, 1, &[key("s.t", 5)]);
    apply(&mut database, Change::Released(later, Outcome::Undone));
    apply(&mut database, Change::Released(undone, Outcome::Undone));
    apply(&mut database, Change::Released(committed, Outcome::Committed));
    assert_eq!(seen(&database, since, until), Some([xid(2), xid(4)].into()));

    let names = ["t".to_owned(), "other".to_owned()];
    assert!(database.may_have_shown(since, Some(xid(4)), || &names[..1]));
    assert!(!database.may_have_shown(tick(), Some(xid(4)), || &names[..1]));
    assert!(!database.may_have_shown(since, None, || &names[1..]));
}

#[test]
fn only_a_read_during_a_gap_with_an_unseen_undo_cannot_be_checked() {
    for (undone, is_complete) in [(2, true), (3, false)] {
        let mut old = Database::default();
        apply(&mut old, Change::Counted(atone_protocol::feed::Releases { all: 5, undone: 2 }));
        register(&mut old, 1, 1, &[key("s.t", 1)]);
        let before_gap = tick();
        let mut new = Database::default();
        apply(&mut new, Change::Counted(atone_protocol::feed::Releases { all: 6, undone }));
        register(&mut new, 1, 1, &[key("s.t", 1)]);
        new.continue_from(Some(old), tick());

        assert_eq!(seen(&new, before_gap, before_gap), Some([xid(1)].into()));
        assert_eq!(seen(&new, before_gap, tick()), is_complete.then(|| [xid(1)].into()));
    }
}
