//! Formats the responses of the coordinator's HTTP API as text for the `atone` command, mostly as tables. The types in `api`
//! document the fields. Control characters are stripped, so that a transaction's name cannot inject terminal escape sequences.

use super::rows;
use atone_tc_server_management::api;
use comfy_table::{Table, presets};
use serde::Serialize;
use serde_json::Value;

/// What an operator should do about a blocked rollback.
const ADVICE: &str = "see the rows with atone tx show, then use atone tx resolve";

/// Formats a field: nothing for `None`, and a list with commas.
pub(super) fn cell(field: &(impl Serialize + ?Sized)) -> String {
    let text = match serde_json::to_value(field).unwrap_or_default() {
        Value::Null => return String::new(),
        Value::String(text) => text,
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    };
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Formats a number of milliseconds.
pub(super) fn duration(milliseconds: u64) -> String {
    match milliseconds {
        ms @ ..1_000 => format!("{ms}ms"),
        ms @ ..60_000 => format!("{}.{}s", ms / 1_000, ms % 1_000 / 100),
        ms @ ..3_600_000 => format!("{}m{:02}s", ms / 60_000, ms / 1_000 % 60),
        ms => format!("{}h{:02}m", ms / 3_600_000, ms / 60_000 % 60),
    }
}

/// A column's heading, and the function that formats its cell.
type Column<T> = (&'static str, fn(&T) -> String);

/// A table, or the text `none` if there are no rows.
pub(super) fn table<T>(rows: &[T], none: &str, columns: &[Column<T>]) -> String {
    if rows.is_empty() { format!("{none}\n") } else { grid(rows, columns) }
}

/// A table that has its headings even without rows.
pub(super) fn grid<T>(rows: &[T], columns: &[Column<T>]) -> String {
    let header = columns.iter().map(|(heading, _)| heading.to_uppercase()).collect();
    lines(header, rows.iter().map(|row| columns.iter().map(|(_, format)| format(row)).collect()))
}

/// Aligns cells in columns.
pub(super) fn lines(header: Vec<String>, rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(header);
    for row in rows {
        table.add_row(row);
    }
    let lines = table.to_string();
    lines.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

pub(super) fn transactions(answer: &api::Transactions) -> String {
    table(
        &answer.transactions,
        "no transactions",
        &[
            ("xid", |tx| cell(&tx.transaction.xid)),
            ("status", |tx| cell(&tx.transaction.status)),
            ("name", |tx| cell(&tx.transaction.name)),
            ("branches", |tx| cell(&tx.branches)),
            ("locks", |tx| cell(&tx.locks)),
            ("begun_at", |tx| cell(&tx.transaction.begun_at)),
            ("deadline_at", |tx| cell(&tx.transaction.deadline_at)),
            ("age", |tx| duration(tx.transaction.age_ms)),
            ("accounts", |tx| cell(&tx.transaction.accounts)),
            ("reason", |tx| cell(&tx.transaction.reason)),
        ],
    )
}

/// The output of `atone tx show`: the transaction's fields, branches, dependencies, locks, waits and timeline. `fetched` has the
/// rows of its branches, by branch id. An *open branch* is a local transaction that has written under the xid and has not ended.
pub(super) fn transaction(answer: &api::TransactionDetails, fetched: &rows::Fetched) -> String {
    let tx = &answer.transaction;
    let mut text = String::new();
    let fields = [
        ("xid", &tx.xid),
        ("name", &tx.name),
        ("tenant", &tx.tenant),
        ("status", &tx.status),
        ("reason", &tx.reason),
        ("begun_at", &tx.begun_at),
        ("deadline_at", &tx.deadline_at),
    ];
    for (field, value) in fields.iter().filter(|(_, value)| !value.is_empty()) {
        text += &format!("{field:<12} {}\n", cell(value));
    }
    if let Some(owner) = &answer.owner {
        text += &format!("{:<12} {}\n", "owner", cell(owner));
    }
    if let Some(origin) = &answer.begun_by {
        text += &format!("{:<12} {}\n", "begun_by", session(origin));
    }
    text += "\nbranches\n";
    text += &table(
        &answer.branches,
        "none",
        &[
            ("branch", |branch| cell(&branch.branch)),
            ("resource", |branch| cell(&branch.resource)),
            ("sequence", |branch| cell(&branch.sequence)),
            ("status", |branch| cell(&branch.status)),
            ("keys", |branch| cell(&branch.keys)),
            ("kind", |branch| cell(&branch.kind)),
            ("reason", |branch| cell(&branch.reason)),
        ],
    );
    text.extend(answer.branches.iter().map(|one| branch(one, fetched)));
    if let Some(open) = answer.open_branches.as_ref().filter(|open| !open.is_empty()) {
        text += "\nopen branches\n";
        text += &table(
            open,
            "none",
            &[
                ("resource", |open| cell(&open.resource)),
                ("connection", |open| cell(&open.connection)),
                ("proxy", |open| cell(&open.proxy)),
                ("awaited", |open| cell(&open.awaited)),
            ],
        );
    }
    if !answer.dependencies.is_empty() {
        text += "\nhas read undecided rows, so its commit waits for\n";
        text += &table(
            &answer.dependencies,
            "none",
            &[
                ("xid", |read| cell(&read.writer.clone().unwrap_or_default())),
                ("status", |read| cell(&read.writer_status)),
                ("resource", |read| cell(&read.resource)),
                ("read", |read| cell(&read.statement)),
            ],
        );
    }
    text += "\nlocks\n";
    text += &table(
        &answer.locks,
        "none",
        &[
            ("resource", |lock| cell(&lock.resource)),
            ("table", |lock| cell(&lock.table)),
            ("index", |lock| cell(&lock.index)),
            ("key", |lock| cell(&lock.key)),
            ("mode", |lock| cell(&lock.mode)),
        ],
    );
    if answer.lock_count > answer.locks.len() {
        text +=
            &format!("({} locks in all; see atone locks list --xid {})\n", answer.lock_count, cell(&tx.xid));
    }
    if !answer.waits.is_empty() {
        text += "\nlock waits\n";
        text += &table(
            &answer.waits,
            "none",
            &[
                ("at", |wait| cell(&wait.at)),
                ("waited", |wait| duration(wait.waited_ms)),
                ("resource", |wait| cell(&wait.resource)),
                ("table", |wait| cell(&wait.table)),
                ("key", |wait| cell(&wait.key)),
            ],
        );
    }
    text += "\ntimeline\n";
    text += &table(
        &answer.timeline,
        "none",
        &[
            ("at", |event| cell(&event.at)),
            ("event", |event| cell(&event.event)),
            ("branch", |event| cell(&event.branch)),
            ("detail", |event| cell(&event.detail)),
        ],
    );
    text
}

/// Describes a branch's session, calls and rows, as far as it has them.
fn branch(branch: &api::Branch, fetched: &rows::Fetched) -> String {
    let id = cell(&branch.branch);
    let mut text = String::new();
    if let Some(origin) = &branch.origin {
        text += &format!("\nbranch {id}: {}\n", session(origin));
        text.extend(origin.statements.iter().map(|statement| format!("  {}\n", cell(statement))));
        if origin.statement_count > origin.statements.len() as u64 {
            text += &format!("  ({} statements in all)\n", origin.statement_count);
        }
    }

    // Some branches are calls to a service, and `operation` names the last call. A TCC (try, confirm, cancel) branch has the
    // calls `confirm` and `cancel`. A step of a saga has an `action`, and `compensate`, which reverses it.
    if let Some(operation) = &branch.operation {
        let path = match operation.as_str() {
            "confirm" => &branch.confirm,
            "cancel" => &branch.cancel,
            "action" => &branch.action,
            "compensate" => &branch.compensate,
            _ => &None,
        };
        let path = cell(path);
        let attempts = cell(&branch.attempts);
        let error = Some(cell(&branch.last_error)).filter(|error| !error.is_empty());
        let error = error.map(|error| format!(", last error: {error}")).unwrap_or_default();
        text += &format!("\nbranch {id}: {operation} {path}, attempts: {attempts}{error}\n");
    }
    if let Some(rows) = fetched.get(&branch.branch) {
        text += &format!("\n{}", rows::shown(branch, rows));
    }
    text
}

/// Describes the session of a branch or a begin.
fn session(origin: &api::Origin) -> String {
    let facts = [
        ("account", cell(&origin.account)),
        ("client", cell(&origin.client)),
        ("proxy", cell(&origin.proxy)),
        ("connection", cell(&origin.connection)),
    ];
    let known = facts.iter().filter(|(_, value)| !value.is_empty());
    known.map(|(field, value)| format!("{field} {value}")).collect::<Vec<_>>().join(", ")
}

pub(super) fn audit(answer: &api::AuditLog) -> String {
    let text = table(
        &answer.audit,
        "no audit events",
        &[
            ("at", |event| cell(&event.at)),
            ("action", |event| cell(&event.action)),
            ("xid", |event| cell(&event.xid)),
            ("branch", |event| cell(&event.branch)),
            ("who", |event| cell(&event.who)),
            ("peer", |event| cell(&event.peer)),
            ("node", |event| cell(&event.node)),
            ("outcome", |event| cell(&event.outcome)),
            ("why", |event| cell(&event.why)),
        ],
    );
    let missing = answer.missing_nodes.iter();
    let missing = missing.map(|one| format!("incomplete: node {}: {}\n", one.node, cell(&one.error)));
    text + &missing.collect::<String>()
}

pub(super) fn resolved(answer: &api::Resolved) -> String {
    let xid = cell(&answer.xid);
    let status = cell(&answer.status);
    let branch = cell(&answer.branch);
    let now = cell(&answer.branch_status);
    let how = cell(&answer.how);
    let still = if now == "done" { "" } else { "; still in progress, see atone tx show" };
    format!("{xid} {status}: branch {branch} is {now} ({how}){still}\n")
}

pub(super) fn begun(answer: &api::Begun) -> String {
    format!("{}\n", cell(&answer.xid))
}

/// The status after a commit or rollback. The response has a reason if the rollback is blocked.
pub(super) fn decided(answer: &api::Outcome) -> String {
    let [xid, status, reason] = [cell(&answer.xid), cell(&answer.status), cell(&answer.reason)];
    if reason.is_empty() {
        format!("{xid} {status}\n")
    } else {
        format!("{xid} {status}\n{reason}\n{ADVICE}\n")
    }
}

/// The *verdict* of `atone health` says whether the whole deployment works. This is the one to show if the request for it has
/// failed.
pub(super) fn unknown_verdict(error: &impl ToString) -> api::HealthVerdict {
    let why =
        api::Problem { kind: "no_verdict".to_owned(), message: error.to_string(), ..Default::default() };
    api::HealthVerdict { verdict: "unknown".to_owned(), reasons: vec![why] }
}

/// The output of `atone health`: the verdict with its reasons, what needs an operator, and then the nodes and proxies.
pub(super) fn health(
    verdict: &api::HealthVerdict,
    answer: &api::Health,
    cluster: Option<&api::Cluster>,
) -> String {
    let [status, node, leader] = [cell(&answer.status), cell(&answer.node_id), cell(&answer.leader)];
    let mut text = format!("{}\n{}", cell(&verdict.verdict), problems(&verdict.reasons));
    // The node that has answered may have problems of its own.
    let is_own = |problem: &&api::Problem| verdict.reasons.iter().all(|reason| reason.kind != problem.kind);
    text += &problems(answer.problems.iter().flatten().filter(is_own));
    if let Some(count @ 1..) = answer.blocked {
        text += &format!("\nBLOCKED rollbacks: {count}; {ADVICE}\n");
        text += &table(
            answer.blocked_rollbacks.as_deref().unwrap_or_default(),
            "a token is needed to list them",
            &[("xid", |tx| cell(&tx.xid)), ("name", |tx| cell(&tx.name)), ("reason", |tx| cell(&tx.reason))],
        );
    }
    for refused in answer.refused_servers.iter().flatten() {
        text += &format!("\nREFUSED for proxy {}: {}\n", cell(&refused.proxy), cell(&refused.reason));
    }
    text += &delivery_problems(answer.delivery_problems.as_deref().unwrap_or_default());
    text += &format!("\ncoordinator: {status} (node {node}, leader {leader})\n");
    if let Some(cluster) = cluster {
        text += "\nnodes\n";
        text += &table(
            &cluster.nodes,
            "none",
            &[
                ("node", |node| cell(&node.node)),
                ("address", |node| cell(&node.address)),
                ("state", |node| cell(&node.state)),
                ("release", |node| cell(&node.release)),
            ],
        );
    }
    // Absent if the coordinator requires a token and none was sent.
    let Some(proxies) = &answer.proxies else { return text };
    text.push_str("\nproxies\n");
    for proxy in proxies {
        text.push_str(&format!("{}  {}\n", cell(&proxy.name), cell(&proxy.resources)));
    }
    match &answer.proxies_unknown {
        None if proxies.is_empty() => text + "none\n",
        None => text,
        why => text + &format!("unknown: {}\n", cell(why)),
    }
}

pub(super) fn problems<'a>(problems: impl IntoIterator<Item = &'a api::Problem>) -> String {
    let line = |one: &api::Problem| {
        format!("\n{}: {}\n", cell(&one.kind).replace('_', " ").to_uppercase(), cell(&one.message))
    };
    problems.into_iter().map(line).collect()
}

/// The calls and messages that do not reach their service or broker. The text is empty if there are none.
pub(super) fn delivery_problems(problems: &[api::DeliveryProblem]) -> String {
    if problems.is_empty() {
        return String::new();
    }
    let rows = table(
        problems,
        "",
        &[
            ("problem", |problem| cell(&problem.kind)),
            ("target", |problem| cell(&problem.target)),
            ("resource", |problem| cell(&problem.resource)),
            ("count", |problem| cell(&problem.count)),
            ("oldest", |problem| duration(problem.age_ms)),
            ("xid", |problem| cell(&problem.xid)),
            ("error", |problem| cell(&problem.error)),
        ],
    );
    format!("\nDELIVERY problems; see atone messages list and atone tx show\n{rows}")
}

/// A warning for each proxy that has not replied, so that a list which is gathered from all proxies lacks its part.
pub(super) fn missing_proxies(names: &[String]) -> String {
    let line = |proxy| format!("incomplete: proxy {} did not reply\n", cell(proxy));
    names.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn replies_of_other_releases_are_read() {
        // Another release may lack fields, or have further ones.
        let old = json!({ "status": "ready", "node_id": 1, "leader": 1, "blocked": 0, "proxies": [] });
        let text = health(&unknown_verdict(&"not found"), &serde_json::from_value(old).unwrap(), None);
        assert_eq!(
            text,
            "unknown\n\nNO VERDICT: not found\n\ncoordinator: ready (node 1, leader 1)\n\nproxies\nnone\n"
        );
        let other = json!({ "xid": "X", "status": "new", "new": 1, "branches": [{ "branch": "B" }] });
        let text = transaction(&serde_json::from_value(other).unwrap(), &rows::Fetched::new());
        assert!(text.contains("status       new") && !text.contains("branch B:"), "{text}");
    }

    #[test]
    fn a_name_cannot_drive_the_terminal() {
        let answer = json!({ "transactions": [{ "xid": "X", "name": "a\u{1b}[2Jb\nc" }] });
        let text = transactions(&serde_json::from_value(answer).unwrap());
        assert!(!text.contains('\u{1b}') && text.lines().count() == 2, "{text:?}");
    }
}
