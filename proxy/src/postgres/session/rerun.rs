//! Statements that may have to be dispatched again: a claim that has taken an undecided job, and a write whose table was mispredicted.

use super::Session;
use crate::backend::Hold;
use crate::postgres::{
    capture::{end_prediction, release_prediction},
    isolation::{Claim, await_sources},
    link::{End, Stop},
    round_trip::{check_counters, send},
    statement::Execution,
};

impl Session {
    /// Dispatches a statement that may need a check right after it: a claim, or a write with sources at `read_committed`.
    pub(super) async fn run_guarded(&mut self, execution: &Execution) -> Result<(), Stop> {
        let Self { link, txn, reads, .. } = self;
        let sources = await_sources(link, txn, reads, execution).await?;
        let claim = Claim::of(link, txn, execution).await?;
        link.proceed()?;
        match claim {
            Some(claim) => self.run_claim(claim, execution).await?,
            None => Box::pin(self.dispatch(execution)).await?,
        }
        // After a misprediction the write was dispatched anew, and checked then.
        match sources {
            Some(sources) if !self.confirm_prediction().await? => {
                sources.check(&mut self.link, &mut self.txn, execution).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Dispatches a claim until it has taken no undecided row.
    async fn run_claim(&mut self, mut claim: Claim, execution: &Execution) -> Result<(), Stop> {
        if !execution.is_simple() {
            self.link.open(execution);
        }
        loop {
            let mut hold = claim.hold(&self.link.resource, self.txn.binding.xid()).await;
            let run = async {
                let before = claim.checkpoint(&mut self.link, &mut self.txn).await?;
                Box::pin(self.dispatch(execution)).await?;
                while !self.link.skips()
                    && self.txn.targets.prediction().is_some()
                    && self.confirm_prediction().await?
                {}
                self.link.proceed()?;
                check_counters(&mut self.link, &mut self.txn).await?;
                Ok::<_, Stop>(before)
            };
            let before = Hold::during(&mut hold, Box::pin(run)).await;
            if let Some(hold) = hold {
                hold.end().await;
            }
            if !claim.takes_back(&mut self.link, &mut self.txn, before?).await? {
                return Ok(());
            } else if !execution.is_simple() {
                self.link.pipeline.rebind(&execution.bind);
                self.link.portals.captured(&execution.bind.portal, None);
            }
        }
    }

    /// Runs the queue. If a write's table was mispredicted, it queues the write again and returns true.
    pub(super) async fn confirm_prediction(&mut self) -> Result<bool, End> {
        release_prediction(&mut self.link, &self.txn);
        send(&mut self.link, &mut self.txn).await?;
        self.retry_if_mispredicted(false).await
    }

    /// Like [`Self::confirm_prediction`], once the queue has run. `synced`: a Sync followed it.
    pub(super) async fn retry_if_mispredicted(&mut self, synced: bool) -> Result<bool, End> {
        let Some(execution) = end_prediction(&mut self.link, &mut self.txn, synced).await? else {
            return Ok(false);
        };
        Box::pin(self.run_statement(&execution)).await.map(|()| true)
    }
}
