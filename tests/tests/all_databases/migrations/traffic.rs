//! Steady global transactions with tags, at the default settings. None of them may fail.

use crate::shop::{Shop, pooled};
use atone_tests::session::{ServerError, Session};
use atone_tests::wait::until;
use std::cell::Cell;
use std::time::{Duration, Instant};

pub(crate) const WRITERS: usize = 8;
/// The call to the next service, after each local transaction.
const PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Traffic<'a> {
    shop: &'a Shop,
    /// The statements of a writer's order in a round, separated by `; `.
    order: fn(usize, usize) -> String,
    /// One in this many orders is rolled back.
    undo_every: usize,
    finished: Cell<usize>,
    slowest: Cell<Duration>,
}

impl<'a> Traffic<'a> {
    pub(crate) fn new(shop: &'a Shop, undo_every: usize, order: fn(usize, usize) -> String) -> Self {
        Self { shop, order, undo_every, finished: Cell::new(0), slowest: Cell::default() }
    }

    /// Runs the writers from before the work until after it. Returns the number of committed orders.
    pub(crate) async fn beside(&self, work: impl Future<Output = ()>) -> usize {
        let (is_over, committed, kind) = (&Cell::new(false), &Cell::new(0), self.shop.kind);
        let write = |writer| async move {
            let mut session = pooled(self.shop).await;
            for round in (0..).take_while(|_| !is_over.get()) {
                let begun = Instant::now();
                let ordered = self.place(&mut session, writer, round).await;
                let (order, has_read) = ((self.order)(writer, round), |order: &str| {
                    order.starts_with("BEGIN; SELECT") && !order.contains("FOR UPDATE")
                });
                let commits = match ordered {
                    Ok(commits) => commits,
                    // MySQL itself fails a transaction that has read a table, and writes it behind waiting DDL.
                    Err((code, why)) if code == "1213" && !why.starts_with("atone") && has_read(&order) => {
                        session.query("ROLLBACK").await.map(|_| false).unwrap()
                    }
                    Err(error) => panic!("{kind:?}, {order}: {error:?}"),
                };
                committed.set(committed.get() + usize::from(commits));
                self.finished.set(self.finished.get() + 1);
                self.slowest.set(self.slowest.get().max(begun.elapsed()));
            }
        };
        let working = async {
            self.go_on().await;
            work.await;
            self.go_on().await;
            is_over.set(true);
        };
        tokio::join!(futures_util::future::join_all((0..WRITERS).map(write)), working);
        let api = self.shop.proxy.coordinator_api();
        until("all rollbacks are done", async || {
            let locks = api.locks("").unwrap();
            if locks.is_empty() { Ok(()) } else { Err(locks) }
        })
        .await;
        committed.get()
    }

    /// Waits until some more orders have finished.
    pub(crate) async fn go_on(&self) {
        let wanted = self.finished.get() + WRITERS;
        until("the writers go on", async || (self.finished.get() >= wanted).then_some(()).ok_or("not yet"))
            .await;
    }

    pub(crate) fn slowest(&self) -> Duration {
        self.slowest.get()
    }

    /// Half of the writers prepare their statements. Returns whether the order has committed.
    async fn place(&self, session: &mut Session, writer: usize, round: usize) -> Result<bool, ServerError> {
        let (xid, mut in_block) = (session.query("SELECT atone_create()").await?.concat().concat(), false);
        for statement in (self.order)(writer, round).split("; ") {
            let tagged = format!("{statement} /*atone_xid='{xid}'*/");
            let result = match writer < WRITERS / 2 || !statement.contains(' ') {
                true => session.query(&tagged).await.map(drop),
                false => session.execute(&tagged).await,
            };
            result.map_err(|(code, why)| (code, format!("{why}, at {statement}")))?;
            in_block = statement == "BEGIN" || in_block && statement != "COMMIT";
            if !in_block {
                tokio::time::sleep(PAUSE).await;
            }
        }
        let commits = !(round + writer).is_multiple_of(self.undo_every);
        let status = session
            .query(&format!("SELECT atone_{}('{xid}')", if commits { "commit" } else { "rollback" }))
            .await?;
        assert_ne!(status, [["blocked"]], "{:?}", self.shop.proxy.coordinator_api().transaction(&xid));
        Ok(commits)
    }
}
