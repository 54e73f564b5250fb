//! Prepared transactions. One belongs to no connection, and keeps its locks through a crash.

use super::{Branch, Commit, Database, Refused};
use std::sync::Arc;

impl Database {
    /// Detaches a session from its connection.
    pub(super) fn prepare(&self, session: u64, branch: Branch) -> Result<(), Refused> {
        let mut state = self.state();
        let (changes, detached) = (state.sessions.remove(&session).ok_or(Refused::Lost)?, state.next);
        state.next += 1;
        state.sessions.insert(detached, changes);
        state.locks.values_mut().filter(|holder| **holder == session).for_each(|holder| *holder = detached);
        state.prepared.insert(branch, detached);
        state.commits.push(Commit { of: Some(branch), prepares: true, ..Commit::default() });
        drop(state);
        self.checker.prepared(branch);
        Ok(())
    }

    /// The branches that are prepared now.
    pub(crate) fn prepared_now(&self) -> Vec<Branch> {
        self.state().prepared.keys().copied().collect()
    }

    /// Lists the prepared branches. Also returns the primary that it ran on.
    pub(crate) async fn prepared(self: &Arc<Self>, proxy: usize) -> Result<(Vec<Branch>, u64), Refused> {
        let me = Arc::clone(self);
        self.request(proxy, None, async move { Ok((me.prepared_now(), me.epoch().ok_or(Refused::Lost)?)) })
            .await
    }

    /// Commits or rolls back a branch, if it is prepared. Returns the primary that it ran on.
    pub(crate) async fn finish_prepared(
        self: &Arc<Self>,
        proxy: usize,
        branch: Branch,
        commit: bool,
    ) -> Result<u64, Refused> {
        let me = Arc::clone(self);
        let finish = async move {
            let epoch = me.epoch().ok_or(Refused::Lost)?;
            let prepared = me.state().prepared.remove(&branch);
            match prepared {
                Some(session) if commit => me.commit(session, Some(branch))?,
                Some(session) => me.end(session),
                None => {}
            }
            Ok(epoch)
        };
        self.request(proxy, None, finish).await
    }
}
