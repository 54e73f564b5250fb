//! Word-level scans of routine bodies and statements. A body can be in any language, so most scans parse nothing.
//!
//! They answer four questions: which names the code uses or calls, whether it may change what names mean, whether it has locking
//! reads, and whether it may search a table. Dynamic SQL stands in strings, so the contents of a body's strings count as code.
//! `standard` is the session's `standard_conforming_strings`.

use super::lexer::{token_list, tokens};
use crate::{outline::Outline, token::Kind};
use std::{collections::BTreeSet, ops::Range};

/// How a body uses FOR UPDATE or FOR SHARE, from harmless to worst. The proxy cannot see which rows such a read locks, so
/// `side_effects` counts it as a hidden effect. Outside a global transaction both `ToWrite` and `ToRead` count, and make the
/// statement wait for the tables' global locks. Inside one, `ToRead` is refused. `ToWrite` is accepted there: the rows that the
/// routine writes get global locks, but any that it only locks get none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Locks {
    /// Not at all, or only inside a write of the same table, as job queues do.
    Nothing,
    /// Each locking read names a table that the routine writes, as in `SELECT … FROM t FOR UPDATE; UPDATE t …`.
    ToWrite,
    /// Some locking read names no table that the routine writes.
    ToRead,
}

/// Whether a character can be a part of an unquoted name.
fn in_name(c: char) -> bool {
    !c.is_ascii() || c.is_ascii_alphanumeric() || c == '_'
}

/// Words and operators, in lower case. Strings and comments count too.
pub(super) fn words(text: &str) -> impl Iterator<Item = String> {
    let names = text.split(|c| !in_name(c));
    let signs = text.split(|c: char| !"+-*/<>=~!@#%^&|`?".contains(c));
    names.chain(signs).filter(|word| !word.is_empty()).map(str::to_ascii_lowercase)
}

/// The words that precede a parenthesis.
pub(super) fn calls(text: &str) -> impl Iterator<Item = String> {
    // The piece after the last parenthesis precedes none.
    let before = text.rsplit('(').skip(1).map(|part| part.trim_end().trim_end_matches('"'));
    before.filter_map(|part| part.rsplit(|c| !in_name(c)).next()).map(str::to_ascii_lowercase)
}

/// Whether a routine's body may change the role or the search path, or create a temporary table. Its strings count as code.
pub fn may_choose_names(body: &str) -> bool {
    // `set_config` is harmless only if its first argument is a literal that names a custom setting. Such a name, as `app.tenant`,
    // has a dot.
    let is_custom = |arguments: &str| {
        let name = arguments.trim_start_matches([' ', '\n', '\r', '\t', '(']).strip_prefix('\'');
        name.and_then(|name| name.split('\'').next()).is_some_and(|name| name.contains('.'))
    };
    if !body.to_ascii_lowercase().split("set_config").skip(1).all(is_custom) {
        return true;
    }
    // Look at pairs of words. `EXECUTE 'SET …'` and `format('SET …')` may build the setting's name at run time.
    let all = Vec::from_iter(words(body).filter(|word| word != "local" && word != "session"));
    all.windows(2).any(|pair| {
        matches!(
            (pair[0].as_str(), pair[1].as_str()),
            (
                "set" | "reset",
                "search_path" | "schema" | "role" | "authorization" | "session_authorization" | "all"
            ) | ("execute" | "format", "set" | "reset")
                | ("create", "temp" | "temporary")
        )
    })
}

/// How a body uses locking reads. Strings count, because the routine may execute them. Comments do not.
pub(super) fn locks(body: &str) -> Locks {
    locks_by(body, Strings::AreCode)
}

/// The tables that a statement or routine reads with SKIP LOCKED, as written. If a statement with SKIP LOCKED cannot be parsed,
/// every name in it is listed.
pub fn skipped_tables(sql: &str, standard: bool) -> Vec<String> {
    let Ok(list) = token_list(sql, standard) else { return Vec::new() };
    let mut names = BTreeSet::new();
    for part in list.cursor().statements().into_iter().filter(|part| part.has_phrase("SKIP LOCKED")) {
        let outline = Outline::in_routine(part);
        match outline.blocks() {
            Ok(blocks) => {
                let sources = blocks.iter().filter(|one| one.skips_locked()).flat_map(|one| &one.sources);
                names.extend(sources.filter_map(|one| Some(outline.part(one.table()?).text().to_owned())));
            }
            Err(_) => {
                let firsts = part.indexes().filter(|at| part.is_name(*at) && !part.follows_punct(*at, b'.'));
                names.extend(firsts.map(|at| part.dotted_name(at).text().to_owned()));
            }
        }
    }
    names.into_iter().collect()
}

/// Whether a write contains a locking read that does not name the written table.
pub fn locks_beside_write(sql: &str) -> bool {
    locks_by(sql, Strings::AreData) != Locks::Nothing
}

/// A statement's text for these scans, without its strings and comments, and with `_` in place of the tokens in the byte range
/// `target`. The body of a DO is a string, but stays. `target` is the name of the table that the statement writes, so that a scan
/// finds only the other tables that it uses.
pub fn code_without(sql: &str, standard: bool, target: Range<usize>) -> String {
    let Ok(all) = tokens(sql.as_bytes(), standard) else { return sql.to_owned() };
    let is_block = all.first().is_some_and(|first| sql[first.span()].eq_ignore_ascii_case("do"));
    let code = all.iter().filter(|token| is_block || token.kind != Kind::String).map(|token| token.span());
    let parts = code.map(|span| if target.contains(&span.start) { "_" } else { &sql[span] });
    parts.collect::<Vec<_>>().join(" ").replace(" . ", ".")
}

/// Whether SQL may search a table: it names it other than as the target of an INSERT, or runs dynamic SQL.
pub fn may_search(sql: &str, table: &str) -> bool {
    let sql = sql.to_lowercase().replace('"', "");
    let table = table.to_lowercase().replace('"', "");
    let paths = sql.split(|c| !in_name(c) && c != '.').filter(|path| !path.is_empty());
    let names: Vec<&str> = paths.filter_map(|path| path.rsplit('.').next()).collect();
    let is_searched = |at: usize| names[at] == table && !names[..at].ends_with(&["insert", "into"]);

    // A name with other characters would have been split, so look for it as a substring.
    let has_unusual_name = !table.chars().all(in_name) && sql.contains(&table);
    names.contains(&"execute") || (0..names.len()).any(is_searched) || has_unusual_name
}

/// Whether a scan looks into strings.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Strings {
    /// A routine may execute them.
    AreCode,
    AreData,
}

/// How some code uses locking reads.
fn locks_by(body: &str, strings: Strings) -> Locks {
    // Rebuild the text without comments, quotes and case.
    let mut text = String::new();
    let standard = true;
    match tokens(body.as_bytes(), standard) {
        Ok(all) => {
            for token in all.iter().filter(|token| strings == Strings::AreCode || token.kind != Kind::String)
            {
                text.push_str(body.get(token.span()).unwrap_or_default());
                text.push(' ');
            }
        }
        // The text is too large to lex, so assume the worst.
        Err(error) if error.is_limit() => return Locks::ToRead,
        // A body may be in another language, and is then scanned as it is.
        Err(_) if strings == Strings::AreCode => text.push_str(body),
        // The server does not run a statement that cannot be lexed.
        Err(_) => {}
    }
    let text = text.to_ascii_lowercase().replace('"', "").replace(" . ", ".");

    // A locking read is harmless if its own statement writes one of its tables. The worst statement decides.
    let statements: Vec<Statement<'_>> = text.split(';').map(Statement::read).collect();
    let grade = |reader: &Statement<'_>| {
        let writes_its_table =
            |writer: &Statement<'_>| writer.written.iter().any(|table| reader.read.contains(table));
        if !reader.locks || writes_its_table(reader) {
            Locks::Nothing
        } else if statements.iter().any(writes_its_table) {
            Locks::ToWrite
        } else {
            Locks::ToRead
        }
    };
    statements.iter().map(grade).max().unwrap_or(Locks::Nothing)
}

/// The text between two semicolons, with its possible table names.
#[derive(Default)]
struct Statement<'t> {
    /// It has a locking clause on a table, or in dynamic SQL.
    locks: bool,
    /// The names after FROM or JOIN, without their schemas.
    read: BTreeSet<&'t str>,
    /// The names after UPDATE, DELETE FROM, INSERT INTO or MERGE INTO, without their schemas.
    written: Vec<&'t str>,
}

impl<'t> Statement<'t> {
    fn read(text: &'t str) -> Self {
        let names = text.split(|c| !in_name(c) && c != '.').filter_map(|name| name.rsplit('.').next());
        // Dropping these words turns `FOR NO KEY UPDATE` into `for update`, and `FROM ONLY t` into `from t`.
        let all: Vec<&str> = names.filter(|name| !matches!(*name, "" | "only" | "no" | "key")).collect();
        let executes = all.contains(&"execute");
        let mut found = Self::default();
        for at in 0..all.len() {
            match all[..=at] {
                // Without a table before it, `FOR UPDATE` locks nothing, unless dynamic SQL supplies the table.
                [.., "for", "update" | "share"] => found.locks |= !found.read.is_empty() || executes,
                // The word after a locking clause is not the target of an UPDATE.
                [.., "for", "update", _] => {}
                [.., "update", table]
                | [.., "delete", "from", table]
                | [.., "insert" | "merge", "into", table] => found.written.push(table),
                [.., "from" | "join", table] => drop(found.read.insert(table)),
                _ => {}
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strings_of_a_write_are_values() {
        assert!(locks_beside_write("INSERT INTO o SELECT v FROM t FOR SHARE"));
        assert!(!locks_beside_write("INSERT INTO o VALUES ('SELECT v FROM t FOR SHARE')"));
    }

    #[test]
    fn a_lock_is_for_a_write_if_its_table_is_written() {
        for (body, expected) in [
            ("SELECT v FROM t -- not for update\n; RAISE 'no row for update'", Locks::Nothing),
            ("PERFORM FROM ONLY s.\"t\" FOR NO KEY UPDATE; UPDATE t SET v = 1", Locks::ToWrite),
            ("DELETE FROM t WHERE id IN (SELECT id FROM t FOR UPDATE SKIP LOCKED)", Locks::Nothing),
            ("WITH c AS (SELECT id FROM t FOR UPDATE) UPDATE t SET v = 1 FROM c", Locks::Nothing),
            ("SELECT v FROM t /* FOR UPDATE */", Locks::Nothing),
            ("PERFORM extract(epoch FROM at) FROM t FOR UPDATE; MERGE INTO t USING u", Locks::ToWrite),
            ("q := 'SELECT v FROM t'; EXECUTE q || ' FOR UPDATE'", Locks::ToRead),
            ("PERFORM FROM u FOR UPDATE; UPDATE t SET v = 1", Locks::ToRead),
            ("SELECT '--' FROM t\nFOR KEY SHARE", Locks::ToRead),
            ("EXECUTE format('SELECT v FROM %I FOR UPDATE', name)", Locks::ToRead),
        ] {
            assert_eq!(locks(body), expected, "{body}");
        }
    }
}
