//! The tasks that the coordinator assigns to a proxy, and the undo of an AT branch.

use super::Proxy;
use crate::bugs::Bug;
use crate::database::{Branch, Image, Refused, Undo, Writer};
use atone_protocol::{Task, TaskKind, TaskOutcome};
use std::time::Duration;
use tokio::time::sleep;

impl Proxy {
    pub(super) async fn perform(&self, task: Task) {
        let of = (task.xid, task.branch);
        let Some(database) = self.databases.iter().position(|db| db.name() == task.resource) else { return };
        let resolved = |(committed, epoch)| {
            (if committed { TaskOutcome::Committed } else { TaskOutcome::Guarded }, epoch)
        };
        let done = match task.kind {
            TaskKind::Resolve => self.resolve(of, database).await.map(resolved),
            TaskKind::ResolveXa => self.resolve_xa(of, database).await.map(resolved),
            TaskKind::CommitXa => self.commit_xa(of, database).await,
            TaskKind::RollBackXa => self.roll_back_xa(of, database).await,
            TaskKind::Forget => {
                self.databases[database].forget(self.number, of).await.map(|epoch| (TaskOutcome::Done, epoch))
            }
            TaskKind::RollBack | TaskKind::Restore | TaskKind::Keep => self.undo(of, database, task.id).await,
            TaskKind::Release | TaskKind::Discard => {
                let settled = self.settle(database, task.xid, task.kind == TaskKind::Release).await;
                settled.map(|epoch| (TaskOutcome::Done, epoch))
            }
            TaskKind::Inspect { .. } | TaskKind::Operate => return,
        };
        let (outcome, epoch) = done.unwrap_or((TaskOutcome::Retry("not now".to_owned()), 0));
        self.report(of, task.id, outcome, epoch);
    }

    fn report(&self, of: Branch, task: atone_protocol::TaskId, outcome: TaskOutcome, epoch: u64) {
        if let TaskOutcome::Blocked(why) = &outcome {
            self.env.violate(|| format!("the undo of {} is blocked: {why}", Writer::Branch(of.0, of.1)));
        }
        if !matches!(outcome, TaskOutcome::Retry(_)) {
            self.checker.reports(of);
        }
        let primary = self.primary(epoch);
        self.client.send(move |leader, id| leader.report(id, task, outcome, &primary));
    }

    /// Another branch of the transaction in this database, if there is one.
    fn another(&self, of: Branch, database: usize) -> Branch {
        let other = |(key, undo): (&Branch, &Undo)| {
            (key.0 == of.0 && *key != of && matches!(undo, Undo::Normal(_))).then_some(*key)
        };
        self.databases[database].inspect(|_, undo| undo.iter().find_map(other)).unwrap_or(of)
    }

    /// Undoes a branch in one local transaction.
    async fn undo(
        &self,
        of: Branch,
        database: usize,
        task: atone_protocol::TaskId,
    ) -> Result<(TaskOutcome, u64), Refused> {
        let connection = self.databases[database].begin(self.number).await?;
        let epoch = connection.epoch;
        let of = if self.env.has(Bug::AnyOrder) { self.another(of, database) } else { of };
        if self.env.has(Bug::NoGuard) {
            let record = connection.record(of).await?;
            if record.is_none() {
                connection.roll_back().await;
                return Ok((TaskOutcome::Done, epoch));
            }
        }
        if !connection.guard(of).await?
            && let Some(Undo::Normal(images)) = connection.record(of).await?
        {
            for Image { row, before, after } in images {
                let now = connection.lock(row).await?;
                let own = Writer::Branch(of.0, of.1);
                if self.env.mix.is_counter_update(own, row) {
                    let subtracted = now.into_iter().filter(|by| *by != own).collect();
                    connection
                        .write(row, if self.env.has(Bug::CounterRestoresImage) { before } else { subtracted })
                        .await?;
                    continue;
                }
                if now == before {
                    continue;
                }
                if now != after {
                    connection.roll_back().await;
                    let why = format!("row {row} is {now:?}, and was left as {after:?}");
                    return Ok((TaskOutcome::Blocked(why), epoch));
                }
                connection.write(row, before).await?;
            }
            connection.set_record(of, Some(Undo::Undone)).await?;
        }
        if self.env.has(Bug::DoneBeforeUndone) {
            self.report(of, task, TaskOutcome::Done, epoch);
            sleep(Duration::from_millis(30)).await;
        }
        connection.commit(Some(of)).await?;
        Ok((TaskOutcome::Done, epoch))
    }
}
