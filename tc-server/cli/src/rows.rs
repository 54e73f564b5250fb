//! Fetches and formats the rows of a transaction's branches.
//!
//! A row is *dirty* if a write has changed it without the proxy, so that it matches neither of the branch's images.
//!
//! A dirty row *blocks* the branch's rollback, until an operator chooses a *resolution* with `atone tx resolve`. `cell` formats a
//! value for the terminal, and `segment` escapes one for a URL's path.

use super::http::{CallError, Reply, Server, segment};
use super::table::{cell, lines};
use atone_tc_server_management::api;
use serde_json::json;
use std::collections::BTreeMap;

/// The rows of branches by branch id, or why they cannot be read.
pub(super) type Fetched = BTreeMap<String, Result<api::BranchRows, CallError>>;

/// Fetches the rows of each blocked branch, or of each unfinished branch if the limit `rows` is given. With `all`, rows that are
/// not dirty are included. Also adds them, or the error, to the branch's JSON as `rows`.
pub(super) fn fetch(
    server: &Server,
    details: &mut Reply<api::TransactionDetails>,
    rows: Option<u32>,
    all: bool,
) -> Fetched {
    let xid = segment(&details.body.transaction.xid);

    // These are the statuses of an unfinished branch. The last two mean that an operator's resolution is being applied.
    let open = ["blocked", "registered", "restoring", "keeping"];
    let limit = rows.map(|rows| rows.to_string());
    let mut fetched = Fetched::new();
    for (at, api::Branch { branch, status, kind, .. }) in details.body.branches.iter().enumerate() {
        let wanted = if rows.is_some() { open.contains(&status.as_str()) } else { status == "blocked" };

        // Only a branch of the default mode, AT, has an undo record with rows.
        if !wanted || kind != "at" {
            continue;
        }
        let path = format!("/v1/transactions/{xid}/branches/{}/rows", segment(branch));
        let query = [("limit", limit.as_deref()), ("all", all.then_some("true"))];
        let (json, rows) = match server.get(&path, &query) {
            Ok(Reply { json, body }) => (json, Ok(body)),
            Err(error) => (json!({ "error": error.to_string() }), Err(error)),
        };
        details.json["branches"][at]["rows"] = json;
        fetched.insert(branch.clone(), rows);
    }
    fetched
}

/// Formats a branch with its rows.
pub(super) fn shown(branch: &api::Branch, rows: &Result<api::BranchRows, CallError>) -> String {
    let mut text = format!("rows of branch {} on {}\n", cell(&branch.branch), cell(&branch.resource));
    let rows = match rows {
        Ok(rows) => rows,
        Err(error) => return format!("{text}  {}\n", cell(&error.to_string())),
    };
    text.push_str(&listed(rows));
    if rows.more > 0 {
        text.push_str("  --rows N shows N of them\n");
    }
    if branch.status == "blocked" {
        let xid = cell(&rows.xid);
        let id = cell(&branch.branch);
        text.push_str(&format!(
            "\n  resolve: atone tx resolve {xid} --branch {id} (--difference | --restore | --keep-current) --preview\n"
        ));
    }
    text
}

/// Formats the rows of a branch.
pub(super) fn listed(rows: &api::BranchRows) -> String {
    let mut text = String::new();

    // `record` is the state of the branch's undo record. With `guard`, a rollback has taken its place before the branch could
    // commit.
    match rows.record.as_str() {
        "normal" => text.push_str(&format!("  {}\n", counted(rows))),
        "undone" => text.push_str("  already undone\n"),
        "guard" => text.push_str("  it never committed locally: there is nothing to undo\n"),
        _ => text.push_str("  no undo record\n"),
    }
    if !rows.trouble.is_empty() {
        text.push_str(&format!("  {}\n", cell(&rows.trouble)));
    }
    for row in &rows.rows {
        text.push_str(&format!("\n{}", one(row)));
    }
    if let more @ 1.. = rows.more {
        text.push_str(&format!("\n  and {more} more\n"));
    }
    text
}

/// How many rows are in each state, such as `1 row with a dirty write, 2 rows as the branch left them`.
fn counted(rows: &api::BranchRows) -> String {
    let count = |count: u64, what: &str| {
        (count > 0).then(|| format!("{count} {} {what}", if count == 1 { "row" } else { "rows" }))
    };
    let parts = [
        count(rows.in_the_way, "with a dirty write"),
        count(rows.unknown, "that cannot be compared"),
        count(rows.as_left, "as the branch left them"),
        count(rows.as_before, "as before the branch"),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Formats one row: its state, and each column's before, after and current value.
fn one(row: &api::Row) -> String {
    let what = match row.state.as_str() {
        "changed" => "was changed by someone else",
        "deleted" => "was deleted by someone else",
        "inserted" => "was inserted again by someone else",
        "as_left" => "is as the branch left it",
        "as_before" => "is as before the branch",
        _ => "cannot be compared",
    };
    let mut header = ["", "column", "before", "after", "now"].map(str::to_uppercase).to_vec();

    // `remains` is set only in the preview or the record of a resolution, which also shows what each value becomes.
    header.extend(row.remains.map(|_| "BECOMES".to_owned()));
    let line = |column: &api::Column| {
        let mark = if column.differs { "*" } else { "" };
        let value = |image: &Option<Option<String>>| match image {
            // The row does not exist in this image.
            None => "-".to_owned(),
            Some(None) => "NULL".to_owned(),
            Some(value) => cell(value),
        };
        let mut cells = vec![
            mark.to_owned(),
            cell(&column.column),
            value(&column.before),
            value(&column.after),
            value(&column.current),
        ];
        cells.extend(row.remains.map(|_| value(&column.becomes)));
        cells
    };
    let table = lines(header, row.columns.iter().map(line));
    let table: String = table.lines().map(|line| format!("  {line}\n")).collect();
    format!("  {} {} {what}\n{table}", cell(&row.table), cell(&row.key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_three_values_stand_side_by_side_and_null_is_no_text() {
        let columns = json!([
            { "column": "id", "before": "1", "after": "1", "current": "1", "differs": false },
            { "column": "v", "before": "10", "after": null, "current": "'a\u{1b}[2J'", "differs": true },
        ]);
        let changed = json!({ "table": "shop.t", "key": "1", "state": "changed", "columns": columns });
        let gone = json!([{ "column": "id", "before": "2", "after": "2", "differs": false }]);
        let gone = json!({ "table": "shop.t", "key": "2", "state": "deleted", "columns": gone });
        let rows =
            json!({ "record": "normal", "in_the_way": 2, "as_left": 1, "rows": [changed, gone], "more": 3 });
        let branch = api::Branch { branch: "B".into(), resource: "orders".into(), ..Default::default() };
        let text = shown(&branch, &Ok(serde_json::from_value(rows).unwrap()));
        let lines: Vec<_> =
            text.lines().map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(lines[1], "2 rows with a dirty write, 1 row as the branch left them");
        assert_eq!(lines[3], "shop.t 1 was changed by someone else");
        assert_eq!(lines[6], "* v 10 NULL 'a [2J'");
        assert_eq!(lines[10], "id 2 2 -");
        assert_eq!(lines[12..14], ["and 3 more", "--rows N shows N of them"]);
    }
}
