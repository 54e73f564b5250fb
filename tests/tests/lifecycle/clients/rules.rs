//! The rules of `clients/README.md`, checked on one service.

use super::peers::Peers;
use super::service::{Reply, Service, Stack, block, call, leaf, nest};
use atone_tests::{servers::ports, wait};
use serde_json::Value;
use std::collections::BTreeSet;

/// For each service and family. That makes over 20,000 in all.
const REQUESTS: usize = 1500;

pub(crate) async fn check(stack: &mut Stack, service: Service) {
    let peers = Peers::start(&stack.api, &service.relay);
    let mut suite = Suite { stack, service, peers, xids: Vec::new() };
    suite.no_cache_grows_and_no_write_is_untagged().await;
    suite.the_scope_is_the_request().await;
    suite.every_statement_is_covered().await;
    suite.a_block_begins_and_decides().await;
    suite.contended_blocks_commit().await;
    suite.a_failure_cannot_be_swallowed().await;
    suite.a_bypass_is_an_error().await;
    suite.the_xid_goes_only_to_listed_hosts().await;
    suite.strict_mode_is_the_default().await;
    suite.a_call_needs_an_acknowledgement_and_an_answer().await;
    suite.only_the_same_operation_repeats_a_call().await;
    suite.a_block_without_a_write_is_logged_once();
    suite.work_that_outlives_a_rollback_fails().await;
    suite.commit_hooks_wait_for_the_global_commit().await;
    suite.commit_hooks_keep_their_tenant().await;
    suite.commit_hooks_can_run_at_the_local_commit().await;
    suite.an_access_log_follows_a_rollback().await;
    suite.a_read_joins_nothing_for_good().await;
    suite.an_xid_can_be_carried_by_hand().await;
    suite.a_commit_is_repeated().await;
    let log = suite.service.process.log();
    assert_eq!(suite.xids.iter().find(|xid| log.contains(*xid)), None, "an xid was logged");
}

struct Suite<'a> {
    stack: &'a mut Stack,
    service: Service,
    peers: Peers,
    xids: Vec<String>,
}

fn write(id: usize) -> Value {
    leaf("write", "autocommit", id)
}

fn add(id: usize) -> Value {
    leaf("add", "", id)
}

fn throw() -> Value {
    leaf("throw", "", 0)
}

#[track_caller]
fn assert_ok(replies: &[Reply]) {
    assert_eq!(replies.iter().find(|(status, _)| *status != 200), None);
}

#[track_caller]
fn assert_fails((status, text): Reply, kind: &str) {
    assert!(status == 500 && text.starts_with(kind), "expected {kind}: {status} {text}");
}

impl Suite<'_> {
    fn begin(&mut self) -> String {
        let xid = self.stack.api.begin("suite", 120_000).unwrap();
        self.xids.push(xid.clone());
        xid
    }

    fn run(&self, steps: &[Value]) -> Reply {
        self.service.send(None, steps)
    }

    /// Sends the steps in a new transaction, and leaves that undecided.
    fn run_joined(&mut self, steps: &[Value]) -> (String, Reply) {
        let xid = self.begin();
        let reply = self.service.send(Some(("Atone-Xid", &xid)), steps);
        (xid, reply)
    }

    fn call_self(&self, client: &str, steps: Vec<Value>) -> Value {
        call(client, &self.service.url(), steps)
    }

    fn call_peer(&self, path: &str) -> Value {
        call(self.service.package.clients[0], &format!("{}{path}", self.peers.listed), Vec::new())
    }

    async fn expect(&mut self, what: &str, entries: impl IntoIterator<Item = usize>, total: usize) {
        let (books, kind) = (self.stack.take_books(self.service.kind).await, self.service.kind);
        assert_eq!((books.entries, books.total), (BTreeSet::from_iter(entries), total), "{kind:?}: {what}");
    }

    async fn no_cache_grows_and_no_write_is_untagged(&mut self) {
        let ways = self.service.package.local;
        let request = |id: usize| {
            let steps = vec![leaf("write", ways[id % ways.len()], id), add(1 + id % 80)];
            (None, vec![block(0, steps.into_iter().chain(id.is_multiple_of(7).then(throw)).collect())])
        };
        assert_ok(&self.service.run_all(8, (1..=100).map(request).collect())[..6]);
        let warm = self.service.relay.prepared();
        self.service.run_all(8, (101..=100 + REQUESTS).map(request).collect());
        assert_eq!(self.service.relay.prepared().difference(&warm).next(), None, "a new text was prepared");
        let committed = (1..=100 + REQUESTS).filter(|id| !id.is_multiple_of(7));
        self.expect("steady traffic", committed.clone(), committed.count()).await;
        self.stack.assert_all_tagged();
    }

    async fn the_scope_is_the_request(&mut self) {
        for xid in ["x'*/", "10.0.0.1:8091:77", &"8".repeat(26)] {
            assert_eq!(self.service.send(Some(("Atone-Xid", xid)), &[write(1)]).0, 400, "{xid}");
        }
        let inner = |op, id| nest(op, vec![write(id)]);
        let (xid, reply) =
            self.run_joined(&[write(2), inner("carried", 3), inner("detached", 4), inner("later", 5)]);
        assert_ok(&[reply]);
        if self.service.package.takes_seata_header {
            assert_ok(&[self.service.send(Some(("TX_XID", &xid)), &[write(6)])]);
        }
        // This job starts after the commit.
        assert_ok(&[self.run(&[block(0, vec![inner("later", 7)])])]);
        wait::until("the jobs have run", async || {
            let entries = self.stack.entries(self.service.kind).await;
            if entries.is_superset(&[5, 7].into()) { Ok(()) } else { Err(entries) }
        })
        .await;
        self.stack.api.rollback(&xid).unwrap();
        self.expect("work outside the scope stays", [4, 5, 7], 0).await;
    }

    /// Requests without an xid, and with one that commits or rolls back, share statement objects and a small pool.
    async fn every_statement_is_covered(&mut self) {
        let ways = self.service.package.ways().flat_map(|way| [way; 24]);
        let requests: Vec<_> = (1..)
            .zip(ways)
            .map(|(id, way)| ((id % 3 != 0).then(|| self.begin()), vec![leaf("write", way, id)]))
            .collect();
        assert_ok(&self.service.run_all(16, requests.clone()));
        for (id, (xid, _)) in (1..).zip(&requests) {
            let (Some(xid), api) = (xid, &self.stack.api) else { continue };
            assert_eq!(api.locks(&format!("xid={xid}")).unwrap().len(), 1, "{:?}", requests[id - 1].1);
            assert_eq!(if id % 3 == 1 { api.commit(xid) } else { api.rollback(xid) }.unwrap().0, 200);
        }
        self.expect("each way to write", (1..=requests.len()).filter(|id| id % 3 != 2), 0).await;
    }

    async fn a_block_begins_and_decides(&mut self) {
        let on_commit = |id| nest("on_commit", vec![write(id)]);
        assert_ok(&[self.run(&[block(0, vec![write(1), block(0, vec![write(2)]), on_commit(3)])])]);
        assert_fails(self.run(&[block(3, vec![block(0, vec![write(4)]), on_commit(5), throw()])]), "other");
        let refused = block(0, vec![write(6), on_commit(7), self.call_peer("/rollback")]);
        assert_fails(self.run(&[refused]), "rolled_back");
        let swallowed = |steps| nest("try", vec![block(0, steps)]);
        assert_fails(
            self.run(&[block(0, vec![write(8), swallowed(vec![write(9), throw()])])]),
            "rolled_back",
        );
        assert_ok(&[self.run(&[block(0, vec![write(10), swallowed(vec![throw()])])])]);
        // A participant's block joins, and cannot know of the commit.
        let (xid, reply) = self.run_joined(&[block(0, vec![write(11)])]);
        assert_ok(&[reply]);
        assert_fails(self.service.send(Some(("Atone-Xid", &xid)), &[on_commit(12)]), "other");
        self.stack.api.rollback(&xid).unwrap();
        self.expect("blocks", [1, 2, 3, 10], 0).await;
    }

    async fn contended_blocks_commit(&mut self) {
        // The waiters hold the whole pool while the holder commits.
        let hot = (None, vec![block(0, vec![add(1), leaf("sleep", "", 20)])]);
        assert_ok(&self.service.run_all(16, vec![hot; 32]));
        self.expect("one hot row", [], 32).await;

        let here = std::iter::once(None).chain(self.service.package.clients.iter().map(Some));
        for client in here {
            let add = |id| client.map_or(add(id), |client| self.call_self(client, vec![add(id)]));
            let both =
                |first, second| (None, vec![block(3, vec![add(first), leaf("sleep", "", 400), add(second)])]);
            assert_ok(&self.service.run_all(2, vec![both(1, 2), both(2, 1)]));
            self.expect("a deadlock's victim runs again", [], 4).await;
        }
    }

    async fn a_failure_cannot_be_swallowed(&mut self) {
        let package = self.service.package;
        let failures = [throw(), leaf("status", "", 503), leaf("throw", "handled", 0)];
        let downstream = self.call_self(package.clients[0], vec![write(1)]);
        let writes = package.ways().map(|way| leaf("write", way, 1)).chain([downstream]);
        for (written, failure) in
            writes.zip(failures.iter().cycle()).chain([(write(1), &failures[failures.len() - 1])])
        {
            let (xid, reply) = self.run_joined(&[written.clone(), failure.clone()]);
            assert_eq!(self.stack.api.commit(&xid).unwrap().0, 409, "{written} {failure}: {reply:?}");
        }
        let fallback = |steps| nest("try", vec![self.call_self(package.clients[0], steps)]);
        assert_fails(self.run(&[block(0, vec![write(2), fallback(vec![add(1), throw()])])]), "rolled_back");
        // Nothing is half-done here, so the fallback may commit.
        let read = leaf("read", "SELECT ROUND(ABS(SUM(n))) FROM account", 0);
        let harmless = [
            vec![throw()],
            vec![read, throw()],
            vec![leaf("abort", "", 4), throw()],
            vec![write(5), leaf("status", "", 404)],
        ];
        assert_ok(&[self.run(&[block(0, harmless.map(fallback).into_iter().chain([write(3)]).collect())])]);
        self.expect("fallbacks", [3, 5], 0).await;
    }

    async fn a_bypass_is_an_error(&mut self) {
        for (id, way) in [(1, "local"), (2, "autocommit")] {
            assert_ok(&[self.run(&[leaf("bypass", way, id)])]);
            for _ in 0..2 {
                assert_fails(self.run(&[block(0, vec![write(3), leaf("bypass", way, 4)])]), "not_atone");
            }
        }
        self.expect("a direct connection", [1, 2], 0).await;
    }

    async fn the_xid_goes_only_to_listed_hosts(&mut self) {
        for client in self.service.package.clients {
            self.peers.take();
            let to = |peer: &str, path: &str| call(client, &format!("{peer}{path}"), Vec::new());
            let (listed, other) = (&self.peers.listed, &self.peers.other);
            let steps = [
                to(listed, "/listed"),
                to(other, "/other"),
                nest("detached", vec![to(listed, "/detached")]),
                nest("try", vec![to(listed, "/redirect")]),
            ];
            let (xid, reply) = self.run_joined(&steps);
            assert_ok(&[reply]);
            let mut seen = self.peers.take();
            // A client may also decline to follow the redirect.
            seen.retain(|(path, xid)| path != "/redirected" || xid.is_some());
            let expected = [("/listed", true), ("/other", false), ("/detached", false), ("/redirect", true)];
            let expected = expected.map(|(path, has_xid)| (path.to_owned(), has_xid.then(|| xid.clone())));
            assert_eq!(seen, expected, "{client}");
        }
    }

    /// The services do not set the mode. The listed host answers with 200, but does not say that it has joined.
    async fn strict_mode_is_the_default(&mut self) {
        const ADVICE: &str = "did not confirm that it joined the global transaction; make it a participant";
        let order = [block(0, vec![write(1), self.call_peer("/silent")])];
        let (status, text) = self.run(&order);
        assert!(status == 500 && text.contains(ADVICE), "{status} {text}");
        self.expect("a call without an acknowledgement", [], 0).await;

        // The setting does not depend on the family, and needs a further process.
        if self.service.kind.is_postgres() {
            return;
        }
        let lenient = self.stack.serve_with(self.service.package, self.service.kind, &[("ATONE_STRICT", 0)]);
        assert_ok(&[lenient.send(None, &order)]);
        let log = lenient.process.log();
        assert!(log.contains(ADVICE), "{log}");
        self.expect("the same call without strict mode", [1], 0).await;
    }

    async fn a_call_needs_an_acknowledgement_and_an_answer(&mut self) {
        for client in self.service.package.clients {
            let to =
                |peer: &str, path: &str| nest("try", vec![call(client, &format!("{peer}{path}"), vec![])]);
            let listed = &self.peers.listed;
            let unanswered = ["/silent", "/flaky", "/status/500", "/status/503"].map(|path| to(listed, path));
            for unsure in unanswered.into_iter().chain([to(&self.peers.broken, "/")]) {
                self.peers.take();
                assert_fails(self.run(&[block(0, vec![write(1), unsure])]), "rolled_back");
            }
            self.peers.take();
            assert_ok(&[self.run(&[block(0, vec![write(2), to(listed, "/flaky"), to(listed, "/flaky")])])]);
            // Nobody listens there, so nobody can have done half of the work.
            let refused = to(&format!("http://127.0.0.1:{}", ports::free()), "/");
            assert_ok(&[self.run(&[block(0, vec![write(3), refused])])]);
            // A participant rolls back for its own calls too.
            let (xid, _) = self.run_joined(&[write(4), to(&self.peers.broken, "/")]);
            assert_eq!(self.stack.api.commit(&xid).unwrap().0, 409, "{client}");
            self.expect(client, [2, 3], 0).await;
        }
    }

    async fn only_the_same_operation_repeats_a_call(&mut self) {
        for client in self.service.package.clients {
            // The key 0 stands for none.
            let attempt = |body: usize, key: usize| {
                let mut step = call(client, &format!("{}/flaky", self.peers.listed), vec![write(body)]);
                step["number"] = key.into();
                nest("try", vec![step])
            };
            let run = |id, first, second| {
                self.peers.take();
                self.run(&[block(0, vec![write(id), first, second])])
            };
            assert_fails(run(1, attempt(1, 0), attempt(2, 0)), "rolled_back");
            assert_fails(run(2, attempt(1, 7), attempt(1, 8)), "rolled_back");
            assert_ok(&[run(3, attempt(1, 0), attempt(1, 0)), run(4, attempt(1, 7), attempt(2, 7))]);
            self.expect(client, [3, 4], 0).await;
        }
    }

    fn a_block_without_a_write_is_logged_once(&mut self) {
        assert_ok(&[0, 1].map(|_| self.run(&[block(0, vec![])])));
        let log = self.service.process.log();
        assert_eq!(log.matches("committed without a write").count(), 1, "{log}");
    }

    async fn work_that_outlives_a_rollback_fails(&mut self) {
        // The detached write shows that the job has got past the other.
        let job = vec![nest("try", vec![write(1)]), nest("detached", vec![write(2)])];
        assert_fails(self.run(&[block(0, vec![write(3), nest("later", job), throw()])]), "other");
        self.until_written(2).await;
        self.expect("a job after the rollback", [2], 0).await;
    }

    async fn commit_hooks_wait_for_the_global_commit(&mut self) {
        if !self.service.package.has_commit_hooks {
            return;
        }
        let hook = |id| nest("after_commit", vec![nest("detached", vec![write(id)])]);
        assert_ok(&[self.run(&[block(0, vec![write(1), hook(2)])])]);
        assert_fails(self.run(&[block(0, vec![write(3), hook(4), throw()])]), "other");
        let undone = self.run_joined(&[hook(5)]);
        let kept = self.run_joined(&[hook(6)]);
        assert_ok(&[undone.1, kept.1]);
        assert_eq!(self.stack.entries(self.service.kind).await, [1, 2].into());
        self.stack.api.rollback(&undone.0).unwrap();
        self.stack.api.commit(&kept.0).unwrap();
        self.until_written(6).await;
        self.expect("the framework's hooks", [1, 2, 6], 0).await;
    }

    async fn commit_hooks_keep_their_tenant(&mut self) {
        if !self.service.package.has_commit_hooks {
            return;
        }
        let hook = |step| nest("after_commit", vec![step]);
        let within = |op, step| nest(op, vec![step]);
        assert_ok(&[self.run(&[block(0, vec![within("tenant", hook(write(1)))])])]);
        let mut steps = vec![within("tenant", hook(write(2))), hook(within("tenant", write(3)))];
        if self.service.package.has_routers {
            steps.extend([within("route", hook(write(4))), within("lost_route", hook(write(5)))]);
        }
        // The hooks run in their order, and this one has no tenant.
        steps.push(hook(write(6)));
        let (xid, reply) = self.run_joined(&steps);
        assert_ok(&[reply]);
        self.stack.api.commit(&xid).unwrap();
        self.until_written(6).await;

        let log = self.service.process.log();
        let mut expected = BTreeSet::from([1, 2, 3]);
        if self.service.package.has_routers {
            expected.insert(4);
            assert!(log.contains("than at its local commit"), "{log}");
        }
        assert_eq!(self.stack.ids_in(self.service.kind, "shop_tenant.entry").await, expected, "{log}");
        self.expect("hooks of a tenant", [6], 0).await;
    }

    async fn commit_hooks_can_run_at_the_local_commit(&mut self) {
        // The setting does not depend on the family, and needs a further process.
        if !self.service.package.has_commit_hooks || self.service.kind.is_postgres() {
            return;
        }
        let eager = self.stack.serve_with(self.service.package, self.service.kind, &[("DEFER_HOOKS", 0)]);
        let hook = nest("after_commit", vec![nest("detached", vec![write(1)])]);
        assert_fails(eager.send(None, &[block(0, vec![write(2), hook, throw()])]), "other");
        self.expect("a hook at the local commit", [1], 0).await;
    }

    async fn an_access_log_follows_a_rollback(&mut self) {
        let (xid, _) =
            self.run_joined(&[nest("after_response", vec![write(1)]), write(2), leaf("status", "", 500)]);
        assert_eq!(self.stack.api.commit(&xid).unwrap().0, 409);
        self.until_written(1).await;
        self.expect("an access log", [1], 0).await;
    }

    async fn a_read_joins_nothing_for_good(&mut self) {
        if !self.service.package.keeps_local_transactions {
            return;
        }
        assert_ok(&[self.run(&[leaf("reuse", "block", 1), leaf("reuse", "outside", 2)])]);
        let (status, text) = self.run(&[leaf("unfinished", "", 3)]);
        assert!(status == 500 && text.contains("local transaction is still open"), "{status} {text}");
        self.expect("a local transaction around blocks", [1, 2], 0).await;
    }

    async fn an_xid_can_be_carried_by_hand(&mut self) {
        let rejoin = |steps| nest("rejoin", steps);
        assert_ok(&[self.run(&[block(0, vec![rejoin(vec![write(1)])])])]);
        assert_fails(self.run(&[block(0, vec![rejoin(vec![write(2)]), throw()])]), "other");
        let swallowed = nest("try", vec![rejoin(vec![write(3), throw()])]);
        assert_fails(self.run(&[block(0, vec![swallowed])]), "rolled_back");
        self.expect("current and join", [1], 0).await;
    }

    async fn until_written(&mut self, id: usize) {
        wait::until("the entry is written", async || {
            let entries = self.stack.entries(self.service.kind).await;
            if entries.contains(&id) { Ok(()) } else { Err(entries) }
        })
        .await;
    }

    /// It comes last, because it breaks the pools' connections.
    async fn a_commit_is_repeated(&mut self) {
        assert_ok(&[self.run(&[block(0, vec![write(1), self.call_peer("/outage/2")])])]);
        self.expect("a short outage", [1], 0).await;
        self.xids.extend(self.peers.take().into_iter().filter_map(|(_, xid)| xid));
        let reply = wait::until("a block begins on a healthy connection", async || {
            let (reply, called) =
                (self.run(&[block(0, vec![self.call_peer("/outage/60")])]), self.peers.take());
            if called.is_empty() { Err(reply) } else { Ok(reply) }
        });
        assert_fails(reply.await, "unknown");
    }
}
