//! Loads in a global transaction, as a proxy of 0.7.0 reports them during a rolling upgrade.

use super::Proxy;
use crate::bugs::Bug;
use crate::checker::key;
use crate::client::BUDGET;
use crate::database::Value;
use atone_protocol::Xid;
use atone_protocol::dependencies::{Dependencies, Dependency};
use atone_protocol::messages::{Answer, Request};
use atone_proxy_coordinator_client::view::{BranchState, Changes, RowSet, Seen, Window};
use tokio::time::sleep;

/// How long a commit waits for the writers of its loads.
const COMMIT_WAIT_MS: u64 = 2_000;

impl Proxy {
    /// Reads a row by its key. The client gets it once the coordinator has logged the dependencies on its writers.
    pub(crate) async fn load(&self, xid: Xid, database: usize, row: usize) -> Option<Value> {
        let resource = self.databases[database].name();
        let window = Window::since(self.client.view.now());
        let connection = self.databases[database].begin(self.number).await.ok()?;
        let read = connection.read().await;
        connection.roll_back().await;
        let value = read.ok()?[row].clone();
        // The result may be long.
        sleep(self.env.ms(0..200)).await;

        let key = key(row);
        let rows = [key.clone()];
        let writers = match self
            .client
            .look(&resource, |view| {
                view.seen_in(window, Some(xid), Changes::Storable, &RowSet::of_keys(&rows))
            })
            .await?
        {
            Seen::Branches(mut seen) => {
                seen.retain(|one| {
                    one.state == BranchState::Undecided || !self.env.has(Bug::UndoneLoadForgotten)
                });
                seen.iter().map(|one| Some(one.branch.xid)).collect()
            }
            Seen::Incomplete => vec![None],
        };
        if writers.is_empty() {
            return Some(value);
        }
        let dependency = |writer| Dependency { writer, resource: resource.clone(), statement: String::new() };
        let reads = Dependencies { xid, reads: writers.into_iter().map(dependency).collect() };
        let request = if self.env.has(Bug::LoadYields) {
            Request::Depend(reads)
        } else {
            Request::DependFirmly(reads, COMMIT_WAIT_MS)
        };
        (self.call(request, BUDGET).await? == Answer::Done).then_some(value)
    }
}
