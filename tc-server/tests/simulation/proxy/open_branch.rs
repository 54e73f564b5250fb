//! A branch whose service responds before it commits. It follows the proxy's `txn::open_branch` module.

use super::{Ended, Proxy, Reservations};
use crate::bugs::Bug;
use crate::database::Branch;
use atone_protocol::open_branches::{BranchEnd, OpenBranch};
use futures_util::future::maybe_done;
use std::pin::pin;
use tokio::sync::oneshot;
use tokio::time::sleep;

impl Proxy {
    /// Writes a row, signals `responded`, and ends the local transaction later.
    pub(crate) async fn late_branch(
        &self,
        of: Branch,
        (database, row): (usize, usize),
        responded: oneshot::Sender<()>,
    ) {
        let branch =
            OpenBranch { key: of, resource: self.databases[database].name(), session: of.1.as_u64() };
        let (mut open, rows) = (pin!(maybe_done(self.client.open_branch(branch))), [row]);
        let waits = !self.env.has(Bug::ReplyBeforeOpen);
        let beside = async {
            if waits {
                open.as_mut().await;
            }
        };
        let mut reservations = Reservations::new(self, Some(of.0), of.1.as_u64());
        let (written, ()) = tokio::join!(self.write_rows(of, database, &rows, &mut reservations), beside);
        let Some(written) = written.filter(|_| open.as_mut().output_mut().is_none_or(|opened| *opened))
        else {
            return self.client.close_branch(of, BranchEnd::Completed).await;
        };
        self.checker.branch_committed(of, vec![(database, row)]);
        let _ = responded.send(());
        open.await;
        sleep(self.env.ms(if self.env.with_percent(15) { 500..4_000 } else { 1..100 })).await;
        let end = match self.env.random(0..20) {
            0 => {
                drop(written);
                BranchEnd::Lost
            }
            1..4 => {
                written.0.roll_back().await;
                BranchEnd::RolledBack
            }
            _ => match self.phase_one(of, database, written).await {
                Ended::Committed | Ended::Unknown => BranchEnd::Completed,
                Ended::Failed => BranchEnd::RolledBack,
            },
        };
        if !self.checker.awaited.ended(of) && end == BranchEnd::RolledBack {
            self.checker.withdrawn(of);
        }
        self.client.close_branch(of, end).await;
    }
}
