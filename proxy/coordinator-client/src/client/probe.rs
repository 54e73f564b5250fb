//! One-off connections that check whether a coordinator would accept a proxy.
//!
//! A *hello* is the first message of a proxy's stream, with its name, its tenant and its databases. `probe` asks one node, for
//! `atone doctor`. `accepts` looks for the leader, and asks it about the databases that a proxy is about to serve.

use super::ClientOptions;
use super::connection::{endpoint, hello};
use atone_protocol::dyn_future;
use atone_protocol::embedded::{Embedded, Hello};
use atone_protocol::log_position::LogPosition;
use atone_protocol::tls::{self, Tls};
use atone_protocol::wire::coordinator_client::CoordinatorClient;
use atone_protocol::{BLOCKED, LEADER, LOG, wire};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Code;
use tonic::metadata::MetadataMap;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a successful probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probed {
    /// `None` if the node is the leader. Otherwise the leader's address, or empty if there is no leader.
    pub leader: Option<String>,
    /// Seconds by which its clock is ahead of ours, if it sent the time.
    pub ahead: Option<i64>,
    /// Its log position, if it is the leader.
    pub log: Option<LogPosition>,
    /// The tenant's blocked rollbacks, if it is the leader.
    pub blocked: u64,
}

/// Sends a hello without databases and disconnects. The error says why a proxy would be refused.
#[dyn_future]
pub async fn probe(address: &str, tls: Option<Arc<Tls>>, tenant: &str) -> Result<Probed, String> {
    let hello = hello("atone doctor", Vec::new(), tenant);
    send_hello(address, tls, hello).await.map_err(|unfit| match unfit {
        HelloError::Refused(why) | HelloError::Unreachable(why) => why,
    })
}

/// Checks whether the leader would accept a proxy with these databases, and returns its log position. Returns
/// `Ok(None)` if no leader answers.
#[dyn_future]
pub async fn accepts(
    options: &ClientOptions,
    embedded: Option<&Embedded>,
) -> Result<Option<LogPosition>, String> {
    if let Some(coordinator) = embedded {
        let hello = Hello {
            version: atone_protocol::VERSION,
            proxy: options.proxy.clone(),
            resources: options.resources.clone(),
            tenant: options.tenant.clone(),
        };
        let stream = coordinator(hello).await.map_err(|status| status.message().to_owned())?;
        return Ok(Some(stream.log));
    }

    // Try each address once, and follow redirects to the leader.
    let mut rest = options.coordinators.clone();
    let mut requested = BTreeSet::new();
    while let Some(address) = rest.pop() {
        if !requested.insert(address.clone()) {
            continue;
        }
        let hello = hello(&options.proxy, options.resources.clone(), &options.tenant);
        match send_hello(&address, options.tls.clone(), hello).await {
            Ok(Probed { leader: None, log, .. }) => return Ok(log),
            Ok(Probed { leader, .. }) => rest.extend(leader.filter(|leader| !leader.is_empty())),
            Err(HelloError::Refused(why)) => return Err(why),
            Err(HelloError::Unreachable(_)) => {}
        }
    }
    Ok(None)
}

/// Why a hello failed.
enum HelloError {
    /// The coordinator refused it for this reason.
    Refused(String),
    /// The coordinator was unreachable, or failed for another reason.
    Unreachable(String),
}

async fn send_hello(
    address: &str,
    tls: Option<Arc<Tls>>,
    hello: wire::ProxyMessage,
) -> Result<Probed, HelloError> {
    let endpoint = endpoint(address).map_err(HelloError::Unreachable)?;
    let mut client = CoordinatorClient::new(tls::channel(&endpoint, tls));
    let hello = wire::FromProxy { messages: vec![hello] };
    match tokio::time::timeout(TIMEOUT, client.session(tokio_stream::once(hello))).await {
        Ok(Ok(response)) => {
            let metadata = response.metadata();
            let log = metadata.get(LOG).and_then(|log| LogPosition::read(log.to_str().ok()?));
            let blocked = metadata.get(BLOCKED).and_then(|count| count.to_str().ok()?.parse().ok());
            Ok(Probed { leader: None, ahead: ahead(metadata), log, blocked: blocked.unwrap_or(0) })
        }
        Ok(Err(status)) => match status.metadata().get(LEADER).and_then(|leader| leader.to_str().ok()) {
            Some(leader) => {
                let leader = Some(leader.to_owned());
                let ahead = ahead(status.metadata());
                Ok(Probed { leader, ahead, log: None, blocked: 0 })
            }
            None if matches!(
                status.code(),
                Code::AlreadyExists | Code::FailedPrecondition | Code::PermissionDenied
            ) =>
            {
                Err(HelloError::Refused(tls::reason(&status)))
            }
            None => Err(HelloError::Unreachable(tls::reason(&status))),
        },
        Err(_) => Err(HelloError::Unreachable(format!("no answer within {} s", TIMEOUT.as_secs()))),
    }
}

/// The seconds by which the coordinator's clock is ahead of ours. Every HTTP response has a `date` header, accurate to a second.
fn ahead(metadata: &MetadataMap) -> Option<i64> {
    let theirs =
        jiff::fmt::rfc2822::parse(metadata.get("date")?.to_str().ok()?).ok()?.timestamp().as_second();
    let ours = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs();
    Some(theirs - i64::try_from(ours).ok()?)
}
