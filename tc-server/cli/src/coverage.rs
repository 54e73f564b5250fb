//! `atone coverage`: which writes run in global transactions, and which do not.
//!
//! A write is *tagged* if it has an xid, and *refused* if the proxy has not let it run. The proxies count the writes, and the
//! coordinator collects their counts. Once a proxy has seen too many distinct statements, it counts new ones together, without a
//! text. They show as `(others)`.

use super::Shown;
use super::http::{CallError, Server};
use super::table::{cell, duration, missing_proxies, table};
use atone_tc_server_management::api;
use clap::Args;

#[derive(Debug, Args)]
pub(super) struct Coverage {
    /// Only in this database (the name in the proxy's configuration).
    #[arg(long)]
    database: Option<String>,
    /// Only of this table.
    #[arg(long)]
    table: Option<String>,
    /// Only of this database account.
    #[arg(long)]
    account: Option<String>,
    /// Maximum number of statements for each table.
    #[arg(long, default_value_t = 100)]
    limit: u32,
}

impl Coverage {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        let limit = self.limit.to_string();
        let query = [
            ("database", self.database.as_deref()),
            ("table", self.table.as_deref()),
            ("account", self.account.as_deref()),
            ("limit", Some(limit.as_str())),
        ];
        Ok(server.get("/v1/coverage", &query)?.show(report))
    }
}

fn report(answer: &api::Coverage) -> String {
    let rows = answer.tables.iter().flat_map(|table| table.statements.iter().map(move |one| (table, one)));
    let text = table(
        &Vec::from_iter(rows),
        "no global transaction has written",
        &[
            ("resource", |(table, _)| cell(&table.resource)),
            ("table", |(table, _)| cell(&table.table)),
            ("account", |(_, one)| cell(&one.account)),
            ("untagged", |(_, one)| cell(&one.counts.untagged)),
            ("refused", |(_, one)| cell(&one.counts.refused)),
            ("tagged", |(_, one)| cell(&one.counts.tagged)),
            ("last", |(_, one)| format!("{} ago", duration(one.idle_ms))),
            (
                "statement",
                |(_, one)| if one.statement.is_empty() { "(others)".into() } else { cell(&one.statement) },
            ),
        ],
    );
    let unprotected = answer.tables.iter().filter(|table| table.counts.untagged > 0).count();
    let summary = match unprotected {
        _ if answer.tables.is_empty() => String::new(),
        0 => "no table has untagged writes\n".to_owned(),
        _ => format!(
            "{unprotected} of {} tables have untagged writes, which no rollback undoes\n",
            answer.tables.len()
        ),
    };
    text + &summary + &unrouted(&answer.unrouted_requests) + &missing_proxies(&answer.missing_proxies)
}

/// The section on writing HTTP requests that have matched no route of a gateway. A *gateway* is a proxy's HTTP listener, which
/// runs the requests on its configured routes in global transactions. The section is empty if there are no such requests.
fn unrouted(requests: &[api::UnroutedRequest]) -> String {
    if requests.is_empty() {
        return String::new();
    }
    let rows = table(
        requests,
        "",
        &[
            ("gateway", |one| cell(&one.gateway)),
            ("count", |one| cell(&one.count)),
            ("last", |one| format!("{} ago", duration(one.idle_ms))),
            ("request", |one| cell(&one.request)),
        ],
    );
    format!("\nthese requests matched no route, and ran without a global transaction:\n{rows}")
}
