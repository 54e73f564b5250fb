//! What the analysis says of one statement, as text: its class, tables, keys, conditions and refusal.

use atone_sql::{
    condition::Conditions,
    mysql::{
        analyze::{self, Locking, Locks, Selection},
        sql::SqlMode,
    },
    postgres::{self, Comparisons, Values},
    table::{Column, ColumnKind, Key, KeyPart, Table},
    template::Lexed,
    token::{Kind, Token},
};
use atone_undo_log::images::{self, postgres::ExpectedRows};
use std::{fmt::Display, ops::Range};

/// The words of the scripts that are no columns.
const KEYWORDS: &str = "ALL AND ANY ARRAY AS ASC BETWEEN BINARY BY CASE COLLATE CURRENT_DATE CURRENT_TIMESTAMP DELETE DESC DISTINCT \
    ELSE END ESCAPE FALSE FOR FROM GROUP HAVING ILIKE IN INNER INSERT INTERVAL INTO IS JOIN LEFT LIKE LIMIT LOCKED NATURAL NOT NULL OF \
    OFFSET ON OR ORDER OUTER RETURNING SELECT SET SHARE SKIP THEN TRUE UNION UPDATE USING VALUES WHEN WHERE WITH";

/// The lines about one statement.
struct Page<'a> {
    sql: &'a str,
    text: String,
}

impl<'a> Page<'a> {
    /// Adds a line, unless it has nothing to say.
    fn line(&mut self, label: &str, value: impl Display) {
        let value = Vec::from_iter(value.to_string().split_whitespace()).join(" ");
        if !value.is_empty() {
            self.text += &format!("  {label:<9} {value}\n");
        }
    }

    fn list(&mut self, label: &str, items: impl IntoIterator<Item = impl Display>) {
        self.line(label, Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", "));
    }

    fn flags(&mut self, label: &str, flags: &[(bool, &str)]) {
        self.list(label, flags.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name));
    }

    fn part(&self, range: Option<&Range<usize>>) -> &'a str {
        range.map_or("", |range| &self.sql[range.clone()])
    }
}

/// A table that has each name of the statement as a column, and the key `id`.
fn table_for(sql: &str, tokens: &[Token]) -> Table {
    let mut names = vec!["id".to_owned()];
    for token in tokens.iter().filter(|token| matches!(token.kind, Kind::Word | Kind::Quoted)) {
        let name = sql[token.span()].trim_matches(['`', '"']).to_lowercase();
        if !KEYWORDS.split(' ').any(|word| token.is_word(sql.as_bytes(), word)) && !names.contains(&name) {
            names.push(name);
        }
    }
    Table {
        schema: "s".into(),
        name: "t".into(),
        columns: names.iter().map(|name| Column { name: name.clone(), kind: ColumnKind::Number }).collect(),
        key: Key { name: "PRIMARY".into(), parts: vec![KeyPart { column: 0, prefix: None }] },
        uniques: Vec::new(),
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: None,
        insert_order: names,
        defaults: Vec::new(),
        storage: Vec::new(),
        only: false,
        builtins: Default::default(),
    }
}

fn conditions(page: &mut Page<'_>, conditions: Option<Conditions>) {
    let Some(conditions) = conditions else {
        return page.line("uses", "any row of the tables that it names");
    };
    for one in conditions.uses() {
        let role = match () {
            () if one.is_target() => "writes",
            () if one.is_locked() => "locks",
            () => "reads",
        };
        let said = format!("{}, where {}", one.text(), one.restriction().predicate);
        page.line(role, said);
        page.list(
            "  given",
            one.constants().iter().map(|given| format!("{} = {}", given.column, given.values.join(" | "))),
        );
    }
}

fn mysql_write(page: &mut Page<'_>) {
    let write = match analyze::analyze_write(page.sql.as_bytes(), SqlMode::default()) {
        Ok(write) => write,
        Err(what) => return page.line("refused", what),
    };
    page.line("write", format!("{:?} of {}", write.verb, write.table));
    let is_upsert = write.is_upsert();
    page.flags(
        "  is",
        &[(is_upsert, "an upsert"), (!write.stable, "unstable"), (write.returning, "returning")],
    );
    let sources = write.join.iter().flat_map(|join| &join.sources);
    page.list("  join", sources.map(|source| format!("{} as {}", source.name, source.alias)));
    page.list("  deletes", write.join.iter().flat_map(|join| &join.deleted));
    let sql = page.sql;
    let equality =
        |column: &String, value: &analyze::Value| format!("{column} = {}", &sql[value.span.clone()]);
    page.list(
        "  sets",
        write.assigned.iter().zip(&write.values).map(|(column, value)| equality(column, value)),
    );
    page.list("  pins", write.pinned.iter().map(|(column, value)| equality(column, value)));
    page.line("  tail", page.part(write.tail.as_ref()));
    page.list("  columns", write.rows.columns.iter().flatten());
    page.line("  query", page.part(write.rows.query.as_ref()));
    page.list("  rows", (write.rows.count > 0).then_some(write.rows.count));
}

fn mysql_locking(page: &mut Page<'_>, read: &Locking) {
    page.list("locking", read.tables.iter().map(|table| &table.name));
    let Locking { exclusive, skips, drifts, waits, plain, outer, by_matches, .. } = *read;
    let flags = [
        (exclusive, "exclusive"),
        (skips, "skipping"),
        (drifts, "drifting"),
        (waits, "waiting"),
        (plain, "plain"),
    ];
    page.flags(
        "  is",
        &[&flags[..], &[(outer, "outer"), (by_matches, "by matches"), (read.nested.is_some(), "nested")]]
            .concat(),
    );
    page.list("  limit", [page.part(read.limit.as_ref())]);
}

pub(crate) fn mysql(sql: &str) -> String {
    let mode = SqlMode::default();
    let mut page = Page { sql, text: format!("{sql}\n") };
    match analyze::classify(sql.as_bytes(), mode) {
        analyze::Class::Write => mysql_write(&mut page),
        analyze::Class::Unsupported(what) => page.line("refused", what),
        analyze::Class::Read => match analyze::locks(sql.as_bytes(), mode) {
            Locks::None => page.line("is", "Read"),
            Locks::Of(read) => mysql_locking(&mut page, &read),
            Locks::Unclear => match analyze::nested_locks(sql.as_bytes(), mode) {
                Some(read) => mysql_locking(&mut page, &read),
                None => page.line("locking", "unclear"),
            },
        },
        other => page.line("is", format!("{other:?}")),
    }
    match Selection::of(sql, mode).tables() {
        Some(tables) => page.list("queries", tables),
        None => page.line("queries", "unknown tables"),
    }
    conditions(&mut page, images::mysql::conditions(sql, mode));
    page.text
}

pub(crate) fn postgres(sql: &str) -> String {
    let mut page = Page { sql, text: format!("{sql}\n") };
    let table = table_for(sql, &postgres::tokens(sql.as_bytes(), true).unwrap_or_default());
    let class = postgres::classify(sql.as_bytes(), true);
    let values = Values { text: sql, lexed: &Lexed::default() };
    match &class {
        postgres::Class::Write(write) => {
            page.line(
                "write",
                format!(
                    "{:?} of {} as {}",
                    write.verb,
                    &sql[write.table.clone()],
                    &sql[write.reference.clone()]
                ),
            );
            page.flags(
                "  is",
                &[
                    (write.returning, "returning"),
                    (write.calls, "calling"),
                    (write.contained.is_some(), "contained"),
                ],
            );
            page.list("  sets", &write.assigned);
            let comparisons = Comparisons::of(sql, true, write);
            page.list("  at most", comparisons.max_matches(&table));
            page.list("  key", comparisons.condition_on(values, &["id"]).map(|condition| condition.sql));
            let query =
                ExpectedRows::of(sql, true, &class).and_then(|rows| rows.matching_rows(sql)?.filled(values));
            page.list("  finds", query.map(|query| query.sql));
        }
        postgres::Class::Locking(Some(read)) => {
            page.list("locking", read.tables.iter().map(|(name, _)| &sql[name.clone()]));
            let flags = [
                (read.exclusive, "exclusive"),
                (read.weak, "weak"),
                (read.skips, "skipping"),
                (read.waits, "waiting"),
            ];
            page.flags("  is", &flags);
        }
        postgres::Class::Locking(None) => page.line("locking", "unclear"),
        postgres::Class::Unsupported(what) => page.line("refused", what),
        other => page.line("is", format!("{other:?}")),
    }
    conditions(&mut page, postgres::conditions(sql, true));
    page.text
}
