//! `atone-proxy --check-tables`: lists the writes that global transactions would refuse, table by table.
//!
//! A `Coverage` is the report on one database. Its *gaps* are the writes that would be refused. A table is *plain* if its undo is
//! always exact, and *proven* if the proxy must check for each write that its undo will be exact. An *excluded* table is never
//! locked or undone.
//!
//! The report also checks the settings for tables. A *counter* is a declared column to which several global transactions may add
//! at once. A *version column* is one that an ORM's optimistic lock compares. A *sequence table* hands out ids. `require_xid`
//! lists the tables and accounts whose writes fail without an xid.

use crate::checks::coverage::{
    self, AccountCoverage, ConditionalTable, ConditionalTrigger, Coverage, InvalidCounter, Scan,
    SuggestedColumn, Suggestion, TableVerdict, Verdict,
};
use atone_proxy_config::{Config, Database};
use serde_json::json;
use std::io::Write;

/// Prints the report. Returns true if every database could be read, and none has a gap, an invalid counter or an invalid version
/// column. Excluded tables do not fail it. With an application's `account`, only the tables that it may write count.
pub async fn run(config: Result<Config, String>, as_json: bool, account: Option<&str>) -> bool {
    let config = match config {
        Ok(config) => config,
        Err(error) => {
            eprintln!("atone-proxy: {error}");
            return false;
        }
    };

    // These are the configured databases, and those that their `also_serve` patterns match on the same servers.
    let databases = match super::discovery::all_sections(&config).await {
        Ok(databases) => databases,
        Err(error) => {
            eprintln!("atone-proxy: {error}");
            return false;
        }
    };
    let mut results = Vec::new();
    for database in &databases {
        results.push((database.name.as_str(), coverage_of(database, account).await));
    }

    // The account may be missing in some databases, but not in all.
    let lacks_account =
        |coverage: &Coverage| coverage.account.as_ref().is_some_and(|account| !account.exists);
    if let Some(account) = account
        && results.iter().all(|(_, result)| result.as_ref().is_ok_and(lacks_account))
    {
        eprintln!("atone-proxy: no database has the account {account:?}");
        return false;
    }
    let passed = results.iter().all(|(_, result)| {
        result.as_ref().is_ok_and(|coverage| {
            coverage.gaps.is_empty()
                && coverage.invalid_counters.is_empty()
                && coverage.invalid_version_columns.is_empty()
        })
    });
    if as_json {
        let database = |(name, result): &(&str, Result<Coverage, String>)| {
            let mut value =
                result.as_ref().map_or_else(|error| json!({"error": error}), |coverage| json!(coverage));
            value["name"] = json!(name);
            value
        };
        println!(
            "{:#}",
            json!({"ok": passed, "databases": results.iter().map(database).collect::<Vec<_>>()})
        );
    } else {
        for line in results.iter().flat_map(|(name, result)| lines(name, result)) {
            // A table's name must not reach the terminal as an escape sequence.
            println!("{}", line.replace(char::is_control, " "));
        }
    }
    passed
}

/// `--check-tables --sql`: prints the statements that convert the MySQL triggers for which writes are refused, mostly so that
/// they do nothing during an undo. For a trigger that cannot be converted, it prints advice as a comment. It prints nothing
/// unless it can read every database.
pub(crate) async fn print_sql(config: Result<Config, String>) -> Result<(), String> {
    let mut output = Vec::new();
    for database in super::discovery::all_sections(&config?).await? {
        let script =
            coverage::trigger_script(&database.name, &database.account()?, &database.write_rules()).await;
        let script = script.map_err(|error| error.to_string())?;
        let advice = if script.statements.is_empty() {
            "no trigger to convert"
        } else {
            "run this with the mysql client, directly on its server"
        };
        output.extend(
            format!("-- database {}: {advice}\n", database.name.replace(char::is_control, " ")).bytes(),
        );
        for advice in &script.advice {
            output.extend(format!("-- {}\n", advice.replace(char::is_control, " ")).bytes());
        }
        output.extend(script.statements);
    }
    std::io::stdout().write_all(&output).map_err(|error| format!("cannot print the statements: {error}"))
}

async fn coverage_of(database: &Database, account: Option<&str>) -> Result<Coverage, String> {
    let examined =
        coverage::report(&database.name, &database.account()?, &database.write_rules(), account).await;
    examined.map_err(|error| error.to_string())
}

/// The report on one database as lines of text: each table's verdict, the failures, the notes and a summary.
fn lines(name: &str, result: &Result<Coverage, String>) -> Vec<String> {
    let coverage = match result {
        Ok(coverage) => coverage,
        Err(error) => return vec![format!("FAIL  {error}")],
    };
    let mut lines = Vec::new();
    for TableVerdict { table, verdict, reasons } in &coverage.verdicts {
        let verdict = match verdict {
            Verdict::Plain => "plain",
            Verdict::Proven => "proven at each write",
            Verdict::Refused => "refused",
            Verdict::Xa => "written in XA branches",
            Verdict::Excluded => "excluded",
        };
        let because = if reasons.is_empty() { "" } else { ", because " };
        lines.push(format!("table database '{name}': {table} is {verdict}{because}{}", reasons.join("; ")));
    }
    for gap in &coverage.gaps {
        lines.push(format!("FAIL  database '{name}': {}: {}", gap.table, gap.statements.join(", ")));
        lines.extend([format!("      why: {}", gap.reason), format!("      fix: {}", gap.fix)]);
    }
    for InvalidCounter { table, column, reason } in &coverage.invalid_counters {
        lines.push(format!("FAIL  database '{name}': {table}.{column} cannot be a counter: {reason}"));
    }
    for InvalidCounter { table, column, reason } in &coverage.invalid_version_columns {
        lines.push(format!("FAIL  database '{name}': {table}.{column} cannot be a version column: {reason}"));
    }
    for ConditionalTrigger { table, trigger, refuses } in &coverage.conditional_triggers {
        lines.push(format!("note  database '{name}': the trigger {trigger} of {table} refuses {refuses}"));
    }
    for ConditionalTable { table, reason, fix } in &coverage.conditional_tables {
        lines.push(format!("note  database '{name}': {table}: {reason}"));
        lines.push(format!("      fix: {fix}"));
    }
    for table in &coverage.sequence_tables {
        lines.push(format!(
            "note  database '{name}': {table} hands out blocks of ids, so it is never locked or undone. \
             exclude_sequence_tables = false turns that off"
        ));
    }
    for table in &coverage.possible_sequence_tables {
        lines.push(format!(
            "note  database '{name}': {table} looks like a sequence table, and a rollback undoes its changes. If the application \
             keeps blocks of its ids in memory, add it to exclude_tables. If it holds numbers without gaps, such as those of \
             invoices, leave it"
        ));
    }
    for SuggestedColumn { table, column } in &coverage.suggested_version_columns {
        lines.push(format!(
            "note  database '{name}': if optimistic locks compare {table}.{column}, declare it as a [[database.version_column]]. \
             An undo then advances it, so that a form which was filled from undone data cannot be saved"
        ));
    }
    for Scan { table, bytes, written_by } in &coverage.scans {
        lines.push(format!(
            "note  database '{name}': a trigger of {written_by} changes rows of {table} by something other than a key, so the commit \
             scans that table, which has {} kB. Let the trigger name a unique key, or add {table} to exclude_tables",
            bytes.div_ceil(1024)
        ));
    }
    for listed in &coverage.unknown_excluded {
        lines.push(format!("note  database '{name}': exclude_tables: no table is named {listed}"));
    }
    for listed in &coverage.unknown_required {
        lines.push(format!("note  database '{name}': require_xid: no table is named {listed}"));
    }
    for listed in &coverage.unknown_required_accounts {
        lines.push(format!(
            "note  database '{name}': require_xid: no account is named {listed}, so that entry guards nothing. \
             For a table, write {{ table = \"{listed}\" }}"
        ));
    }
    for Suggestion { table, reason } in &coverage.suggested_excluded {
        lines.push(format!("note  database '{name}': add {table} to exclude_tables: {reason}"));
    }

    // The summary is about the account's writes if one was named, and otherwise about all tables.
    if let Some(AccountCoverage { name: account, exists, writable }) = &coverage.account {
        for (table, statements) in writable {
            lines.push(format!("ok    database '{name}': {table}: {}", statements.join(", ")));
        }
        lines.push(if *exists {
            format!(
                "note  database '{name}': {account} can write {} of {} tables in a global transaction",
                writable.len(),
                coverage.tables
            )
        } else {
            format!("note  database '{name}': it has no account {account}")
        });
        return lines;
    }
    lines.push(format!(
        "note  database '{name}': to check the rights of an application's account too, add --account NAME"
    ));

    // A table is fully protected unless it has a gap or is excluded. One with several gaps counts once.
    let mut named: Vec<&String> = coverage
        .gaps
        .iter()
        .map(|gap| &gap.table)
        .chain(&coverage.excluded)
        .chain(&coverage.sequence_tables)
        .collect();
    named.sort();
    named.dedup();
    lines.push(format!(
        "{}  database '{name}': {} of {} tables are fully protected, {} excluded",
        if coverage.gaps.is_empty() { "ok  " } else { "note" },
        coverage.tables - named.len(),
        coverage.tables,
        coverage.excluded.len() + coverage.sequence_tables.len()
    ));
    lines
}
