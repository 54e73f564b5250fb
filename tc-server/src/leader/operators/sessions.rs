//! Asks the proxies for their client sessions, or to end one. The leader stores nothing about them.

use crate::leader::{Leader, proxies::SessionId};
use atone_protocol::SESSION_REQUESTS;
use atone_protocol::activity::{SessionInfo, SessionRequest};
use atone_protocol::messages::ToProxy;
use futures_util::future::join_all;
use std::time::Duration;

/// How long a proxy may take.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The replies of all proxies.
#[derive(Default)]
pub struct Sessions {
    pub found: Vec<SessionInfo>,
    /// The proxies that did not reply, or whose release cannot.
    pub missing: Vec<String>,
}

impl Leader {
    /// Lists the sessions of all proxies. With `kill`, ends the one with this resource and connection id, and lists
    /// only that.
    pub async fn sessions(&self, kill: Option<(String, u64)>) -> Sessions {
        let mut replies = Vec::new();
        {
            let memory = &mut *self.memory();
            let requests = &mut memory.session_requests;
            let number = requests.begin();
            for (id, proxy) in &memory.proxies.sessions {
                if kill.as_ref().is_some_and(|(resource, _)| !proxy.resources.contains_key(resource)) {
                    continue;
                }
                let request = ToProxy::Sessions(SessionRequest { id: number, kill: kill.clone() });
                let replied = requests
                    .expect(*id, proxy.version >= SESSION_REQUESTS && proxy.outbox.try_send(request).is_ok());
                let name = proxy.name.clone();
                replies.push(async move { (name, tokio::time::timeout(TIMEOUT, replied).await) });
            }
        }
        let mut all = Sessions::default();
        for (proxy, reply) in join_all(replies).await {
            match reply {
                Ok(Ok(mut found)) => {
                    found.iter_mut().for_each(|session| session.origin.proxy.clone_from(&proxy));
                    all.found.append(&mut found);
                }
                Ok(Err(_)) | Err(_) => all.missing.push(proxy),
            }
        }
        all
    }

    /// Handles a proxy's reply.
    pub fn report_sessions(&self, proxy: SessionId, request: u64, sessions: Vec<SessionInfo>) {
        self.memory().session_requests.deliver(proxy, request, sessions);
    }
}
