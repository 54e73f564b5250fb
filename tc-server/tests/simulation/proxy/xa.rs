//! XA branches. It follows the proxy's `txn::xa` and `phase_two::xa` modules.

use super::{Ended, Proxy};
use crate::bugs::Bug;
use crate::client::BUDGET;
use crate::database::{Branch, Connection, Image, Refused, Undo};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::targets::TargetRequest;
use atone_protocol::{Lineage, TaskOutcome, TxStatus};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often the list of prepared transactions is read while a guard insert waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

impl Proxy {
    /// Phase one, after the writes: lock check, Register, a row in the undo table, prepare, branch report.
    pub(super) async fn prepare(
        &self,
        connection: Connection,
        of: Branch,
        database: usize,
        images: Vec<Image>,
    ) -> Ended {
        let rows: Vec<usize> = images.iter().map(|image| image.row).collect();
        let check = self.check(Some(of.0), database, &rows);
        if !self.env.has(Bug::XaWithoutCheck) && !self.passes(check).await {
            connection.roll_back().await;
            return Ended::Failed;
        }
        let (resource, lineage) = (self.databases[database].name(), Lineage::new(database as u64 + 1));
        let register = TargetRequest::Xa {
            xid: of.0,
            branch: of.1,
            resource,
            lineage,
            session: of.1.as_u64(),
            writes: Vec::new(),
        };
        let answer = self.call(Request::Target(register), BUDGET).await;
        if !matches!(answer, Some(Answer::Registered(_))) {
            return self.give_up(connection, (of, database), answer).await;
        }
        self.stall().await;
        let prepared = connection.prepare_with(of, images).await;
        self.finish_commit(prepared, of, (database, true), connection).await
    }

    /// Returns whether a branch is prepared, and on which primary. If it is not, it never will be.
    pub(super) async fn resolve_xa(&self, of: Branch, database: usize) -> Result<(bool, u64), Refused> {
        let listed = async {
            loop {
                let (prepared, epoch) = self.databases[database].prepared(self.number).await?;
                if prepared.contains(&of) {
                    return Ok((true, epoch));
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let guarded = async {
            sleep(POLL_INTERVAL).await;
            self.resolve(of, database).await
        };
        tokio::select! {
            resolved = listed => resolved,
            resolved = guarded => resolved,
        }
    }

    pub(super) async fn commit_xa(&self, of: Branch, database: usize) -> Result<(TaskOutcome, u64), Refused> {
        let epoch = self.databases[database].finish_prepared(self.number, of, true).await?;
        self.databases[database].forget(self.number, of).await?;
        Ok((TaskOutcome::Done, epoch))
    }

    /// Rolls a branch back, and makes sure that it is not prepared later.
    pub(super) async fn roll_back_xa(
        &self,
        of: Branch,
        database: usize,
    ) -> Result<(TaskOutcome, u64), Refused> {
        let database = &self.databases[database];
        database.finish_prepared(self.number, of, false).await?;
        let guarded = async {
            let connection = database.begin(self.number).await?;
            let outcome = match connection.guard(of).await?
                || matches!(connection.record(of).await?, Some(Undo::Guard(_)))
            {
                true => TaskOutcome::Done,
                false => TaskOutcome::Blocked("it seems to be committed outside Atone".to_owned()),
            };
            let epoch = connection.epoch;
            connection.commit(Some(of)).await.map(|()| (outcome, epoch))
        };
        let prepared_late = async {
            loop {
                sleep(POLL_INTERVAL).await;
                // The next round tries again.
                let _ = database.finish_prepared(self.number, of, false).await;
            }
        };
        tokio::select! {
            done = guarded => done,
            never = prepared_late => never,
        }
    }

    /// Finishes the decided branches that two rounds have found prepared, forever.
    pub(super) async fn sweep_prepared(self: Arc<Self>, database: usize) {
        let mut seen = Vec::new();
        loop {
            sleep(SWEEP_INTERVAL).await;
            let Ok((now, _)) = self.databases[database].prepared(self.number).await else { continue };
            let before = std::mem::replace(&mut seen, now);
            for of in before.into_iter().filter(|of| seen.contains(of)) {
                // The next round tries again.
                let _ = match self.call(Request::StatusOf { xid: of.0 }, BUDGET).await {
                    Some(Answer::Status(TxStatus::Committed, _)) => {
                        self.commit_xa(of, database).await.map(drop)
                    }
                    Some(Answer::Status(status, _))
                        if status != TxStatus::Active || self.env.has(Bug::SweepUndecided) =>
                    {
                        self.databases[database].finish_prepared(self.number, of, false).await.map(drop)
                    }
                    Some(_) | None => continue,
                };
            }
        }
    }
}
