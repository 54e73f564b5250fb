//! Lists and finishes the prepared transactions of XA branches, as the service account.
//!
//! It also finds out whether a client's statement waits for a lock of a prepared branch, and whose branch that is. Such a lock
//! lasts until the branch's global transaction is decided. The *lineage* is the database's random identity.

use super::{Backend, Side};
use crate::BackendError;
use atone_protocol::{BranchId, Lineage, Xid, dyn_future};
use aws_lc_rs::hmac;
use std::{
    fmt,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

/// How long a result of the query for lock waits is reused. InnoDB refreshes its lock tables only after a pause of
/// 100 ms between queries.
const WAITS_FRESH: Duration = Duration::from_millis(120);

/// The name of a prepared branch in its database: `atone-BRANCH-XID-TAG`, in 64 characters.
///
/// Every account can list prepared transactions, and whoever has an xid may decide it. So the xid is encrypted with the lineage,
/// which only the service account can read. That encryption is an XOR with a keyed hash of the branch id. `TAG` is a keyed
/// checksum, which tells our names from those of other databases and applications.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XaName(String);

impl XaName {
    fn new(lineage: Lineage, xid: Xid, branch: BranchId) -> Self {
        let hidden = xid.as_u128() ^ hash(lineage, branch, &[]);
        let tag = hash(lineage, branch, &hidden.to_be_bytes()) as u32;
        Self(format!("atone-{branch}-{hidden:032x}-{tag:08x}"))
    }

    /// The branch with this name, if it is one of ours.
    fn parse(lineage: Lineage, name: &str) -> Option<(Xid, BranchId)> {
        let mut parts = name.strip_prefix("atone-")?.split('-');
        let branch = parts.next()?.parse().ok()?;
        let hidden = u128::from_str_radix(parts.next()?, 16).ok()?;
        let xid = Xid::from_u128(hidden ^ hash(lineage, branch, &[]));
        (Self::new(lineage, xid, branch).0 == name).then_some((xid, branch))
    }
}

/// As an SQL literal.
impl fmt::Display for XaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'", self.0)
    }
}

/// The first 128 bits of an HMAC of the branch id and `more`, with the lineage as its key.
fn hash(lineage: Lineage, branch: BranchId, more: &[u8]) -> u128 {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &lineage.as_u64().to_be_bytes());
    let tag = hmac::sign(&key, &[&branch.as_u64().to_be_bytes(), more].concat());
    u128::from_be_bytes(std::array::from_fn(|at| tag.as_ref()[at]))
}

/// The prepared transaction that a statement of a global transaction waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    /// A branch of the same global transaction. That keeps its lock until the decision, so the caller fails the statement at
    /// once.
    Own,
    /// Another one, or the server does not tell which. The caller lets the statement wait, up to a time limit.
    Other,
}

/// The xids of the prepared transactions that may hold a lock. `None` stands for a transaction that is not ours.
type PossibleHolders = Vec<Option<Xid>>;

/// A connection's wait for a lock of a prepared transaction.
struct Wait {
    connection: u64,
    holders: PossibleHolders,
}

/// A result of the query for lock waits.
struct CachedWaits {
    /// When the query ran.
    ran: Range<Instant>,
    waits: Vec<Wait>,
}

/// The last result of the query for lock waits.
#[derive(Default)]
pub(super) struct WaitCache(tokio::sync::Mutex<Option<CachedWaits>>);

impl Backend {
    pub fn xa_name(&self, xid: Xid, branch: BranchId) -> XaName {
        XaName::new(self.lineage(), xid, branch)
    }

    /// Fails if the mode needs prepared transactions, and the server cannot run them.
    pub(super) async fn check_xa(&self) -> Result<(), BackendError> {
        match &self.side {
            _ if !self.mode().may_prepare() => Ok(()),
            Side::MySql(mysql) => mysql.check_xa().await,
            Side::Postgres(postgres) => postgres.check_xa().await,
        }
    }

    /// Our prepared branches, and the *identity* of the primary that has listed them. That is a text which changes with a
    /// failover.
    #[dyn_future]
    pub async fn prepared(&self) -> Result<(Vec<(Xid, BranchId)>, Arc<str>), BackendError> {
        let (names, primary) = match &self.side {
            Side::MySql(mysql) => mysql.prepared().await?,
            Side::Postgres(postgres) => postgres.prepared().await?,
        };
        Ok((names.iter().filter_map(|name| XaName::parse(self.lineage(), name)).collect(), primary))
    }

    /// Commits or rolls back a branch, if it is prepared. Returns the primary's identity.
    pub async fn finish_prepared(
        &self,
        xid: Xid,
        branch: BranchId,
        commit: bool,
    ) -> Result<Arc<str>, BackendError> {
        let name = self.xa_name(xid, branch);
        let verb = if commit { "COMMIT" } else { "ROLLBACK" };
        match &self.side {
            Side::MySql(mysql) => mysql.finish_prepared(&name.0, verb).await,
            Side::Postgres(postgres) => postgres.finish_prepared(&name.0, verb).await,
        }
    }

    /// What a connection in the global transaction `xid` waits for, if that is a prepared transaction. `began` is when the
    /// connection's statement started. A cached result from before then is ignored, because it may show the wait of the previous
    /// statement. The answer is then `None`, and the caller, which polls, learns of the wait later.
    #[dyn_future]
    pub async fn prepared_blocker(
        &self,
        connection: u64,
        xid: Xid,
        began: Instant,
    ) -> Result<Option<Blocker>, BackendError> {
        let locks = self.prepared_candidates(connection, began).await?;
        if locks.is_empty() {
            return Ok(None);
        }

        // A wait is `Own` only if every possible holder belongs to `xid`. One such wait is enough.
        let is_own = |holders: &PossibleHolders| {
            !holders.is_empty() && holders.iter().all(|holder| *holder == Some(xid))
        };
        Ok(Some(if locks.iter().any(is_own) { Blocker::Own } else { Blocker::Other }))
    }

    /// Like [`Self::prepared_blocker`]: the other global transactions whose prepared branches the connection waits for. The
    /// search for deadlocks uses them. A lock that several of them may hold is left out, since a wrong guess could show a cycle
    /// that does not exist.
    #[dyn_future]
    pub async fn prepared_holders(
        &self,
        connection: u64,
        xid: Xid,
        began: Instant,
    ) -> Result<Vec<Xid>, BackendError> {
        let mut sole_holders = Vec::new();
        for holders in self.prepared_candidates(connection, began).await? {
            // Apart from `xid` itself, all possible holders must belong to one global transaction.
            let mut others = holders.into_iter().filter(|holder| *holder != Some(xid));
            if let Some(Some(first)) = others.next()
                && others.all(|other| other == Some(first))
            {
                sole_holders.push(first);
            }
        }
        Ok(sole_holders)
    }

    /// For each lock of a prepared transaction that the connection waits for: the transactions that may hold it.
    async fn prepared_candidates(
        &self,
        connection: u64,
        began: Instant,
    ) -> Result<Vec<PossibleHolders>, BackendError> {
        let mut cache = self.prepared_waits.0.lock().await;
        if cache.as_ref().is_none_or(|cached| cached.ran.end.elapsed() >= WAITS_FRESH) {
            let start = Instant::now();
            let waits = self.waits_for_prepared().await?;
            *cache = Some(CachedWaits { ran: start..Instant::now(), waits });
        }
        let Some(cached) = cache.as_ref().filter(|cached| cached.ran.start >= began) else {
            return Ok(Vec::new());
        };
        let own_waits = cached.waits.iter().filter(|wait| wait.connection == connection);
        Ok(own_waits.map(|wait| wait.holders.clone()).collect())
    }

    async fn waits_for_prepared(&self) -> Result<Vec<Wait>, BackendError> {
        let xid = |name: &String| XaName::parse(self.lineage(), name).map(|(xid, _)| xid);
        Ok(match &self.side {
            // InnoDB does not show which prepared transaction holds a lock, so each of them is a possible holder.
            Side::MySql(mysql) => {
                let (names, _primary) = mysql.prepared().await?;
                let xids: Vec<_> = names.iter().map(xid).collect();
                let waiters = if xids.is_empty() { Vec::new() } else { mysql.waiting_for_prepared().await? };
                waiters.into_iter().map(|connection| Wait { connection, holders: xids.clone() }).collect()
            }
            Side::Postgres(postgres) => {
                let waits = postgres.waiting_for_prepared().await?;
                waits
                    .into_iter()
                    .map(|(connection, name)| Wait { connection, holders: vec![xid(&name)] })
                    .collect()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_hides_its_xid_and_belongs_to_one_database() {
        let [ours, other] = [1, 2].map(|number| Lineage::new(number).unwrap());
        let (xid, branch) = (Xid::from_u128(0xabcd_ef01_2345), BranchId::new(7));
        let name = XaName::new(ours, xid, branch).0;
        // A later release must recognize it.
        assert_eq!(name, "atone-0000000000000007-9849131717493700ce3ba149cca8badd-fec1d1e7");
        assert_eq!(XaName::parse(ours, &name), Some((xid, branch)));
        assert_eq!(XaName::parse(other, &name), None);
        for foreign in ["", "atone-", "atone-0000000000000007-zz", &name.replace("07-", "08-"), &name[..63]] {
            assert_eq!(XaName::parse(ours, foreign), None, "{foreign}");
        }
    }
}
