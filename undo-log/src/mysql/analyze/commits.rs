//! Detects SQL that may end its local transaction, in a multi-statement query or a procedure body. It
//! over-approximates.
//!
//! Source: MySQL manual, 15.3.3 (statements that cause an implicit commit).

use super::functions::listed;
use crate::{
    mysql::sql::{SqlMode, tokens},
    token::Kind,
};

/// Whether the SQL itself may commit, ignoring what it calls. None if it cannot be lexed.
pub fn may_commit(sql: &[u8], mode: SqlMode) -> Option<bool> {
    let all = match tokens(sql, mode) {
        Ok(all) => all,
        Err(error) => return error.is_limit().then_some(true),
    };
    let text = |at: usize| all.get(at).map(|t| String::from_utf8_lossy(t.text(sql))).unwrap_or_default();
    let is = |at: usize, words: &str| listed(words, &text(at));
    let commits = |at: usize| match text(at).to_ascii_uppercase().as_str() {
        "COMMIT" | "AUTOCOMMIT" | "@@AUTOCOMMIT" | "EXECUTE" | "`AUTOCOMMIT`" | "XA" | "ALTER" | "RENAME"
        | "GRANT" | "REVOKE" | "OPTIMIZE" | "FLUSH" | "INSTALL" | "UNINSTALL" => true,
        // After a ROLLBACK, later statements run in autocommit.
        "ROLLBACK" => !is(at + 1 + usize::from(is(at + 1, "WORK")), "TO"),
        "SET" => is(at + 1, "PASSWORD") && is(at + 2, "FOR"),
        "CACHE" | "LOAD" => is(at + 1, "INDEX"),
        "RESET" => is(at + 1, "MASTER SLAVE REPLICA BINARY QUERY"),
        "START" => is(at + 1, "TRANSACTION"),
        "BEGIN" => is(at + 1, "; WORK") || at + 1 == all.len(),
        "TRUNCATE" => !is(at + 1, "("),
        "CREATE" | "DROP" => {
            let what = if is(at + 1, "OR") { at + 3 } else { at + 1 };
            !(is(what, "TEMPORARY PREPARE") || at > 0 && is(at - 1, "SHOW"))
        }
        "LOCK" | "UNLOCK" | "ANALYZE" | "CHECK" | "REPAIR" => {
            is(at + 1, "TABLE TABLES LOCAL NO_WRITE_TO_BINLOG")
        }
        other => other.starts_with("@@") && other.ends_with(".AUTOCOMMIT"),
    };
    Some(
        (0..all.len())
            .any(|at| matches!(all[at].kind, Kind::Word | Kind::Quoted | Kind::Variable) && commits(at)),
    )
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
