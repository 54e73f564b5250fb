//! Ordinary mistakes by which a block's work could leave its transaction. The work is covered, or the block fails.

use super::FAMILIES;
use super::peers::Peers;
use super::service::{
    DJANGO, FASTAPI, FLASK, GO, Package, SEQUELIZE, SPRING, Service, Stack, TYPEORM, block, call, leaf, nest,
    spring_on,
};
use atone_tests::install::examples::BOOT_2;
use atone_tests::load;
use serde_json::Value;
use std::collections::BTreeSet;

async fn nothing_escapes(package: &'static Package) {
    let _alone = load::run_alone();
    for kind in FAMILIES {
        let stack = Stack::start(&[kind]).await;
        let service = stack.serve_with(package, kind, &[("OPEN_IN_VIEW", 1)]);
        let peers = Peers::start(&stack.api, &service.relay);
        let mut suite = Suite { stack, service, peers };
        suite.a_retry_starts_from_clean_state().await;
        suite.a_call_to_an_unlisted_participant_fails().await;
        suite.a_task_on_an_executor_is_in_the_transaction().await;
        suite.a_write_that_is_not_covered_is_refused().await;
    }
}

struct Suite {
    stack: Stack,
    service: Service,
    peers: Peers,
}

fn write(id: usize) -> Value {
    leaf("write", "autocommit", id)
}

fn throw() -> Value {
    leaf("throw", "", 0)
}

impl Suite {
    #[track_caller]
    fn succeeds(&self, steps: &[Value]) {
        let (status, text) = self.service.send(None, steps);
        assert_eq!(status, 200, "{steps:?}: {text}\n{}", self.service.process.log());
    }

    /// Returns the error's text.
    #[track_caller]
    fn fails(&self, steps: &[Value], kind: &str) -> String {
        let (status, text) = self.service.send(None, steps);
        assert!(status == 500 && text.starts_with(kind), "{steps:?}: expected {kind}: {status} {text}");
        text
    }

    async fn expect(&mut self, what: &str, entries: impl IntoIterator<Item = usize>, total: usize) {
        let kind = self.service.kind;
        let books = self.stack.take_books(kind).await;
        assert_eq!((books.entries, books.total), (BTreeSet::from_iter(entries), total), "{kind:?}: {what}");
    }

    /// The first attempt commits its change locally, and then meets a conflict outside the ORM.
    async fn a_retry_starts_from_clean_state(&mut self) {
        let conflict =
            call(self.service.package.clients[0], &format!("{}/conflict", self.peers.listed), vec![]);
        let payment = block(3, vec![leaf("pay", "", 1), conflict, write(1)]);
        self.succeeds(std::slice::from_ref(&payment));
        assert_eq!(self.peers.take().len(), 2, "attempts");
        self.expect("an object that the block loads", [1], 1).await;

        for way in ["object", "reference"] {
            let with_earlier_object = [leaf("load", way, 1), payment.clone()];
            if self.service.package.retries_with_earlier_objects {
                self.succeeds(&with_earlier_object);
                self.expect("an object from before the block", [1], 1).await;
            } else {
                self.fails(&with_earlier_object, "other");
                self.expect("an object from before the block", [], 0).await;
                let log = self.service.process.log();
                assert!(log.contains("is not retried, because"), "{log}");
            }
            self.peers.take();
        }
    }

    /// The service lists only its address, and calls itself by name.
    async fn a_call_to_an_unlisted_participant_fails(&mut self) {
        let unlisted = self.service.url().replace("127.0.0.1", "localhost");
        for client in self.service.package.clients {
            let to_unlisted = |steps| call(client, &unlisted, steps);
            let text = self.fails(&[block(0, vec![write(1), to_unlisted(vec![])])], "other");
            let names_the_list =
                ["forward_to", "forward-to", "forwardTo"].iter().any(|name| text.contains(name));
            assert!(text.contains("is a participant") && names_the_list, "{client}: {text}");
            // A fallback cannot commit, even if the participant has answered with an error.
            for steps in [vec![], vec![throw()]] {
                self.fails(&[block(0, vec![write(2), nest("try", vec![to_unlisted(steps)])])], "rolled_back");
            }
            let third_party = call(client, &self.peers.other, vec![]);
            let on_purpose = nest("detached", vec![to_unlisted(vec![write(3)])]);
            self.succeeds(&[block(0, vec![write(4), third_party, on_purpose]), to_unlisted(vec![write(5)])]);
            self.expect(client, [3, 4, 5], 0).await;
        }
    }

    async fn a_task_on_an_executor_is_in_the_transaction(&mut self) {
        for op in ["submitted", "carried"] {
            let task = |id| nest(op, vec![write(id)]);
            self.fails(&[block(0, vec![task(1), nest("detached", vec![task(2)]), throw()])], "other");
            // The executor's threads keep nothing of the block that was rolled back.
            self.succeeds(&[task(3), task(4), block(0, vec![task(5)])]);
            self.expect(op, [2, 3, 4, 5], 0).await;
        }
    }

    async fn a_write_that_is_not_covered_is_refused(&mut self) {
        for way in (self.service.package.uncovered)(self.service.kind) {
            let uncovered = |id| leaf("uncovered", way, id);
            let text = self.fails(&[block(0, vec![write(1), uncovered(2)])], "other");
            assert!(text.to_lowercase().contains("detached("), "{way}: {text}");
            self.fails(&[block(0, vec![write(3), nest("try", vec![uncovered(4)])])], "rolled_back");
            let on_purpose = nest("detached", vec![uncovered(5)]);
            self.succeeds(&[block(0, vec![write(6), on_purpose]), uncovered(7)]);

            let xid = self.stack.api.begin("participant", 120_000).unwrap();
            self.service.send(Some(("Atone-Xid", &xid)), &[nest("try", vec![uncovered(8)])]);
            assert_eq!(self.stack.api.commit(&xid).unwrap().0, 409, "{way} in a participant");
            self.expect(way, [5, 6, 7], 0).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring() {
    nothing_escapes(&SPRING).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn django() {
    nothing_escapes(&DJANGO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn flask_and_sqlalchemy() {
    nothing_escapes(&FLASK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn fastapi_and_asynchronous_sqlalchemy() {
    nothing_escapes(&FASTAPI).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn express_and_sequelize() {
    nothing_escapes(&SEQUELIZE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn fastify_and_typeorm() {
    nothing_escapes(&TYPEORM).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn go() {
    nothing_escapes(&GO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring_boot_2_7_on_java_8() {
    static OLDER: Package = Package { command: || spring_on(BOOT_2), ..SPRING };
    nothing_escapes(&OLDER).await;
}
