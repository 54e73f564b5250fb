//! Renders the outcomes as Markdown.

use super::outcome::Outcome;
use super::rows::{Form, Row, Section};
use std::fmt::Write;

const HEAD: &str = "# Supported SQL

Inside a global transaction, Atone captures, relays or refuses each statement. Outside a global transaction, it refuses none of these.

This page is generated. A test runs every row on real servers, and fails if the page differs from the results. To regenerate it:

```sh
ATONE_WRITE=1 cargo test --test all_databases supported_sql -- --include-ignored
```

| outcome | meaning |
|---|---|
| captured | The statement changes rows. After `atone_rollback()`, a dump of all tables is identical to the one before. After `atone_commit()`, the changes stay. |
| relayed | The statement reaches the server unchanged, and changes nothing that a dump shows. Other effects, such as session settings, sequence values and advisory locks, are not undone. |
| refused | The statement fails with the error shown, prefixed by `atone: `, and changes nothing. The test also checks that the server itself accepts the statement, unless it needs a file or would stop the server. |
| **not captured** | A known limit: the statement runs, and a rollback does not undo it. |
| – | The server itself rejects the statement. |

Statements are sent as text with a tag, and in autocommit unless the example has a BEGIN. `(before)` marks a statement that runs before the global transaction begins.

Each type is tested with edge values, which are listed in `tests/tests/all_databases/supported_sql/rows`. As a column, each value and NULL is updated,
deleted and inserted. As the primary key, rows are updated, inserted and deleted. A single outcome applies to all three statements.
";

/// The outcomes on the two servers of one family.
pub(crate) type Family<'a> = (&'a [Section], [(&'a str, Vec<Vec<Outcome>>); 2]);

/// The whole page.
pub(crate) fn render(families: &[Family<'_>]) -> String {
    let mut page = HEAD.to_owned();
    for (sections, servers) in families {
        let names = servers.each_ref().map(|(name, _)| *name);
        let _ = write!(page, "\n## {} and {}\n", names[0], names[1]);
        let mut at = 0;
        for section in sections.iter() {
            let outcomes = servers.each_ref().map(|(_, outcomes)| &outcomes[at..at + section.rows.len()]);
            at += section.rows.len();
            let _ = write!(page, "\n### {}\n\n", section.title);
            page += &match section.form {
                Form::Statements => statements(section, names, outcomes),
                Form::Types => types(section, names, outcomes),
            };
        }
    }
    page
}

fn statements(section: &Section, names: [&str; 2], outcomes: [&[Vec<Outcome>]; 2]) -> String {
    let mut text = "| case | example | outcome |\n|---|---|---|\n".to_owned();
    for (at, row) in section.rows.iter().enumerate() {
        let cell = both(names, outcomes.map(|outcomes| cell(row, &outcomes[at])));
        let _ = writeln!(text, "| {} | {} | {cell} |", escaped(&row.title), example(row));
    }
    text
}

/// A type has two rows: as a plain column, and as the key.
fn types(section: &Section, names: [&str; 2], outcomes: [&[Vec<Outcome>]; 2]) -> String {
    let mut text = "| type | as a column | as the primary key |\n|---|---|---|\n".to_owned();
    for at in (0..section.rows.len()).step_by(2) {
        let cells = [at, at + 1].map(|at| both(names, outcomes.map(|all| cell(&section.rows[at], &all[at]))));
        let _ = writeln!(text, "| {} | {} | {} |", escaped(&section.rows[at].title), cells[0], cells[1]);
    }
    text
}

/// The outcome on both servers, shown once if it is the same.
fn both(names: [&str; 2], cells: [String; 2]) -> String {
    let [first, second] = cells;
    if first == second { first } else { format!("{}: {first}<br>{}: {second}", names[0], names[1]) }
}

/// A row's outcome on one server, shown once if all its statements have the same.
fn cell(row: &Row, outcomes: &[Outcome]) -> String {
    let words: Vec<String> = outcomes.iter().map(word).collect();
    if words.windows(2).all(|pair| pair[0] == pair[1]) {
        return words.into_iter().next().unwrap_or_default();
    }
    let verbs = row.inside.iter().map(|statement| statement.split(' ').next().unwrap_or_default());
    let each = verbs.zip(words).map(|(verb, word)| format!("{verb} {word}"));
    each.collect::<Vec<_>>().join("<br>")
}

fn word(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Captured => "captured".to_owned(),
        Outcome::Relayed => "relayed".to_owned(),
        Outcome::Refused(why) => format!("refused: {}", escaped(why)),
        Outcome::Uncaptured => "**not captured**: runs, and is not undone".to_owned(),
        Outcome::Absent(_) => "–".to_owned(),
        Outcome::Wrong(what) => format!("WRONG: {}", escaped(what)),
    }
}

/// The row's statements, starting with those that run before the transaction.
fn example(row: &Row) -> String {
    let outside = row.outside.iter().map(|statement| format!("{} (before)", code(statement)));
    let inside = row.inside.iter().map(|statement| code(statement));
    outside.chain(inside).collect::<Vec<_>>().join("<br>")
}

/// A statement as code. Inline COPY data is omitted.
fn code(statement: &str) -> String {
    let line = statement.lines().next().unwrap_or_default();
    let tick = if line.contains('`') { "``" } else { "`" };
    format!("{tick}{}{tick}", escaped(&line.replace("{schema}", "shop")))
}

fn escaped(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}
