//! The coverage report: the writes of all proxies by table, with and without an xid.
//!
//! It shows an operator which writes bypass global transactions. A *tagged* write had an xid, and an *untagged* one had none. A
//! *refused* one got an error from the proxy. Each proxy counts since its start, and `idle_ms` is the time since the last such
//! write.
//!
//! The *gateway* is a proxy's HTTP listener. Its entries have a `request` in place of a statement, and count the *unrouted*
//! requests, whose method and path matched none of its routes. Their `resource` is the gateway's address.

use super::transactions::JsonResult;
use super::{SharedAdmin, limit, parameters};
use atone_protocol::{activity::truncate, coverage::CoverageEntry, enlistment::enlisted_name};
use atone_tc_server_management::api;
use atone_tc_server_node::leader::FromProxies;
use axum::Json;
use axum::extract::{RawQuery, State as Shared};
use std::cmp::Reverse;
use std::collections::BTreeMap;

pub(super) const QUERY: &[&str] = &["database", "table", "account", "limit"];

/// Collects the counts from all proxies, and applies the request's filters.
pub(super) async fn report(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Coverage> {
    let leader = admin.leader()?;
    let parameters = parameters(query, QUERY)?;
    let limit = limit(&parameters, 100)?;
    let is = |name: &str, value: &str| parameters.get(name).is_none_or(|wanted| wanted == value);
    let table = parameters.get("table").map(|name| enlisted_name(name));
    let FromProxies { mut found, missing } = leader.coverage().await;
    let mut unrouted_requests = by_request(found.iter().filter(|entry| !entry.request.is_empty()));
    // A request belongs to no database, table or account.
    let is_filtered = ["database", "table", "account"].iter().any(|name| parameters.contains_key(*name));
    unrouted_requests.truncate(if is_filtered { 0 } else { limit });
    found.retain(|entry| entry.request.is_empty());
    found.retain(|entry| is("database", &entry.resource) && is("account", &entry.account));
    found.retain(|entry| table.as_ref().is_none_or(|table| *table == entry.table));
    let mut tables = by_table(found);

    // Keep the tables that global transactions use or have tried to use. A proxy also counts writes to other tables while it has
    // no lease on the set of *enlisted* tables, which are those that can have global locks.
    leader.node().read(|state| {
        tables.retain(|table| {
            let is_enlisted = state
                .enlistments()
                .get(&table.resource)
                .is_some_and(|set| set.tables.contains_key(&table.table));
            is_enlisted || table.counts.tagged > 0 || table.counts.refused > 0
        });
    });
    tables.iter_mut().for_each(|table| table.statements.truncate(limit));
    Ok(Json(api::Coverage { tables, unrouted_requests, missing_proxies: missing }))
}

/// Adds up the gateways' entries of all proxies. The most frequent request comes first.
fn by_request<'a>(entries: impl Iterator<Item = &'a CoverageEntry>) -> Vec<api::UnroutedRequest> {
    let mut requests = BTreeMap::new();
    for entry in entries {
        let sum = requests.entry((&entry.resource, &entry.request)).or_insert_with(|| api::UnroutedRequest {
            gateway: truncate(entry.resource.clone()),
            request: truncate(entry.request.clone()),
            count: 0,
            idle_ms: entry.idle_ms,
        });
        sum.count = sum.count.saturating_add(entry.untagged);
        sum.idle_ms = sum.idle_ms.min(entry.idle_ms);
    }
    let mut requests = Vec::from_iter(requests.into_values());
    requests.sort_by_key(|request| Reverse(request.count));
    requests
}

/// Adds up the entries of all proxies. The tables with the most untagged writes come first, and so do the statements within each
/// table.
fn by_table(entries: Vec<CoverageEntry>) -> Vec<api::TableCoverage> {
    let mut tables: BTreeMap<_, (api::WriteCounts, BTreeMap<_, api::StatementCoverage>)> = BTreeMap::new();
    for entry in entries {
        let CoverageEntry { resource, table, account, statement, tagged, untagged, refused, idle_ms, .. } =
            entry;
        let (total, statements) = tables.entry((truncate(resource), truncate(table))).or_default();
        let one = statements.entry((truncate(account), truncate(statement))).or_insert_with_key(
            |(account, statement)| api::StatementCoverage {
                account: account.clone(),
                statement: statement.clone(),
                idle_ms,
                ..Default::default()
            },
        );
        one.idle_ms = one.idle_ms.min(idle_ms);
        for counts in [total, &mut one.counts] {
            counts.tagged = counts.tagged.saturating_add(tagged);
            counts.untagged = counts.untagged.saturating_add(untagged);
            counts.refused = counts.refused.saturating_add(refused);
        }
    }
    let rank = |counts: &api::WriteCounts| Reverse((counts.untagged, counts.refused, counts.tagged));
    let mut tables = Vec::from_iter(tables.into_iter().map(|((resource, table), (counts, statements))| {
        let mut statements: Vec<_> = statements.into_values().collect();
        statements.sort_by_key(|statement| rank(&statement.counts));
        api::TableCoverage { resource, table, counts, statements }
    }));
    tables.sort_by_key(|table| rank(&table.counts));
    tables
}
