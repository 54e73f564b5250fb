//! Detects SQL that may end its local transaction, in a multi-statement query or a procedure body. It
//! over-approximates.
//!
//! Source: MySQL manual, 15.3.3 (statements that cause an implicit commit).
//!
//! A list of words, as in `is(at, "A B")`, means any one of them. `is_phrase` wants them in sequence.

use crate::mysql::sql::{SqlMode, token_list};

/// Whether the SQL itself may commit, ignoring what it calls. Returns `None` if the text is malformed. A text that is only too
/// large to analyse counts as one that may commit.
pub fn may_commit(sql: &[u8], mode: SqlMode) -> Option<bool> {
    let list = match token_list(sql, mode) {
        Ok(list) => list,
        Err(error) => return error.is_limit().then_some(true),
    };
    let all = list.cursor();
    let commits = |at: usize| match String::from_utf8_lossy(all.spelling(at)).to_ascii_uppercase().as_str() {
        // Setting `autocommit` may commit, and EXECUTE may run any statement.
        "COMMIT" | "AUTOCOMMIT" | "@@AUTOCOMMIT" | "EXECUTE" | "`AUTOCOMMIT`" | "XA" | "ALTER" | "RENAME"
        | "GRANT" | "REVOKE" | "OPTIMIZE" | "FLUSH" | "INSTALL" | "UNINSTALL" => true,
        // After a ROLLBACK, later statements run in autocommit.
        "ROLLBACK" => !all.is(at + 1, "TO") && !all.is_phrase(at + 1, "WORK TO"),
        "SET" => all.is_phrase(at + 1, "PASSWORD FOR"),
        "CACHE" | "LOAD" => all.is(at + 1, "INDEX"),
        "RESET" => all.is(at + 1, "MASTER SLAVE REPLICA BINARY QUERY"),
        "START" => all.is(at + 1, "TRANSACTION"),
        // Any other BEGIN opens a block of a stored program, and starts no transaction.
        "BEGIN" => all.is(at + 1, "WORK") || all.is_punct(at + 1, b';') || at + 1 == all.len(),
        // `TRUNCATE(x, d)` is a numeric function.
        "TRUNCATE" => !all.is_call(at),
        "CREATE" | "DROP" => {
            // Skip `OR REPLACE`. Temporary tables, DROP PREPARE and SHOW CREATE do not commit.
            let what = if all.is(at + 1, "OR") { at + 3 } else { at + 1 };
            !all.is(what, "TEMPORARY PREPARE") && !all.follows(at, "SHOW")
        }
        "LOCK" | "UNLOCK" | "ANALYZE" | "CHECK" | "REPAIR" => {
            all.is(at + 1, "TABLE TABLES LOCAL NO_WRITE_TO_BINLOG")
        }
        other => other.starts_with("@@") && other.ends_with(".AUTOCOMMIT"),
    };
    // Every token but a literal or parameter is tested, wherever it stands. So a column named `commit` counts too.
    Some(all.indexes().any(|at| !all.is_value(at) && commits(at)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_found_anywhere() {
        for (sql, commits) in [
            ("BEGIN START TRANSACTION; UPDATE t SET v = 1; END", true),
            ("BEGIN DECLARE EXIT HANDLER FOR SQLEXCEPTION ROLLBACK; END", true),
            ("UPDATE t SET v = 1; /*!50000 commit */", true),
            ("UPDATE t SET v = 1; BEGIN", true),
            ("SET @@session.autocommit = 1", true),
            ("IF a THEN TRUNCATE t; END IF", true),
            ("EXECUTE IMMEDIATE @sql", true),
            ("BEGIN CREATE TEMPORARY TABLE a (start INT); DROP TEMPORARY TABLE a; END", false),
            ("SELECT TRUNCATE(v, 1), 'COMMIT', `commit` FROM t LOCK IN SHARE MODE -- COMMIT", false),
            ("SHOW CREATE TABLE t; ROLLBACK WORK TO a", false),
        ] {
            assert_eq!(may_commit(sql.as_bytes(), SqlMode::default()), Some(commits), "{sql}");
        }
    }
}
