//! The manual's list of refused SQL: the rows of the rendered matrix that have a refusal, with one row for each message.

use std::fmt::Write;

const HEAD: &str = "# Refused SQL

In a global transaction in AT mode, Atone refuses these statements, because it could not undo them. They fail with 1235 (0A000 on PostgreSQL), and change nothing.
Outside a global transaction, it refuses none of them. Most refused writes also work in [XA mode](xa.md), or with `mode = \"auto\"`.

The pages for [MySQL and MariaDB](statements-mysql.md) and for [PostgreSQL](statements-postgres.md) have the general rules, and
[`atone check`](cli.md#check) lists your own tables that are affected.

This page is generated from the [matrix of tested SQL](../tests/supported-sql.md). Each message starts with `atone: `, and a final `…` stands for
\"is not supported in a global transaction\".
";

const NOT_SUPPORTED: &str = " is not supported in a global transaction; the statement was not executed";

/// The cases that get one message.
struct Refusal<'m> {
    message: String,
    cases: Vec<String>,
    /// The statements of the first case.
    example: &'m str,
}

pub(crate) fn render(matrix: &str) -> String {
    let mut page = HEAD.to_owned();
    for family in matrix.split("\n## ").skip(1) {
        let (title, rows) = family.split_once('\n').expect("a heading");
        let _ = write!(page, "\n## {title}\n\n| case | example | message |\n|---|---|---|\n");
        for Refusal { message, cases, example } in refusals(rows) {
            let _ = writeln!(page, "| {} | {example} | {message} |", cases.join("; "));
        }
    }
    page
}

fn refusals(rows: &str) -> Vec<Refusal<'_>> {
    let mut found: Vec<Refusal<'_>> = Vec::new();
    for row in rows.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |")) {
        let [title, second, third] = Vec::from_iter(row.split(" | "))[..] else {
            panic!("three cells: {row}")
        };
        // A type's row has no example, but two outcomes.
        let outcomes = if title.starts_with('`') && !second.starts_with('`') {
            vec![(format!("{title} as a column"), "", second), (format!("{title} as the key"), "", third)]
        } else {
            vec![(title.to_owned(), second, third)]
        };
        for (case, example, outcome) in outcomes {
            // An outcome has one line for each server if they differ.
            for (server, message) in outcome.split("<br>").filter_map(|line| line.split_once("refused: ")) {
                let case = match server.trim_end_matches([':', ' ']) {
                    "" => case.clone(),
                    server => format!("{case} ({server})"),
                };
                let message = message.replace(NOT_SUPPORTED, " …");
                match found.iter_mut().find(|known| known.message == message) {
                    Some(known) => known.cases.push(case),
                    None => found.push(Refusal { message, cases: vec![case], example }),
                }
            }
        }
    }
    found
}
