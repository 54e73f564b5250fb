//! Distinguishes possible syntax errors from valid but unsupported statements.

use super::{cross_check, outline};
use crate::mysql::sql::{SqlMode, tokens};

/// Whether the server may also reject this unsupported statement as a syntax error.
pub fn may_be_syntax_error(sql: &[u8], mode: SqlMode) -> bool {
    let (text, tokens) = match (std::str::from_utf8(sql), tokens(sql, mode)) {
        (Ok(text), Ok(tokens)) => (text, tokens),
        (_, lexed) => return !lexed.is_err_and(|error| error.is_limit()),
    };
    let Some(first) = tokens.first() else { return false };
    let verb = text[first.span()].to_ascii_uppercase();
    match verb.as_str() {
        _ if tokens.iter().any(|t| t.conditional) => false,
        "INSERT" | "UPDATE" | "DELETE" => {
            outline::is_small(sql, &tokens) && cross_check::read(text, &tokens, &[]).is_err()
        }
        known => !STATEMENTS.contains(&known),
    }
}

/// The first keywords of other valid statements.
const STATEMENTS: [&str; 65] = [
    "ALTER",
    "ANALYZE",
    "BACKUP",
    "BEGIN",
    "BINLOG",
    "CACHE",
    "CALL",
    "CASE",
    "CHANGE",
    "CHECK",
    "CHECKSUM",
    "CLONE",
    "COMMIT",
    "CREATE",
    "DEALLOCATE",
    "DECLARE",
    "DESC",
    "DESCRIBE",
    "DO",
    "DROP",
    "EXECUTE",
    "EXPLAIN",
    "FLUSH",
    "FOR",
    "GET",
    "GRANT",
    "HANDLER",
    "HELP",
    "IF",
    "IMPORT",
    "INSTALL",
    "KILL",
    "LOAD",
    "LOCK",
    "LOOP",
    "OPTIMIZE",
    "PREPARE",
    "PURGE",
    "RELEASE",
    "RENAME",
    "REPAIR",
    "REPEAT",
    "REPLACE",
    "RESET",
    "RESIGNAL",
    "RESTART",
    "REVOKE",
    "ROLLBACK",
    "SAVEPOINT",
    "SELECT",
    "SET",
    "SHOW",
    "SHUTDOWN",
    "SIGNAL",
    "START",
    "STOP",
    "TABLE",
    "TRUNCATE",
    "UNINSTALL",
    "UNLOCK",
    "USE",
    "VALUES",
    "WHILE",
    "WITH",
    "XA",
];

#[cfg(test)]
mod tests {
    use super::may_be_syntax_error;
    use crate::mysql::sql::SqlMode;

    #[test]
    fn only_unparsable_statements_may_be_syntax_errors() {
        for sql in
            ["SELEC 1", "SELECT 'open", "INSERT INTO t VALUES", "UPDATE t SET v = 1 WHERE id = 1 WHERE"]
        {
            assert!(may_be_syntax_error(sql.as_bytes(), SqlMode::default()), "{sql}");
        }
        for sql in [
            "DROP TABLE t",
            "CALL p()",
            "/*! SELECT 1 */",
            "INSERT IGNORE INTO t VALUES (1)",
            "",
            "GET DIAGNOSTICS @n = NUMBER",
        ] {
            assert!(!may_be_syntax_error(sql.as_bytes(), SqlMode::default()), "{sql}");
        }
    }
}
