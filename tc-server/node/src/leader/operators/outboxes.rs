//! Asks the proxies for the undelivered messages of their databases. The leader keeps only their counts.
//!
//! A database's *outbox* is the table that holds its messages until they are delivered. `proxy.outbox` is something else: the
//! leader's queue of what it sends to that proxy.

use crate::leader::{Leader, proxies::SessionId};
use atone_protocol::dyn_future;
use atone_protocol::messages::ToProxy;
use atone_protocol::targets::{OutboxList, OutboxRequest};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a proxy may take.
const TIMEOUT: Duration = Duration::from_secs(8);

impl Leader {
    /// Merges the replies of all proxies, oldest message first. The result's `missing` says why the list may be incomplete.
    #[dyn_future]
    pub async fn outboxes(&self, mut request: OutboxRequest) -> OutboxList {
        // Send the request to each proxy that serves a database. `expect` gives the receiver for its reply, which fails at once
        // if the request did not fit into the queue.
        let mut replies = Vec::new();
        {
            let memory = &mut *self.memory();
            let requests = &mut memory.outbox_requests;
            request.id = requests.begin();
            let proxies = memory.proxies.sessions.iter();
            for (id, proxy) in proxies.filter(|(_, p)| !p.resources.is_empty()) {
                let replied =
                    requests.expect(*id, proxy.outbox.try_send(ToProxy::Outbox(request.clone())).is_ok());
                let name = proxy.name.clone();
                replies.push(async move { (name, tokio::time::timeout(TIMEOUT, replied).await) });
            }
        }
        let missing = self.unserved_databases().into_iter().map(|problem| problem.message).collect();
        let mut all = OutboxList { missing, ..OutboxList::default() };
        for (proxy, reply) in join_all(replies).await {
            match reply {
                Ok(Ok(mut list)) => {
                    all.entries.append(&mut list.entries);
                    all.missing.append(&mut list.missing);
                }
                Ok(Err(_)) | Err(_) => all.missing.push(format!("proxy {proxy} did not reply")),
            }
        }
        // Several proxies may serve one database.
        let mut seen = BTreeSet::new();
        all.entries.retain(|entry| seen.insert((entry.resource.clone(), entry.id.clone())));
        all.entries.sort_by_key(|entry| std::cmp::Reverse(entry.age_ms));
        all
    }

    /// Handles a proxy's reply to a request, or its own measurement of an outbox. A measurement counts only if it was made on the
    /// database's primary.
    pub fn report_outbox(&self, proxy: SessionId, list: OutboxList) {
        if let Some(size) = list.measured {
            let proxies = &mut self.memory().proxies;
            if proxies.is_at_primary(proxy, &size.resource)
                && let Some(served) = proxies
                    .sessions
                    .get_mut(&proxy)
                    .and_then(|session| session.resources.get_mut(&size.resource))
            {
                served.outbox = Some((tokio::time::Instant::now(), size.backlogs));
            }
        } else {
            self.memory().outbox_requests.deliver(proxy, list.request, list);
        }
    }
}
