//! Every waiter has a real blocker, and no deadlock remains.

use super::*;
use crate::leader::{
    locks::{database_deadlock::Recipient, wait::LockTable},
    proxies::SessionId,
};
use atone_protocol::{Bound, DeadlockRequest, RowLockWait};
use futures_util::FutureExt;
use proptest::prelude::*;

fn lock(n: u8) -> Lock {
    let key = LockKey::new("t", "PRIMARY", &[n], &n.to_string());
    Lock { resource: "orders".into(), key }
}

fn xid(n: u64) -> Xid {
    Xid::new(n, 0)
}

#[derive(Debug, Clone)]
enum Act {
    /// A transaction and its keys, each with whether it is shared.
    Ask(u64, Vec<(u8, bool)>),
    GiveUp(usize),
    Commit(u64),
    RollBack(u64),
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        6 => (0..5u64, prop::collection::btree_map(0..4u8, any::<bool>(), 1..3))
            .prop_map(|(x, keys)| Act::Ask(x, keys.into_iter().collect())),
        1 => (0..8usize).prop_map(Act::GiveUp),
        2 => (0..5u64).prop_map(Act::Commit),
        1 => (0..5u64).prop_map(Act::RollBack),
    ]
}

/// The holders of each lock, and whether it is shared.
#[derive(Default)]
struct Holders(BTreeMap<Lock, (BTreeSet<Xid>, bool)>);

impl LockTable for Holders {
    fn holders_in(&self, _: &Lock) -> Vec<(Xid, TxStatus, Lock)> {
        Vec::new()
    }

    fn prepared_in(&self, _: &str) -> Vec<(Xid, TxStatus)> {
        Vec::new()
    }

    fn others(&self, want: &LockRequest, xid: Option<Xid>) -> Vec<(Xid, TxStatus)> {
        let Some((holders, shared)) = self.0.get(&want.lock) else { return Vec::new() };
        let others = holders.iter().filter(|who| Some(**who) != xid && !(*shared && want.shared));
        others.map(|who| (*who, TxStatus::Active)).collect()
    }

    fn holds(&self, lock: &Lock, xid: Xid) -> bool {
        self.0.get(lock).is_some_and(|(holders, _)| holders.contains(&xid))
    }
}

impl Holders {
    fn take(&mut self, xid: Xid, wants: &[LockRequest]) {
        for LockRequest { lock, shared } in wants {
            let (holders, is_shared) = self.0.entry(lock.clone()).or_insert((BTreeSet::new(), true));
            holders.insert(xid);
            *is_shared &= shared;
        }
    }
}

/// Stands in for the state's lock table and the request futures.
#[derive(Default)]
struct Fixture {
    waiters: Waiters,
    held: Holders,
    waiting: Vec<(Xid, Vec<LockRequest>, QueuePosition)>,
}

impl Fixture {
    fn ask(&mut self, x: u64, keys: &[(u8, bool)]) {
        let want = |(n, shared): &(u8, bool)| LockRequest { lock: lock(*n), shared: *shared };
        let xid = xid(x);
        let wants = keys.iter().map(want).collect::<Vec<_>>();
        let free = !self.waiters.must_queue(xid, &wants, &self.held)
            && wants.iter().all(|want| self.held.others(want, Some(xid)).is_empty());
        if free {
            self.held.take(xid, &wants);
            self.waiters.granted(xid, &self.held);
        } else {
            let holds = self.held.0.values().any(|(holders, _)| holders.contains(&xid));
            if let Ok(place) = self.waiters.join(xid, holds, wants.clone(), None, &self.held) {
                self.waiting.push((xid, wants, place));
            }
        }
        self.serve();
    }

    fn leave(&mut self, at: usize) {
        let (_, _, place) = self.waiting.remove(at);
        self.waiters.leave(place.id, &self.held);
    }

    /// Runs every woken waiter as its request future would, until none is woken.
    fn serve(&mut self) {
        while let Some((at, verdict)) = self
            .waiting
            .iter()
            .enumerate()
            .find_map(|(at, (_, _, place))| Some((at, place.wakeup.woken().now_or_never()?)))
        {
            let (xid, wants, _) = self.waiting[at].clone();
            let granted = wants.iter().all(|want| self.held.others(want, Some(xid)).is_empty());
            if verdict.is_none() && granted {
                self.held.take(xid, &wants);
            }
            if verdict.is_some() || granted {
                self.leave(at);
            }
        }
    }

    fn decide(&mut self, x: u64, rolls_back: bool) {
        let xid = xid(x);
        let all = self.held.0.iter().filter(|(_, (holders, _))| holders.contains(&xid));
        let holds: Vec<_> =
            all.map(|(lock, (_, shared))| LockRequest { lock: lock.clone(), shared: *shared }).collect();
        let own = Refusal::Finished { status: TxStatus::Committed, reason: String::new() };
        self.waiters.decided(xid, &own);
        if rolls_back {
            self.waiters.rolls_back(xid, &holds);
        }
        self.held.0.retain(|_, (holders, _)| {
            holders.remove(&xid);
            !holders.is_empty()
        });
        self.waiters.wake_next(holds.iter().map(|want| &want.lock), &self.held);
        self.serve();
    }
}

#[test]
fn a_second_request_of_the_new_holder_is_granted_too() {
    let mut fixture = Fixture::default();
    for (x, keys) in [(1, &[0][..]), (2, &[1]), (0, &[0]), (1, &[0, 1]), (3, &[0, 1]), (0, &[0])] {
        fixture.ask(x, &keys.iter().map(|n| (*n, false)).collect::<Vec<_>>());
    }
    fixture.decide(1, false);
    assert!(fixture.waiting.iter().all(|(who, _, _)| *who != xid(0)));
}

#[test]
fn shared_requests_do_not_overtake_an_exclusive_one() {
    let mut fixture = Fixture::default();
    fixture.ask(0, &[(0, true)]);
    fixture.ask(1, &[(0, true)]);
    assert!(fixture.waiting.is_empty());
    fixture.ask(2, &[(0, false)]);
    fixture.ask(3, &[(0, true)]);
    fixture.ask(4, &[(0, true)]);
    let waiting = |fixture: &Fixture| fixture.waiting.iter().map(|(who, _, _)| *who).collect::<Vec<_>>();
    assert_eq!(waiting(&fixture), [xid(2), xid(3), xid(4)]);
    // A transaction that already shares the key need not queue.
    fixture.ask(1, &[(0, true)]);
    fixture.decide(0, false);
    assert_eq!(waiting(&fixture), [xid(2), xid(3), xid(4)]);
    fixture.decide(1, false);
    assert_eq!(waiting(&fixture), [xid(3), xid(4)]);
    fixture.decide(2, false);
    assert_eq!(waiting(&fixture), []);
}

#[test]
fn a_rollback_does_not_fail_compatible_shared_waiters() {
    let mut fixture = Fixture::default();
    fixture.ask(1, &[(1, true)]);
    fixture.ask(4, &[(2, false)]);
    fixture.ask(2, &[(1, true), (2, false)]);
    fixture.ask(3, &[(1, false)]);
    fixture.decide(1, true);
    assert_eq!(fixture.waiting.iter().map(|(xid, ..)| *xid).collect::<Vec<_>>(), [xid(2)]);
}

#[test]
fn the_younger_of_two_upgraders_is_the_victim() {
    let mut fixture = Fixture::default();
    fixture.ask(0, &[(0, true)]);
    fixture.ask(1, &[(0, true)]);
    fixture.ask(1, &[(0, false)]);
    fixture.ask(0, &[(0, false)]);
    let waiting: Vec<_> = fixture.waiting.iter().map(|(who, _, _)| *who).collect();
    assert_eq!(waiting, [xid(0)]);
    fixture.decide(1, true);
    assert!(fixture.waiting.is_empty());
}

fn connection(number: u64) -> Connection {
    Connection::new("orders", number).unwrap()
}

fn stuck(session: u64, xid: Option<Xid>, by: &[u64]) -> RowLockWait {
    RowLockWait { resource: "orders".into(), session, xid, by: by.to_vec() }
}

fn verdict(wakeup: &Wakeup) -> Option<Vec<String>> {
    match wakeup.woken().now_or_never()?? {
        Refusal::Conflict { deadlock, .. } => Some(deadlock),
        other => panic!("{other:?}"),
    }
}

/// Transaction 1 holds key 1. One of its statements waits in the database for connection 20, whose local
/// transaction waits here for key 1.
#[test]
fn a_cycle_through_a_database_is_broken_in_the_queue() {
    for reported_first in [true, false] {
        for global in [true, false] {
            let mut fixture = Fixture::default();
            fixture.ask(1, &[(1, false)]);
            let want = LockRequest { lock: lock(1), shared: false };
            let proxy = SessionId(7);
            let wakeup = Arc::new(Wakeup::default());
            let mut given = Arc::clone(&wakeup);
            let report_wait = |fixture: &mut Fixture| {
                // 10 waits for 15, which waits for 20.
                assert!(fixture.waiters.graph.report_row_wait(proxy, stuck(15, None, &[20])).is_some());
                let who =
                    fixture.waiters.graph.report_row_wait(proxy, stuck(10, Some(xid(1)), &[15, 16])).unwrap();
                fixture.waiters.break_cycles_of(&who, &fixture.held);
            };
            if reported_first {
                report_wait(&mut fixture);
            }
            if global {
                let joined = fixture.waiters.join(
                    xid(2),
                    true,
                    vec![want.clone()],
                    Some(connection(20)),
                    &fixture.held,
                );
                match joined {
                    Ok(place) => given = place.wakeup,
                    Err(refusal) => wakeup.fail(*refusal),
                }
            } else {
                fixture.waiters.graph.local_waits(connection(20), want.clone(), Arc::clone(&wakeup));
                if reported_first {
                    fixture.waiters.break_cycles_of(&Party::Local(connection(20)), &fixture.held);
                }
            }
            if !reported_first {
                assert!(verdict(&given).is_none());
                report_wait(&mut fixture);
            }
            let cycle = verdict(&given).unwrap();
            let who = if global { xid(2).prefix().to_string() } else { "connection 20 of orders".to_owned() };
            assert_eq!(cycle, [who, xid(1).prefix().to_string(), "connection 15 of orders".to_owned()]);
        }
    }
}

/// Connection 20 of transaction 2 waits here or was just woken, so reports about it are stale. Reports about
/// its connection 21 are not. Transaction 3 waits in the database for connection 20.
#[test]
fn a_woken_waiter_is_no_victim() {
    for (number, woken) in [(20, true), (20, false), (21, true)] {
        let mut fixture = Fixture::default();
        fixture.ask(1, &[(1, false)]);
        let want = LockRequest { lock: lock(1), shared: false };
        let place =
            fixture.waiters.join(xid(2), true, vec![want], Some(connection(20)), &fixture.held).unwrap();
        if woken {
            fixture.held = Holders::default();
            fixture.waiters.wake_next([&lock(1)], &fixture.held);
        }
        for report in [stuck(30, Some(xid(3)), &[20]), stuck(number, Some(xid(2)), &[30])] {
            let who = fixture.waiters.graph.report_row_wait(SessionId(7), report).unwrap();
            fixture.waiters.break_cycles_of(&who, &fixture.held);
        }
        assert_eq!(place.wakeup.woken().now_or_never().is_some(), woken);
        assert!(verdict(&place.wakeup).is_none() && fixture.waiters.by_id.contains_key(&place.id));
    }
}

#[test]
fn a_reported_wait_ends_with_its_statement_or_proxy() {
    let mut fixture = Fixture::default();
    fixture.ask(1, &[(1, false)]);
    let proxy = SessionId(7);
    fixture.waiters.graph.report_row_wait(proxy, stuck(10, Some(xid(1)), &[20]));
    assert_eq!(fixture.waiters.graph.report_row_wait(proxy, stuck(10, Some(xid(1)), &[])), None);
    let want = LockRequest { lock: lock(1), shared: false };
    let place = fixture.waiters.join(xid(2), true, vec![want], Some(connection(20)), &fixture.held).unwrap();
    fixture.waiters.graph.report_row_wait(proxy, stuck(10, Some(xid(1)), &[21]));
    fixture.waiters.graph.forget(proxy);
    assert!(!fixture.waiters.graph.has_row_lock_waits());
    assert!(verdict(&place.wakeup).is_none());
}

fn interruptions(fixture: &mut Fixture) -> Vec<(u64, Vec<u64>, Vec<String>)> {
    let sent = std::mem::take(&mut fixture.waiters.graph.queries.to_send).into_iter();
    sent.filter_map(|(to, request)| match (to, request) {
        (Recipient::Proxy(SessionId(proxy)), DeadlockRequest::Interrupt(report)) => {
            Some((proxy, report.chain, report.cycle))
        }
        (Recipient::All, DeadlockRequest::QueryBindings { .. }) => None,
        other => panic!("{other:?}"),
    })
    .collect()
}

fn report_wait(
    fixture: &mut Fixture,
    proxy: u64,
    resource: &str,
    session: u64,
    xid: Option<Xid>,
    by: &[u64],
) {
    let stuck = RowLockWait { resource: resource.into(), session, xid, by: by.to_vec() };
    if let Some(who) = fixture.waiters.graph.report_row_wait(SessionId(proxy), stuck) {
        fixture.waiters.break_cycles_of(&who, &fixture.held);
    }
}

fn bind(fixture: &mut Fixture, proxy: u64, resource: &str, session: u64, xid: Option<Xid>) {
    let bound = Bound { resource: resource.into(), session, xid };
    if let Some(who) = fixture.waiters.graph.bound(SessionId(proxy), bound) {
        fixture.waiters.break_cycles_of(&who, &fixture.held);
    }
}

/// Connections 10 and 11 belong to transaction 1, and 20 and 21 to transaction 2. In orders, 10 waits for 20
/// through 15. In accounts, 21 waits for 11. Nothing waits here.
#[test]
fn a_cycle_in_two_databases_interrupts_the_youngest() {
    let steps: [fn(&mut Fixture); 4] = [
        |fixture| {
            report_wait(fixture, 7, "orders", 15, None, &[20]);
            report_wait(fixture, 7, "orders", 10, Some(xid(1)), &[15]);
        },
        |fixture| report_wait(fixture, 8, "accounts", 21, Some(xid(2)), &[11]),
        |fixture| bind(fixture, 8, "orders", 20, Some(xid(2))),
        |fixture| bind(fixture, 7, "accounts", 11, Some(xid(1))),
    ];
    for order in [[0, 1, 2, 3], [1, 0, 3, 2], [0, 2, 1, 3], [1, 3, 0, 2]] {
        let mut fixture = Fixture::default();
        for step in &order[..3] {
            steps[*step](&mut fixture);
            assert_eq!(interruptions(&mut fixture), [], "{order:?}");
        }
        steps[order[3]](&mut fixture);
        let cycle =
            [xid(2).prefix().to_string(), xid(1).prefix().to_string(), "connection 15 of orders".to_owned()];
        assert_eq!(interruptions(&mut fixture), [(8, vec![21, 11], cycle.to_vec())], "{order:?}");
        // The interruption is in progress: no second victim, until the proxy reports the wait again.
        steps[0](&mut fixture);
        assert_eq!(interruptions(&mut fixture), []);
        steps[1](&mut fixture);
        assert_eq!(interruptions(&mut fixture).len(), 1);
    }
    // With this victim, the chain ends where its own database does.
    let mut fixture = Fixture::default();
    report_wait(&mut fixture, 7, "orders", 15, None, &[20]);
    report_wait(&mut fixture, 7, "orders", 10, Some(xid(3)), &[15]);
    bind(&mut fixture, 8, "orders", 20, Some(xid(2)));
    report_wait(&mut fixture, 8, "accounts", 21, Some(xid(2)), &[11]);
    bind(&mut fixture, 7, "accounts", 11, Some(xid(3)));
    assert_eq!(interruptions(&mut fixture)[0].1, [10, 15, 20]);
}

/// Connection 20 has left the head of a row's queue and joined its end. The report that 10 waits for it is stale, and only
/// the proxy can find that out.
#[test]
fn the_proxy_verifies_all_of_a_cycle_in_one_database() {
    let mut fixture = Fixture::default();
    report_wait(&mut fixture, 7, "orders", 10, Some(xid(1)), &[20]);
    report_wait(&mut fixture, 7, "orders", 20, Some(xid(2)), &[10]);
    assert_eq!(interruptions(&mut fixture)[0].1, [20, 10, 20]);
}

#[test]
fn withdrawn_reports_interrupt_nothing() {
    let leaves: [fn(&mut Fixture); 5] = [
        |fixture| bind(fixture, 8, "orders", 20, None),
        |fixture| report_wait(fixture, 7, "orders", 10, Some(xid(1)), &[]),
        |fixture| report_wait(fixture, 7, "orders", 10, Some(xid(1)), &[22]),
        |fixture| fixture.waiters.graph.forget(SessionId(7)),
        |fixture| fixture.waiters.graph.forget(SessionId(8)),
    ];
    for leave in leaves {
        let mut fixture = Fixture::default();
        report_wait(&mut fixture, 7, "orders", 10, Some(xid(1)), &[20]);
        bind(&mut fixture, 8, "orders", 20, Some(xid(2)));
        // A report from a proxy that never owned the connection.
        bind(&mut fixture, 9, "orders", 20, None);
        leave(&mut fixture);
        report_wait(&mut fixture, 9, "accounts", 21, Some(xid(2)), &[11]);
        bind(&mut fixture, 6, "accounts", 11, Some(xid(1)));
        assert_eq!(interruptions(&mut fixture), []);
    }
    // A binding that no waiter depends on is not kept.
    let mut fixture = Fixture::default();
    bind(&mut fixture, 8, "orders", 20, Some(xid(2)));
    report_wait(&mut fixture, 7, "orders", 10, Some(xid(1)), &[20]);
    report_wait(&mut fixture, 8, "accounts", 21, Some(xid(2)), &[11]);
    bind(&mut fixture, 7, "accounts", 11, Some(xid(1)));
    assert_eq!(interruptions(&mut fixture), []);
}

/// Connections 20 and 21 of transaction 2 have different blockers. A waiter for 20 does not depend on the
/// blockers of 21.
#[test]
fn one_session_of_a_transaction_does_not_wait_for_what_another_waits_for() {
    for (by_of_20, is_cycle) in [(30, false), (10, true)] {
        let mut fixture = Fixture::default();
        report_wait(&mut fixture, 7, "orders", 10, Some(xid(1)), &[20]);
        report_wait(&mut fixture, 7, "orders", 20, Some(xid(2)), &[by_of_20]);
        report_wait(&mut fixture, 7, "accounts", 21, Some(xid(2)), &[11]);
        bind(&mut fixture, 7, "accounts", 11, Some(xid(1)));
        assert_eq!(!interruptions(&mut fixture).is_empty(), is_cycle);
    }
    // The blocking connection was woken here and will continue.
    let mut fixture = Fixture::default();
    fixture.ask(5, &[(1, false)]);
    let want = LockRequest { lock: lock(1), shared: false };
    let place = fixture.waiters.join(xid(2), true, vec![want], Some(connection(20)), &fixture.held).unwrap();
    fixture.held = Holders::default();
    fixture.waiters.wake_next([&lock(1)], &fixture.held);
    report_wait(&mut fixture, 7, "orders", 10, Some(xid(1)), &[20]);
    report_wait(&mut fixture, 7, "accounts", 21, Some(xid(2)), &[11]);
    bind(&mut fixture, 7, "accounts", 11, Some(xid(1)));
    assert_eq!(interruptions(&mut fixture), []);
    assert!(verdict(&place.wakeup).is_none());
}

proptest! {
    #[test]
    fn every_waiter_has_a_blocker_and_no_cycle_remains(acts in prop::collection::vec(act(), 0..60)) {
        let mut fixture = Fixture::default();
        for act in acts {
            match &act {
                Act::Ask(x, keys) => fixture.ask(*x, keys),
                Act::GiveUp(at) if *at < fixture.waiting.len() => {
                    fixture.leave(*at);
                    fixture.serve();
                }
                Act::GiveUp(_) => {}
                Act::Commit(x) => fixture.decide(*x, false),
                Act::RollBack(x) => fixture.decide(*x, true),
            }
            prop_assert_eq!(fixture.waiters.len(), fixture.waiting.len());
            for (who, wants, place) in &fixture.waiting {
                prop_assert!(
                    fixture.waiters.obstacle(*who, wants, place.id, &fixture.held).is_some(),
                    "{who} waits for nothing after {act:?}"
                );
                let cycle = fixture.waiters.cycle(&Party::Global(*who), &fixture.held);
                prop_assert_eq!(cycle, None, "after {:?}", act);
            }
        }
        // Once all transactions are decided, no waiter is left.
        (0..5).for_each(|x| fixture.decide(x, false));
        prop_assert_eq!(fixture.waiters.len(), 0);
    }
}
