//! The sizes and timeouts of the service account's connection pools.

use crate::Finding;
use atone_proxy_config::{Account, Dialect};
use std::time::Duration;

/// How long to wait for a connection to an unresponsive server.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The server drops the embedded coordinator's lock of a proxy that has been idle this long. Its host may have lost power.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Transactions, single queries and holds each have a pool, so that none can starve another.
const POOLS: usize = 3;
/// Connections outside the pools: the probe of the primary, and the embedded coordinator's lock.
const UNPOOLED: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PoolLimits {
    /// For undos and other transactions of the service account.
    pub transactions: usize,
    /// For single queries, mostly on the catalog.
    pub queries: usize,
    /// For *holds*: the short row locks that make a SKIP LOCKED read skip globally locked rows. See `crate::hold`.
    pub holds: usize,
    /// PostgreSQL: for finishing XA branches. Without such branches it stays unused.
    pub finishers: usize,
    /// An idle connection is closed after this long.
    pub idle: Duration,
}

impl PoolLimits {
    /// Divides the configured number. `allowed` is the server's limit for the account, if it has one.
    pub(crate) fn new(account: &Account, allowed: Option<usize>) -> Self {
        let total = account.max_connections.min(allowed.unwrap_or(usize::MAX));
        let mut limits = Self::divide(total.saturating_sub(UNPOOLED), account.idle_timeout);
        // PostgreSQL finishes XA branches on a pool of its own, which gets half of the holds' share.
        if account.dialect == Dialect::Postgres && account.mode.may_prepare() {
            limits.finishers = (limits.holds / 2).max(1);
            limits.holds = (limits.holds - limits.finishers).max(1);
        }
        // A session that waits for a global lock can do so on the server, by asking for a user-level lock that the service
        // account holds (`service::wait_locks`). One connection keeps all of those locks. It also comes out of the holds' share.
        limits.holds = (limits.holds - 1).max(1);
        limits
    }

    /// Gives each of the three pools about a third. For example, 34 connections are 11 for transactions, 12 for queries and 11
    /// for holds.
    fn divide(total: usize, idle: Duration) -> Self {
        let total = total.max(POOLS);
        let holds = total / POOLS;
        let transactions = (total - holds) / 2;
        Self { transactions, queries: total - holds - transactions, holds, finishers: 1, idle }
    }

    /// What an operator should know about the server's limit for the account.
    pub(crate) fn diagnose_connection_limit(
        name: &str,
        account: &Account,
        allowed: Option<usize>,
    ) -> Option<Finding> {
        let allowed = allowed.filter(|allowed| *allowed < account.max_connections)?;
        let limit = format!("database '{name}': the server allows the service account {allowed} connections");
        Some(match allowed < POOLS + UNPOOLED {
            true => {
                Finding::Fail(format!("{limit}, and each proxy needs {}; raise that limit", POOLS + UNPOOLED))
            }
            false => Finding::Note(format!(
                "{limit}, so this proxy uses no more. If several proxies share the account, divide that \
                 number among them with max_service_connections"
            )),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pool_gets_a_connection_and_none_is_lost() {
        for total in 0..100 {
            let PoolLimits { transactions, queries, holds, .. } = PoolLimits::divide(total, Duration::ZERO);
            assert!(transactions.min(queries).min(holds) >= 1, "{total}");
            assert_eq!(transactions + queries + holds, total.max(POOLS));
        }
    }
}
