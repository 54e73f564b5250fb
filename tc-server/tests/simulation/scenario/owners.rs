//! An application that owns its transaction, and then dies or only loses its session.

use super::{Scenario, through};
use atone_protocol::owners::{GRACE, Presence, rollback_reason};
use std::sync::Arc;
use tokio::time::sleep;

impl Scenario {
    /// Runs one such transaction. Returns whether it was rolled back for its owner, which must then be dead.
    pub(super) async fn run_owner(self: Arc<Self>) -> bool {
        sleep(self.env.ms(1..5_000)).await;
        let xid = self.env.new_xid();
        let owner = xid.to_string();
        let proxy = self.proxy();
        proxy.report_owner(&owner, Presence::Announced);
        let beginner = Arc::clone(&proxy);
        if through(&proxy, async move { beginner.begin(xid, 2 * GRACE, &xid.to_string()).await }).await
            != Some(true)
        {
            return false;
        }
        // Its locks stop the other clients for long, so it does not always write.
        if self.env.with_percent(30) {
            self.run_branch(xid).await;
        }

        let dies = self.env.with_percent(50);
        proxy.report_owner(&owner, if dies { Presence::ClientEnded } else { Presence::Unknown });
        sleep(GRACE + self.env.ms(1..2_000)).await;
        if !dies {
            self.commit(xid).await;
        }
        let is_abandoned = self.coordinators.leaders().any(|(_, leader)| {
            leader
                .node()
                .read(|state| state.transaction(xid).is_some_and(|tx| tx.reason() == rollback_reason(&owner)))
        });
        if is_abandoned && !dies {
            self.env.violate(|| format!("{xid} is rolled back for its owner, which is alive"));
        }
        is_abandoned
    }
}
