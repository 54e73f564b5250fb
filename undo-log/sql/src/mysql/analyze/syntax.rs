//! Distinguishes possible syntax errors from valid but unsupported statements.
//!
//! A client with a typo should get the server's syntax error, and not Atone's "unsupported". So the proxy has the server prepare
//! a suspect statement before it refuses it. The statement is refused either way, and a wrong answer here only changes which
//! error the client gets, or costs a round trip.

use super::{cross_check, skeleton::is_small};
use crate::mysql::sql::{SqlMode, outline};

/// The first keywords of valid statements, other than INSERT, UPDATE and DELETE.
const STATEMENTS: &str = "ALTER ANALYZE BACKUP BEGIN BINLOG CACHE CALL CASE CHANGE CHECK CHECKSUM CLONE COMMIT CREATE DEALLOCATE \
    DECLARE DESC DESCRIBE DO DROP EXECUTE EXPLAIN FLUSH FOR GET GRANT HANDLER HELP IF IMPORT INSTALL KILL LOAD LOCK LOOP OPTIMIZE \
    PREPARE PURGE RELEASE RENAME REPAIR REPEAT REPLACE RESET RESIGNAL RESTART REVOKE ROLLBACK SAVEPOINT SELECT SET SHOW SHUTDOWN \
    SIGNAL START STOP TABLE TRUNCATE UNINSTALL UNLOCK USE VALUES WHILE WITH XA";

/// Whether the server may also reject this unsupported statement as a syntax error.
pub fn may_be_syntax_error(sql: &[u8], mode: SqlMode) -> bool {
    let outline = match (std::str::from_utf8(sql), outline(sql, mode)) {
        (Ok(_), Ok(outline)) => outline,
        // A text that is malformed or not UTF-8 may be invalid. One that only exceeds a limit of the analysis is presumed valid.
        (_, lexed) => return !lexed.is_err_and(|error| error.is_limit()),
    };
    let all = outline.cursor();

    // A text with a version comment (`/*! … */`) is not judged, because the server may skip those tokens.
    if all.is_empty() || outline.has_version_comment() {
        false
    } else if all.is(0, "INSERT UPDATE DELETE") {
        // Ask the third-party parser sqlparser, if the statement is small enough for it.
        is_small(all) && cross_check::read(all, &[]).is_err()
    } else {
        !all.is(0, STATEMENTS)
    }
}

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
