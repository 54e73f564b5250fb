//! One-off connections that check whether a coordinator would accept a proxy.

use super::connection::{endpoint, hello};
use super::{ClientOptions, Reached};
use crate::tls::{self, Tls};
use crate::wire::coordinator_client::CoordinatorClient;
use crate::{LEADER, LOG, wire};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Code;
use tonic::metadata::MetadataMap;

const PATIENCE: Duration = Duration::from_secs(3);

/// The result of a successful probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probed {
    /// `None` if the node is the leader. Otherwise the leader's address, or empty if there is no leader.
    pub leader: Option<String>,
    /// Seconds by which its clock is ahead of ours, if it sent the time.
    pub ahead: Option<i64>,
    /// Its log position, if it is the leader.
    pub log: Option<Reached>,
}

/// Sends a hello without databases and disconnects. The error says why a proxy would be refused.
pub async fn probe(address: &str, tls: Option<Arc<Tls>>, tenant: &str) -> Result<Probed, String> {
    let hello = hello("atone doctor", Vec::new(), tenant);
    say(address, tls, hello).await.map_err(|unfit| match unfit {
        Unfit::Refused(why) | Unfit::Unreached(why) => why,
    })
}

/// Checks whether the leader would accept a proxy with these databases, and returns its log position. Returns
/// `Ok(None)` if no leader answers.
pub async fn accepts(options: &ClientOptions) -> Result<Option<Reached>, String> {
    let mut rest = options.coordinators.clone();
    let mut asked = BTreeSet::new();
    while let Some(address) = rest.pop() {
        if !asked.insert(address.clone()) {
            continue;
        }
        let hello = hello(&options.proxy, options.resources.clone(), &options.tenant);
        match say(&address, options.tls.clone(), hello).await {
            Ok(Probed { leader: None, log, .. }) => return Ok(log),
            Ok(Probed { leader, .. }) => rest.extend(leader.filter(|leader| !leader.is_empty())),
            Err(Unfit::Refused(why)) => return Err(why),
            Err(Unfit::Unreached(_)) => {}
        }
    }
    Ok(None)
}

/// Why a hello failed.
enum Unfit {
    /// The coordinator refused it for this reason.
    Refused(String),
    /// The coordinator was unreachable, or failed for another reason.
    Unreached(String),
}

async fn say(address: &str, tls: Option<Arc<Tls>>, hello: wire::ProxyMessage) -> Result<Probed, Unfit> {
    let endpoint = endpoint(address).map_err(Unfit::Unreached)?;
    let mut client = CoordinatorClient::new(tls::channel(&endpoint, tls));
    let hello = wire::FromProxy { messages: vec![hello] };
    match tokio::time::timeout(PATIENCE, client.session(tokio_stream::once(hello))).await {
        Ok(Ok(response)) => {
            let told = response.metadata();
            let log = told.get(LOG).and_then(|log| Reached::read(log.to_str().ok()?));
            Ok(Probed { leader: None, ahead: ahead(told), log })
        }
        Ok(Err(status)) => match status.metadata().get(LEADER).and_then(|leader| leader.to_str().ok()) {
            Some(leader) => {
                let (leader, ahead) = (Some(leader.to_owned()), ahead(status.metadata()));
                Ok(Probed { leader, ahead, log: None })
            }
            None if matches!(
                status.code(),
                Code::AlreadyExists | Code::FailedPrecondition | Code::PermissionDenied
            ) =>
            {
                Err(Unfit::Refused(tls::reason(&status)))
            }
            None => Err(Unfit::Unreached(tls::reason(&status))),
        },
        Err(_) => Err(Unfit::Unreached(format!("no answer within {} s", PATIENCE.as_secs()))),
    }
}

/// Every HTTP response has a `date` header, accurate to a second.
fn ahead(metadata: &MetadataMap) -> Option<i64> {
    let theirs =
        jiff::fmt::rfc2822::parse(metadata.get("date")?.to_str().ok()?).ok()?.timestamp().as_second();
    let ours = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs();
    Some(theirs - i64::try_from(ours).ok()?)
}
