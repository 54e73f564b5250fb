//! Collects the names in a statement, so that the proxy can check the catalog for stored functions and for
//! views that call them.
//!
//! Only well-known functions are treated as native: servers differ, and a quoted name is never native.
//!
//! *Native* means built into the server. A reserved word (`RESERVED`) is always native. Another built-in name (`BUILTIN`) counts
//! only if its parenthesis follows without a space.

use crate::{
    mysql::sql::{SqlMode, stream},
    token::{Cursor, Dialect, Kind},
};
use std::{collections::HashSet, sync::LazyLock};

/// The names in a statement, in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    /// Names before a parenthesis that are not certainly native.
    pub called: Vec<String>,
    /// Names before a dot: schemas, tables and packages.
    pub qualifiers: Vec<String>,
    /// Every name in the statement, including its keywords.
    pub all: Vec<String>,
}

/// The most distinct names that are collected.
const MAX_NAMES: usize = 50_000;

/// The names in a text of any size. None if any cannot be read, or if there are too many.
pub fn names_in(sql: &[u8], mode: SqlMode) -> Option<Names> {
    let mut tokens = stream(sql, mode).peekable();
    let mut found = Names::default();
    let mut previous = None;

    // This is true while the tokens form the dotted name that follows INTO.
    let mut after_into = false;
    while let Some(token) = tokens.next() {
        let token = token.ok()?;
        let qualified = previous.replace(token).is_some_and(|before| before.is_punct(sql, b'.'));
        if !matches!(token.kind, Kind::Word | Kind::Quoted) {
            after_into &= token.is_punct(sql, b'.');
            continue;
        }
        let name = token.name(sql, Dialect::MySql)?.to_lowercase();
        let next = tokens.peek().and_then(|next| next.as_ref().ok());
        let precedes_dot = next.is_some_and(|next| next.is_punct(sql, b'.'));
        let precedes_parenthesis = next.is_some_and(|next| next.is_punct(sql, b'('));

        // The parenthesis after the table of an INSERT opens its column list.
        let is_target = after_into;
        let is_into = !qualified && token.is_word(sql, "INTO");
        after_into = is_into || (is_target && precedes_dot);
        if precedes_parenthesis && !is_target {
            // A name is native only if written plainly. Quoted, qualified or followed by a space, it may be a
            // stored function.
            let is_bare_word = token.kind == Kind::Word && !qualified;
            let touches_parenthesis = next.is_some_and(|next| next.start == token.end);
            let is_native = is_bare_word
                && (RESERVED_NAMES.contains(&*name)
                    || (touches_parenthesis && BUILTIN_NAMES.contains(&*name)));
            if !is_native {
                add(&mut found.called, name.clone())?;
            }
        } else if precedes_dot {
            add(&mut found.qualifiers, name.clone())?;
        }
        add(&mut found.all, name)?;
    }
    Some(found)
}

/// The user variables in a text, as it spells them.
pub fn variables_in(sql: &[u8], mode: SqlMode) -> impl Iterator<Item = String> {
    let variables = stream(sql, mode).map_while(Result::ok).filter(|token| token.kind == Kind::Variable);
    let names = variables.map(|token| String::from_utf8_lossy(token.text(sql)).into_owned());
    names.filter(|name| !name.starts_with("@@"))
}

/// Appends a name. Duplicates are removed whenever the list gets long. `None` if there are too many distinct names.
fn add(names: &mut Vec<String>, name: String) -> Option<()> {
    names.push(name);
    if names.len() == 2 * MAX_NAMES {
        names.sort_unstable();
        names.dedup();
        if names.len() > MAX_NAMES {
            return None;
        }
    }
    Some(())
}

/// The index of each call of a function that is neither a common native one nor listed in `more`, and so may not be deterministic.
pub(super) fn unknown_calls(tokens: Cursor<'_>, more: &str) -> impl Iterator<Item = usize> {
    let is_known = move |name: String| {
        RESERVED_NAMES.contains(&name) || BUILTIN_NAMES.contains(&name) || listed(more, &name)
    };
    tokens.indexes().filter(move |at| tokens.is_call(*at) && !tokens.lower_name(*at).is_some_and(is_known))
}

static RESERVED_NAMES: LazyLock<HashSet<String>> = LazyLock::new(|| in_lower_case(RESERVED));
static BUILTIN_NAMES: LazyLock<HashSet<String>> = LazyLock::new(|| in_lower_case(BUILTIN));

fn in_lower_case(list: &str) -> HashSet<String> {
    list.split_ascii_whitespace().map(str::to_ascii_lowercase).collect()
}

/// Whether a name is among the words of a list, in any case.
pub(super) fn listed(list: &str, name: &str) -> bool {
    list.split_ascii_whitespace().any(|word| word.eq_ignore_ascii_case(name))
}

/// Reserved words that may precede a parenthesis. None can name a stored function.
const RESERVED: &str = "ALL AND AS BETWEEN BY CASE COLUMNS CROSS DISTINCT DIV ELSE EXISTS FROM GROUP HAVING IN INDEX INNER \
    INSERT INTO INTERVAL IS JOIN KEY LEFT LIKE LIMIT MOD NOT ON OR ORDER OVER PARTITION PRIMARY REGEXP REPLACE RIGHT \
    RLIKE SELECT SET STRAIGHT_JOIN THEN UNION UNIQUE UPDATE USE USING VALUES WHEN WHERE WITH XOR CHAR CHARACTER \
    DECIMAL VARCHAR BINARY VARBINARY INT BIGINT FLOAT DOUBLE EXCEPT INTERSECT LATERAL JSON_TABLE";

/// The functions that every supported server has built in.
const BUILTIN: &str = "ROW_NUMBER RANK DENSE_RANK LAG LEAD NTILE FIRST_VALUE LAST_VALUE NTH_VALUE CUME_DIST \
    PERCENT_RANK ABS ACOS ADDDATE ADDTIME AES_DECRYPT AES_ENCRYPT ASCII ASIN ATAN ATAN2 AVG BIN BIT_AND BIT_COUNT \
    BIT_LENGTH BIT_OR BIT_XOR CAST CEIL CEILING CHAR_LENGTH CHARACTER_LENGTH CHARSET COALESCE COLLATION COMPRESS \
    CONCAT CONCAT_WS CONNECTION_ID CONV CONVERT CONVERT_TZ COS COT COUNT CRC32 CURDATE CURRENT_DATE CURRENT_TIME \
    CURRENT_TIMESTAMP CURRENT_USER CURTIME DATABASE DATE DATE_ADD DATE_FORMAT DATE_SUB DATEDIFF DATETIME DAY \
    DAYNAME DAYOFMONTH DAYOFWEEK DAYOFYEAR DEFAULT DEGREES ELT EXP EXPORT_SET EXTRACT FIELD FIND_IN_SET FLOOR \
    FORMAT FOUND_ROWS FROM_BASE64 FROM_DAYS FROM_UNIXTIME GET_FORMAT GREATEST GROUP_CONCAT HEX HOUR IF IFNULL \
    INET_ATON INET_NTOA INET6_ATON INET6_NTOA INSTR ISNULL JSON_ARRAY JSON_ARRAYAGG JSON_CONTAINS JSON_EXTRACT \
    JSON_KEYS JSON_LENGTH JSON_MERGE_PATCH JSON_MERGE_PRESERVE JSON_OBJECT JSON_OBJECTAGG JSON_QUOTE JSON_REMOVE \
    JSON_REPLACE JSON_SEARCH JSON_SET JSON_INSERT JSON_TYPE JSON_UNQUOTE JSON_VALID JSON_VALUE LAST_DAY \
    LAST_INSERT_ID LCASE LEAST LENGTH LN LOCALTIME LOCALTIMESTAMP LOCATE LOG LOG10 LOG2 LOWER LPAD LTRIM MAKEDATE \
    MAKETIME MATCH MAX MICROSECOND MID MIN MINUTE MONTH MONTHNAME NOW NULLIF OCT OCTET_LENGTH ORD PERIOD_ADD \
    PERIOD_DIFF PI POSITION POW POWER QUARTER QUOTE RADIANS RAND REGEXP_INSTR REGEXP_REPLACE REGEXP_SUBSTR REPEAT \
    REVERSE ROUND ROW_COUNT RPAD RTRIM SCHEMA SEC_TO_TIME SECOND SHA2 SIGN SIN SOUNDEX SPACE SQRT ST_ASTEXT \
    ST_GEOMFROMTEXT STD STDDEV STDDEV_POP STDDEV_SAMP STR_TO_DATE STRCMP SUBDATE SUBSTR SUBSTRING SUBSTRING_INDEX \
    SUBTIME SUM SYSDATE TAN TIME TIME_FORMAT TIME_TO_SEC TIMEDIFF TIMESTAMP TIMESTAMPADD TIMESTAMPDIFF TO_BASE64 \
    TO_DAYS TO_SECONDS TRIM TRUNCATE UCASE UNCOMPRESS UNHEX UNIX_TIMESTAMP UPPER USER UTC_DATE UTC_TIME \
    UTC_TIMESTAMP UUID VAR_POP VAR_SAMP VARIANCE VERSION WEEK WEEKDAY WEEKOFYEAR WEIGHT_STRING YEAR YEARWEEK";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_seen_however_it_is_written() {
        let sql = b"SELECT now(), `F`(1), shop.abs (2), 2fa(), pk.w() FROM v WHERE a IN (1) AND 'x(' = @y";
        let found = names_in(sql, SqlMode::default()).unwrap();
        assert_eq!(found.called, ["f", "abs", "2fa", "w"]);
        assert_eq!(found.qualifiers, ["shop", "pk"]);
        let quoted = names_in(b"SELECT `now`(), now ()", SqlMode::default()).unwrap();
        assert_eq!(quoted.called, ["now", "now"]);
        assert!(found.all.contains(&"v".to_owned()) && !found.all.contains(&"x".to_owned()));
        assert_eq!(names_in(b"SELECT f\xe9()", SqlMode::default()), None);
    }

    #[test]
    fn a_column_list_is_no_call() {
        let called = |sql: &str| names_in(sql.as_bytes(), SqlMode::default()).unwrap().called;
        assert!(called("INSERT INTO t (a) VALUES (1)").is_empty());
        for sql in [
            "REPLACE INTO `s` . `t`(a) VALUES (f(1))",
            "INSERT INTO t SELECT f(1)",
            "INSERT INTO t (SELECT s.f(1))",
            "SELECT 1 INTO @a, f(1)",
            "SELECT t.into f(1)",
            "SELECT `into` f(1)",
        ] {
            assert_eq!(called(sql), ["f"], "{sql}");
        }
    }
}
