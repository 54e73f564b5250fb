//! Asks the proxies for their client sessions or their coverage, or to end a session. The leader stores nothing about them.
//!
//! *Coverage* is a proxy's count of the writes with and without an xid. The types `Session` and `SessionId` stand for a proxy's
//! stream, and `SessionInfo` for a client's session.

use crate::leader::memory::{Memory, replies::Replies};
use crate::leader::{
    Leader,
    proxies::{Session, SessionId},
};
use atone_protocol::activity::{SessionInfo, SessionRequest};
use atone_protocol::coverage::{CoverageEntry, CoverageList};
use atone_protocol::dyn_future;
use atone_protocol::messages::ToProxy;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a proxy may take.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The replies of all proxies.
pub struct FromProxies<T> {
    pub found: Vec<T>,
    /// The proxies that did not reply.
    pub missing: Vec<String>,
}

/// Sends a request to the proxies for which `request` returns one, given the request's id and the proxy. The returned future
/// collects the replies, and is awaited after the memory's lock is released. `name` is called with each item and the name of its
/// proxy, so that it can record where the item is from.
fn query<T, R: Fn(u64, &Session) -> Option<ToProxy>>(
    (proxies, requests): (&BTreeMap<SessionId, Session>, &mut Replies<Vec<T>>),
    request: R,
    name: fn(&mut T, &str),
) -> impl Future<Output = FromProxies<T>> + use<T, R> {
    let number = requests.begin();
    let mut replies = Vec::new();
    for (id, proxy) in proxies {
        let Some(request) = request(number, proxy) else { continue };

        // If the request could not be sent, `replied` fails at once, and the proxy counts as missing.
        let replied = requests.expect(*id, proxy.outbox.try_send(request).is_ok());
        let name = proxy.name.clone();
        replies.push(async move { (name, tokio::time::timeout(TIMEOUT, replied).await) });
    }
    async move {
        let mut all = FromProxies { found: Vec::new(), missing: Vec::new() };
        for (proxy, reply) in join_all(replies).await {
            match reply {
                Ok(Ok(mut found)) => {
                    found.iter_mut().for_each(|item| name(item, &proxy));
                    all.found.append(&mut found);
                }
                Ok(Err(_)) | Err(_) => all.missing.push(proxy),
            }
        }
        all
    }
}

impl Leader {
    /// Lists the sessions of all proxies. With `kill`, ends the one with this resource and connection id, and lists
    /// only that.
    #[dyn_future]
    pub async fn sessions(&self, kill: Option<(String, u64)>) -> FromProxies<SessionInfo> {
        let request = |id, proxy: &Session| {
            let is_concerned =
                kill.as_ref().is_none_or(|(resource, _)| proxy.resources.contains_key(resource));
            is_concerned.then(|| ToProxy::Sessions(SessionRequest { id, kill: kill.clone() }))
        };
        let replies = {
            let Memory { proxies, session_requests, .. } = &mut *self.memory();
            let name = |session: &mut SessionInfo, proxy: &str| proxy.clone_into(&mut session.origin.proxy);
            query((&proxies.sessions, session_requests), request, name)
        };
        replies.await
    }

    /// Lists the writes that the proxies have counted.
    #[dyn_future]
    pub async fn coverage(&self) -> FromProxies<CoverageEntry> {
        let replies = {
            let Memory { proxies, coverage_requests, .. } = &mut *self.memory();
            let request = |id, _: &Session| Some(ToProxy::Coverage(id));
            query((&proxies.sessions, coverage_requests), request, |_, _| {})
        };
        replies.await
    }

    /// Handles a proxy's reply.
    pub fn report_coverage(&self, proxy: SessionId, list: CoverageList) {
        self.memory().coverage_requests.deliver(proxy, list.request, list.entries);
    }

    /// Handles a proxy's reply.
    pub fn report_sessions(&self, proxy: SessionId, request: u64, sessions: Vec<SessionInfo>) {
        self.memory().session_requests.deliver(proxy, request, sessions);
    }
}
