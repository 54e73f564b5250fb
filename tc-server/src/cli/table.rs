//! Formats API responses as tables. Control characters are stripped, so that a transaction's name cannot
//! inject terminal escape sequences.

use comfy_table::{Table, presets};
use serde_json::Value;

const ADVICE: &str = "see the rows with atone tx show, then use atone tx resolve";

pub(super) fn cell(value: &Value) -> String {
    let text = match value {
        Value::Null => return String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    };
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// The items of a list, or none.
pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Formats a number of milliseconds.
pub(super) fn duration(milliseconds: &Value) -> String {
    match milliseconds.as_u64() {
        None => String::new(),
        Some(ms @ ..1_000) => format!("{ms}ms"),
        Some(ms @ ..60_000) => format!("{}.{}s", ms / 1_000, ms % 1_000 / 100),
        Some(ms @ ..3_600_000) => format!("{}m{:02}s", ms / 60_000, ms / 1_000 % 60),
        Some(ms) => format!("{}h{:02}m", ms / 3_600_000, ms / 60_000 % 60),
    }
}

/// A table of these fields. One that ends in `_ms` is shown as a duration.
pub(super) fn table(rows: &Value, columns: &[&str], none: &str) -> String {
    let rows = items(rows);
    if rows.is_empty() {
        return format!("{none}\n");
    }
    let header = columns.iter().map(|column| column.trim_end_matches("_ms").to_uppercase()).collect();
    let shown = |row: &Value, column: &str| {
        if column.ends_with("_ms") { duration(&row[column]) } else { cell(&row[column]) }
    };
    lines(header, rows.iter().map(|row| columns.iter().map(|column| shown(row, column)).collect()))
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

pub(super) fn transactions(answer: &Value) -> String {
    let columns = [
        "xid",
        "status",
        "name",
        "branches",
        "locks",
        "begun_at",
        "deadline_at",
        "age_ms",
        "accounts",
        "reason",
    ];
    table(&answer["transactions"], &columns, "no transactions")
}

pub(super) fn transaction(answer: &Value) -> String {
    let mut text = String::new();
    for field in ["xid", "name", "tenant", "status", "reason", "begun_at", "deadline_at"] {
        let value = cell(&answer[field]);
        if !value.is_empty() {
            text.push_str(&format!("{field:<12} {value}\n"));
        }
    }
    if !answer["begun_by"].is_null() {
        text.push_str(&format!("{:<12} {}\n", "begun_by", session(&answer["begun_by"])));
    }
    let branches = ["branch", "resource", "sequence", "status", "keys", "kind", "reason"];
    text.push_str(&format!("\nbranches\n{}", table(&answer["branches"], &branches, "none")));
    for branch in answer["branches"].as_array().into_iter().flatten() {
        if !branch["proxy"].is_null() {
            text.push_str(&format!("\nbranch {}: {}\n", cell(&branch["branch"]), session(branch)));
            let statements = items(&branch["statements"]);
            text.extend(statements.iter().map(|statement| format!("  {}\n", cell(statement))));
            if branch["statement_count"].as_u64() > Some(statements.len() as u64) {
                text.push_str(&format!("  ({} statements in all)\n", branch["statement_count"]));
            }
        }
        if let Some(operation) = branch["operation"].as_str() {
            let (id, path, attempts) =
                (cell(&branch["branch"]), cell(&branch[operation]), &branch["attempts"]);
            let error = Some(cell(&branch["last_error"])).filter(|error| !error.is_empty());
            let error = error.map(|error| format!(", last error: {error}")).unwrap_or_default();
            text.push_str(&format!("\nbranch {id}: {operation} {path}, attempts: {attempts}{error}\n"));
        }
        if !branch["rows"].is_null() {
            text.push_str(&format!("\n{}", super::rows::shown(branch)));
        }
    }
    if !items(&answer["open_branches"]).is_empty() {
        let columns = ["resource", "connection", "proxy", "awaited"];
        text.push_str(&format!("\nopen branches\n{}", table(&answer["open_branches"], &columns, "none")));
    }
    let locks = ["resource", "table", "index", "key", "mode"];
    text.push_str(&format!("\nlocks\n{}", table(&answer["locks"], &locks, "none")));
    if !items(&answer["waits"]).is_empty() {
        let waits = ["at", "waited_ms", "resource", "table", "key"];
        text.push_str(&format!("\nlock waits\n{}", table(&answer["waits"], &waits, "none")));
    }
    let timeline = ["at", "event", "branch", "detail"];
    text.push_str(&format!("\ntimeline\n{}", table(&answer["timeline"], &timeline, "none")));
    text
}

/// Describes the session of a branch or a begin.
fn session(origin: &Value) -> String {
    let facts = ["account", "client", "proxy", "connection"].map(|field| (field, cell(&origin[field])));
    let known = facts.iter().filter(|(_, value)| !value.is_empty());
    known.map(|(field, value)| format!("{field} {value}")).collect::<Vec<_>>().join(", ")
}

pub(super) fn audit(answer: &Value) -> String {
    let columns = ["at", "action", "xid", "branch", "who", "peer", "node", "outcome", "why"];
    let missing = items(&answer["missing_nodes"]).iter();
    let missing = missing.map(|one| format!("incomplete: node {}: {}\n", one["node"], cell(&one["error"])));
    table(&answer["audit"], &columns, "no audit events") + &missing.collect::<String>()
}

pub(super) fn resolved(answer: &Value) -> String {
    let [xid, status, branch, now, how] =
        ["xid", "status", "branch", "branch_status", "how"].map(|field| cell(&answer[field]));
    let still = if now == "done" { "" } else { "; still in progress, see atone tx show" };
    format!("{xid} {status}: branch {branch} is {now} ({how}){still}\n")
}

pub(super) fn begun(answer: &Value) -> String {
    format!("{}\n", cell(&answer["xid"]))
}

pub(super) fn decided(answer: &Value) -> String {
    let [xid, status, reason] = ["xid", "status", "reason"].map(|field| cell(&answer[field]));
    if reason.is_empty() {
        format!("{xid} {status}\n")
    } else {
        format!("{xid} {status}\n{reason}\n{ADVICE}\n")
    }
}

pub(super) fn health(answer: &Value) -> String {
    let [status, node, leader] = ["status", "node_id", "leader"].map(|field| cell(&answer[field]));
    let mut text = format!("{status} (node {node}, leader {leader})\n");
    if let Some(count @ 1..) = answer["blocked"].as_u64() {
        text += &format!("\nBLOCKED rollbacks: {count}; {ADVICE}\n");
        text += &table(
            &answer["blocked_rollbacks"],
            &["xid", "name", "reason"],
            "a token is needed to list them",
        );
    }
    for refused in items(&answer["refused_servers"]) {
        text += &format!("\nREFUSED for proxy {}: {}\n", cell(&refused["proxy"]), cell(&refused["reason"]));
    }
    if answer["nodes"].is_array() {
        text += &format!(
            "\nnodes\n{}",
            table(&answer["nodes"], &["node", "address", "state", "release"], "none")
        );
    }
    // Absent if the coordinator requires a token and none was sent.
    let Some(proxies) = answer["proxies"].as_array() else { return text };
    text.push_str("\nproxies\n");
    for proxy in proxies {
        text.push_str(&format!("{}  {}\n", cell(&proxy["name"]), cell(&proxy["resources"])));
    }
    match &answer["proxies_unknown"] {
        Value::Null if proxies.is_empty() => text + "none\n",
        Value::Null => text,
        why => text + &format!("unknown: {}\n", cell(why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_name_cannot_drive_the_terminal() {
        let answer = json!({ "transactions": [{ "xid": "X", "name": "a\u{1b}[2Jb\nc" }] });
        let text = transactions(&answer);
        assert!(!text.contains('\u{1b}') && text.lines().count() == 2, "{text:?}");
    }
}
