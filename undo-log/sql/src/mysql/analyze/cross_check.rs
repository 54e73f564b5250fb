//! Cross-checks the proxy's analysis of a write with sqlparser, a third-party SQL parser: same verb, table, columns and row
//! count. In the comparisons, "ours" is what the proxy's own analysis (`Write`) has found, and "theirs" is sqlparser's.
//!
//! sqlparser gets normalized tokens, without comments and with simple literals, so that neither `sql_mode` nor a string's
//! contents can mislead it. Its rendering and spans are never used.
//!
//! sqlparser is only a second opinion, because it mistakes modifiers for table names. The write is refused if sqlparser
//! disagrees. An expression that sqlparser cannot parse does not count as a disagreement. In that case sqlparser is given
//! the statement's *skeleton* instead, which has no expressions (`super::skeleton`). An `Omission` is a part that the skeleton
//! leaves out, with the text that replaces it.
//!
//! The caller passes only writes of the basic forms. So a join, IGNORE or a similar clause in sqlparser's tree is a disagreement
//! too.

use super::{
    skeleton::{Omission, is_small, omissions},
    write::{Verb, Write},
};
use crate::{
    mysql::sql::identifier,
    outline::{Block, Outline},
    token::{Cursor, Kind},
    unsupported::Unsupported,
};
use sqlparser::{
    ast::{
        AssignmentTarget, Delete, FromTable, Insert, ObjectName, ObjectNamePart, SetExpr, Statement,
        TableFactor, TableObject, TableWithJoins, Update,
    },
    dialect::MySqlDialect,
    parser::{Parser, ParserError},
};

/// Fails unless sqlparser reads the write as the proxy's own analysis has. `outline` has the tokens and the structure of the
/// whole text, and `block` is the INSERT, UPDATE or DELETE in it.
pub(super) fn confirm(outline: &Outline<'_>, block: &Block, write: &Write) -> Result<(), Unsupported> {
    let tokens = outline.part(&block.span);
    // Try the whole statement first. If it is too large or does not parse, use the skeleton, which keeps only an INSERT's first
    // row.
    let whole = if is_small(tokens) { read(tokens, &[]).ok() } else { None };
    let rows = if whole.is_some() { write.rows.count } else { 1 };
    let statements = match whole {
        Some(statements) => statements,
        None => read(tokens, &omissions(outline, block)?)
            .map_err(|e| Unsupported::new(format!("a statement that the proxy cannot parse ({e})")))?,
    };
    let [statement] = &statements[..] else {
        return Err(Unsupported::new("a multi-statement query"));
    };
    let agreed = match (write.verb, statement) {
        (Verb::Insert, Statement::Insert(insert)) => same_insert(insert, write, rows),
        (Verb::Update, Statement::Update(update)) => same_update(update, write),
        (Verb::Delete, Statement::Delete(delete)) => same_delete(delete, write),
        _ => false,
    };
    if agreed { Ok(()) } else { Err(Unsupported::new("a statement with ambiguous syntax")) }
}

/// Parses the statement with sqlparser, after replacing the `omitted` parts.
pub(super) fn read(tokens: Cursor<'_>, omitted: &[Omission]) -> Result<Vec<Statement>, ParserError> {
    let plain = respell(tokens, omitted);
    Parser::new(&MySqlDialect {}).with_recursion_limit(200).try_with_sql(&plain)?.parse_statements()
}

/// The text for sqlparser. Each literal becomes `'s'` or `1`, and each `omitted` part becomes its replacement.
fn respell(tokens: Cursor<'_>, omitted: &[Omission]) -> String {
    let mut plain = String::new();
    let mut omitted = omitted.iter().peekable();
    let mut at = 0;
    while at < tokens.len() {
        if let Some((part, replacement)) = omitted.next_if(|(part, _)| part.start == tokens.span().start + at)
        {
            plain.extend([" ", replacement, " "]);
            at += part.len();
            continue;
        }
        // Keep a space only where the original has a gap, since `<=` and the like are two adjacent tokens.
        if tokens.one(at).bytes().start > tokens.before(at).bytes().end {
            plain.push(' ');
        }
        let text = tokens.one(at).text();
        match tokens.tokens()[at].kind {
            Kind::String => plain.push_str("'s'"),
            // A template has a marker for the literal in `DATE '…'` or `_binary '…'`, where no parameter may stand.
            Kind::Param if at > 0 && tokens.kind(at - 1) == Some(Kind::Word) => plain.push_str(" 's'"),
            // The lexer counts `x'1F'` and `b'01'` as numbers.
            Kind::Number if text.contains('\'') => plain.push_str("'s'"),
            Kind::Number if text.bytes().all(|b| b.is_ascii_digit()) => plain.push('1'),
            // A name under ANSI_QUOTES gets backticks, since sqlparser would read it as a string.
            Kind::Quoted if text.starts_with('"') => {
                plain.push_str(&identifier(&tokens.name(at).unwrap_or_default()))
            }
            _ => plain.push_str(text),
        }
        at += 1;
    }
    plain
}

/// Whether a part of a name is ours. sqlparser leaves doubled quotes in identifiers unchanged.
fn same_part(part: &ObjectNamePart, ours: &str) -> bool {
    part.as_ident().is_some_and(|theirs| theirs.value.replace("``", "`") == ours.replace("``", "`"))
}

/// Compares schema and table name. A name with more parts never matches.
fn same_name(name: &ObjectName, write: &Write) -> bool {
    let ours = Vec::from_iter(write.table.schema.iter().chain([&write.table.name]));
    name.0.len() == ours.len() && name.0.iter().zip(ours).all(|(theirs, ours)| same_part(theirs, ours))
}

fn same_table(table: &TableWithJoins, write: &Write) -> bool {
    let TableFactor::Table { name, args: None, partitions, .. } = &table.relation else { return false };
    table.joins.is_empty() && partitions.is_empty() && same_name(name, write)
}

fn same_column(name: &ObjectName, ours: &str) -> bool {
    name.0.last().is_some_and(|part| same_part(part, ours))
}

/// Whether sqlparser sees a plain INSERT with the same table, columns and row lengths. `rows` is how many rows it was given.
fn same_insert(insert: &Insert, write: &Write, rows: usize) -> bool {
    let TableObject::TableName(name) = &insert.table else { return false };
    let plain = !insert.ignore && !insert.overwrite && !insert.replace_into && insert.on.is_none();
    let plain = plain && insert.priority.is_none() && insert.partitioned.is_none();
    if !plain || !same_name(name, write) || insert.returning.is_some() != write.returning {
        return false;
    }
    let ours = write.rows.columns.as_deref().unwrap_or_default();

    // `INSERT … SET a = 1` has one row and no VALUES.
    if !insert.assignments.is_empty() {
        return ours.len() == insert.assignments.len() && write.rows.count == 1;
    }
    let Some(SetExpr::Values(values)) = insert.source.as_ref().map(|source| &*source.body) else {
        return false;
    };
    insert.columns.len() == ours.len()
        && insert.columns.iter().zip(ours).all(|(theirs, ours)| same_column(theirs, ours))
        // `kept` has our rows, or only the first of a very long list.
        && values.rows.iter().map(|row| row.content.len()).eq(write.rows.kept.iter().take(rows).map(Vec::len))
}

fn same_update(update: &Update, write: &Write) -> bool {
    let same = update.assignments.iter().zip(&write.assigned).all(|(theirs, ours)| match &theirs.target {
        AssignmentTarget::ColumnName(name) => same_column(name, ours),
        AssignmentTarget::Tuple(_) => false,
    });
    let plain = update.from.is_none() && update.returning.is_none();
    plain && same && update.assignments.len() == write.assigned.len() && same_table(&update.table, write)
}

fn same_delete(delete: &Delete, write: &Write) -> bool {
    let (FromTable::WithFromKeyword(from) | FromTable::WithoutKeyword(from)) = &delete.from;
    let plain = delete.tables.is_empty() && delete.using.is_none() && delete.returning.is_none();
    plain && matches!(&from[..], [table] if same_table(table, write))
}

#[cfg(test)]
mod tests {
    use crate::mysql::{
        analyze::{ValueKind, Verb, analyze_write},
        sql::SqlMode,
    };

    fn read(sql: &str) -> Result<crate::mysql::analyze::Write, crate::unsupported::Unsupported> {
        analyze_write(sql.as_bytes(), SqlMode::default())
    }

    #[test]
    fn single_table_writes_are_understood() {
        let cases = [
            ("UPDATE t SET a=1", Verb::Update, "t", "t", None),
            (
                "UPDATE shop.`or``der` AS o SET o.a = b+1, `b` = 'x,y' WHERE id IN (1,2)",
                Verb::Update,
                "shop.or`der",
                "shop.`or``der` AS o",
                Some("WHERE id IN (1,2)"),
            ),
            (
                "update kv T set T.V=T.V+10 where t.ID=? order by id desc limit 1;",
                Verb::Update,
                "kv",
                "kv T",
                Some("where t.ID=? order by id desc limit 1"),
            ),
            ("DELETE FROM t WHERE a = (SELECT 1)", Verb::Delete, "t", "t", Some("WHERE a = (SELECT 1)")),
            ("DELETE FROM t", Verb::Delete, "t", "t", None),
            (
                "DELETE FROM t WHERE t.mod MOD 2 = MOD(1, 2)",
                Verb::Delete,
                "t",
                "t",
                Some("WHERE t.mod MOD 2 = MOD(1, 2)"),
            ),
            (
                "DELETE FROM t WHERE k = _binary x'ff'",
                Verb::Delete,
                "t",
                "t",
                Some("WHERE k = _binary x'ff'"),
            ),
            ("INSERT INTO t VALUES (1,'a'),(2,DEFAULT)", Verb::Insert, "t", "t", None),
            ("INSERT t(a,b) VALUE (NOW(), ?)", Verb::Insert, "t", "t", None),
            ("INSERT INTO t SET a = 1, b = ?", Verb::Insert, "t", "t", None),
            ("INSERT INTO t VALUES (1) RETURNING *", Verb::Insert, "t", "t", None),
            ("INSERT INTO t(a) VALUES (1), (2) RETURNING `t`.`id`, a + 1 AS b", Verb::Insert, "t", "t", None),
            ("INSERT INTO t SET a = 1 RETURNING id", Verb::Insert, "t", "t", None),
        ];
        for (sql, verb, table, target, tail) in cases {
            let write = read(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
            assert_eq!((write.verb, write.table.to_string().as_str()), (verb, table), "{sql}");
            assert_eq!(&sql[write.target], target, "{sql}");
            assert_eq!(write.tail.map(|t| &sql[t]), tail, "{sql}");
        }
    }

    #[test]
    fn value_kinds_are_distinguished() {
        let write = read("INSERT INTO t(a,b,c,d,e,f) VALUES (-1, 'x', ?, NULL, DEFAULT, 1+?), (1,?,3,4,5,6)")
            .unwrap();
        let kinds: Vec<_> = write.rows.kept[0].iter().map(|v| v.kind).collect();
        use ValueKind::{Default, Expression, Null, Number, Param, Text};
        assert_eq!(kinds, [Number, Text, Param(0), Null, Default, Expression]);
        assert_eq!(write.rows.kept[1][1].kind, Param(2));
        assert_eq!(write.params.len(), 3);
    }

    #[test]
    fn unstable_tails_are_seen() {
        for (sql, stable) in [
            ("UPDATE t SET a=RAND() WHERE id=1", true),
            ("UPDATE t SET a=1 WHERE RAND()<0.5", false),
            ("UPDATE t SET a=1 WHERE upd < NOW(6)", false),
            ("UPDATE t SET a=1 WHERE upd < CURRENT_TIMESTAMP", false),
            ("UPDATE t SET a=1 WHERE id IN (SELECT id FROM u)", false),
            ("UPDATE t SET a=1 ORDER BY id LIMIT 3", false),
            ("UPDATE t SET a=1 ORDER BY id", true),
            ("DELETE FROM t WHERE a=@x", false),
            ("DELETE FROM t WHERE f(a)", false),
            ("DELETE FROM t WHERE ABS(a) > 1", true),
        ] {
            assert_eq!(read(sql).unwrap().stable, stable, "{sql}");
        }
        let sql = "UPDATE t SET a=1 WHERE b ORDER BY id DESC LIMIT 3";
        assert_eq!(&sql[read(sql).unwrap().order.unwrap()], "ORDER BY id DESC ");
    }

    #[test]
    fn anything_else_is_refused() {
        for sql in [
            "UPDATE /*+ SET_VAR(time_zone='+02:00') */ t SET a=1 WHERE b='2024-05-01 12:00:00'",
            "UPDATE (SELECT 1) x SET a=1",
            "UPDATE t FOR PORTION OF p FROM 1 TO 2 SET a=1",
            "DELETE FROM t, u",
            "DELETE FROM t WHERE a=1 RETURNING a",
            "DELETE FROM t RETURNING a",
            "DELETE HISTORY FROM t",
            "DELETE IGNORE FROM t LIMIT 1 ORDER BY id",
            "DELETE a FROM t a WHERE 1 UNION SELECT 1",
            "DELETE a FROM t a INTO OUTFILE 'x'",
            "INSERT INTO t SELECT 1 INTO OUTFILE 'x'",
            "INSERT INTO t SELECT 1) SELECT (2",
            "REPLACE INTO t SELECT 1; DELETE FROM t",
            "INSERT DELAYED INTO t VALUES (1)",
            "INSERT INTO t VALUES (1) RETURNING (SELECT v FROM u FOR UPDATE)",
            "INSERT INTO t VALUES ROW(1)",
            "INSERT INTO t VALUES (1,)",
            "INSERT INTO a.b.c VALUES (1)",
            "UPDATE t SET a=1 WHERE ROW_COUNT() = 1",
            "UPDATE t SET a=1 WHERE (b=1",
            "UPDATE t SET (a,b)=(1,2)",
            "UPDATE t SET a=1; DELETE FROM t",
        ] {
            assert!(read(sql).is_err(), "{sql}: {:?}", read(sql));
        }
    }

    #[test]
    fn strings_cannot_mislead_the_cross_check() {
        let mode = SqlMode { ansi_quotes: true, no_backslash_escapes: true, double_byte: None };
        let write = analyze_write(br#"UPDATE "t" SET a='\' WHERE b='x'"#, mode).unwrap();
        assert_eq!(write.table.name, "t");
        assert_eq!(write.tail, Some(21..32));
    }
}
