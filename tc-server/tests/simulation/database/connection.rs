//! A client connection to the database model. Each command travels, runs, and may lose its reply.

use super::{Branch, Database, Image, Lock, Published, ROW_LOCK_WAIT, Refused, Undo, Value, ZOMBIE_AFTER};
use atone_protocol::Xid;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A connection with an open local transaction. The server notices a drop only after a delay.
pub(crate) struct Connection {
    pub(super) database: Arc<Database>,
    pub(super) proxy: usize,
    pub(super) session: u64,
    /// The primary that it is connected to.
    pub epoch: u64,
    pub(super) ended: bool,
}

impl Connection {
    /// Another connection to the same database.
    pub(crate) async fn beside(&self) -> Result<Self, Refused> {
        self.database.begin(self.proxy).await
    }

    async fn request<T: Send + 'static>(
        &self,
        command: impl FnOnce(Arc<Database>, u64) -> BoxFuture<'static, Result<T, Refused>>,
    ) -> Result<T, Refused> {
        let command = command(Arc::clone(&self.database), self.session);
        self.database.request(self.proxy, Some(self.epoch), command).await
    }

    /// Locks a row and reads it.
    pub(crate) async fn lock(&self, row: usize) -> Result<Value, Refused> {
        self.request(|db, session| {
            Box::pin(async move {
                db.lock(session, Lock::Row(row), ROW_LOCK_WAIT).await?;
                let state = db.state();
                let own = state.sessions.get(&session).ok_or(Refused::Lost)?;
                Ok(own.rows.get(&row).unwrap_or(&state.rows[row]).clone())
            })
        })
        .await
    }

    /// Writes a row that is locked.
    pub(crate) async fn write(&self, row: usize, value: Value) -> Result<(), Refused> {
        self.request(|db, session| {
            Box::pin(async move {
                let mut state = db.state();
                let own = state.sessions.get_mut(&session).ok_or(Refused::Lost)?;
                own.rows.insert(row, value);
                Ok(())
            })
        })
        .await
    }

    /// Inserts a message into the outbox.
    pub(crate) async fn publish(&self, id: Xid, message: Published, waiting: bool) -> Result<(), Refused> {
        self.request(|db, session| {
            Box::pin(async move {
                let mut state = db.state();
                state.sessions.get_mut(&session).ok_or(Refused::Lost)?.messages.push((id, message, waiting));
                Ok(())
            })
        })
        .await
    }

    /// Reads all rows as of one moment.
    pub(crate) async fn read(&self) -> Result<Vec<Value>, Refused> {
        self.request(|db, _| Box::pin(async move { Ok(db.state().rows.clone()) })).await
    }

    /// Sends the undo record and the COMMIT in one message. If the record is refused, nothing is committed.
    pub(crate) async fn commit_with(
        &self,
        branch: Branch,
        images: Vec<Image>,
        anyway: bool,
    ) -> Result<(), Refused> {
        self.request(|db, session| {
            Box::pin(async move {
                // Wait for an uncommitted insert of the same key.
                db.lock(session, Lock::Undo(branch), Duration::from_secs(60)).await?;
                if db.record(session, branch)?.is_some() && !anyway {
                    return Err(Refused::No);
                }
                if db.record(session, branch)?.is_none() {
                    db.set_record(session, branch, Some(Undo::Normal(images)))?;
                }
                db.commit(session, Some(branch))
            })
        })
        .await
    }

    /// Sends the row for the undo table and the PREPARE in one message. Only the checker reads the images.
    pub(crate) async fn prepare_with(&self, branch: Branch, images: Vec<Image>) -> Result<(), Refused> {
        self.request(|db, session| {
            Box::pin(async move {
                db.lock(session, Lock::Undo(branch), Duration::from_secs(60)).await?;
                if db.record(session, branch)?.is_some() {
                    return Err(Refused::No);
                }
                db.set_record(session, branch, Some(Undo::Normal(images)))?;
                db.prepare(session, branch)
            })
        })
        .await
    }

    /// Commits.
    pub(crate) async fn commit(mut self, of: Option<Branch>) -> Result<(), Refused> {
        let done = self.request(|db, session| Box::pin(async move { db.commit(session, of) })).await;
        self.ended = done.is_ok();
        done
    }

    /// Rolls back.
    pub(crate) async fn roll_back(mut self) {
        let undone = self.request(|db, session| {
            Box::pin(async move {
                db.end(session);
                Ok(())
            })
        });
        self.ended = undone.await.is_ok();
    }

    /// The guard insert. It waits for an uncommitted insert of the same key. Returns true if it inserted the guard.
    pub(crate) async fn guard(&self, branch: Branch) -> Result<bool, Refused> {
        self.request(|db, session| {
            Box::pin(async move {
                while db.lock(session, Lock::Undo(branch), ZOMBIE_AFTER).await == Err(Refused::No) {
                    let blocker = db.state().locks.get(&Lock::Undo(branch)).copied();
                    db.env.log(|| format!("{}: ends a dead client's session", db.name()));
                    blocker.into_iter().for_each(|blocker| db.end(blocker));
                }
                if db.record(session, branch)?.is_some() {
                    return Ok(false);
                }
                let now = db.state().next;
                db.set_record(session, branch, Some(Undo::Guard(now)))?;
                Ok(true)
            })
        })
        .await
    }

    /// The undo record, whose key is locked.
    pub(crate) async fn record(&self, branch: Branch) -> Result<Option<Undo>, Refused> {
        self.request(|db, session| Box::pin(async move { db.record(session, branch) })).await
    }

    /// Changes the undo record, whose key is locked.
    pub(crate) async fn set_record(&self, branch: Branch, undo: Option<Undo>) -> Result<(), Refused> {
        self.request(|db, session| Box::pin(async move { db.set_record(session, branch, undo) })).await
    }
}

impl Drop for Connection {
    /// The server ends the session after a delay. Commands that were already sent still run.
    fn drop(&mut self) {
        if self.ended || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (database, session) = (Arc::clone(&self.database), self.session);
        let late = match database.env.faults_stopped() {
            true => database.env.ms(1..50),
            false => database.env.ms(1..4_000),
        };
        tokio::spawn(async move {
            sleep(late).await;
            database.end(session);
        });
    }
}
