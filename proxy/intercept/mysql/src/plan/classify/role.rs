//! What a statement means for the *binding* of its local transaction, which is its link to an xid.
//!
//! The session needs the role to decide when a tag joins a global transaction, and when that binding ends. A tagged `Write` or
//! `Other` enters the global transaction, which then captures or refuses it. A tagged `Read` enters only if it locks or may
//! write, and otherwise just reads as that xid. So `Write` is the cautious answer for a text that is not understood.

use super::{
    facts::Facts,
    kind::Kind,
    words::{defines_routine, has_more_statements, is_read, is_write},
};
use atone_proxy_io::wire::{mysql::scan::may_be_multi_statement, text::mentions};
use atone_sql::mysql::{
    analyze::{Class, split},
    sql::{SqlMode, is_unconditional},
};

/// What a statement means for the binding. The order of the variants matters, because the role of a multi-statement follows from
/// the greatest among its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// The statement neither reads nor writes the application's rows. Examples are USE and SAVEPOINT.
    Neutral,
    /// The statement writes only a table in `exclude_tables`, and is relayed. `role_of` gives `Write` for it, and the session
    /// changes that.
    Excluded,
    /// A read, a SET, or the definition of a temporary table. It may lock, or call a function that writes.
    Read,
    Begin,
    Commit,
    Rollback,
    /// DDL and anything else that a global transaction refuses.
    Other,
    Write,
}

/// The role of a text. One that cannot be split reliably counts as a write.
pub(crate) fn role_of(text: &[u8], mode: SqlMode) -> Role {
    if is_write(text) {
        return Role::Write;
    }
    if may_be_multi_statement(text) {
        let Ok(parts) = split(text, mode) else { return Role::Write };
        if parts.len() > 1 && !defines_routine(text, mode) {
            // The server may skip a version comment such as `/*!80000 … */` together with its semicolons, and so find other
            // statements. `is_unconditional` says that the text has none.
            if !is_unconditional(text, mode) {
                return Role::Write;
            }

            // Several statements count as a write if one is a write, and as a read if none does more than read. Any other mix with
            // BEGIN, COMMIT, ROLLBACK or DDL is `Other`.
            let strongest = parts.into_iter().map(|part| role_of(&text[part], mode)).max();
            return strongest
                .filter(|strongest| *strongest <= Role::Read || *strongest == Role::Write)
                .unwrap_or(Role::Other);
        }

        // The semicolons belong to a routine's body, unless further statements follow its definition.
        if parts.len() > 1 {
            return if has_more_statements(text, mode) { Role::Write } else { Role::Other };
        }
    }
    if is_read(text) {
        // A global transaction refuses a SELECT that writes a file.
        let writes_file = (mentions(text, b"OUTFILE") || mentions(text, b"DUMPFILE"))
            && matches!(Facts::of(text, mode).class, Class::Unsupported(_));
        return if writes_file { Role::Other } else { Role::Read };
    }
    let facts = Facts::of(text, mode);
    match facts.class {
        Class::Read | Class::Set => Role::Read,
        Class::Begin => Role::Begin,
        Class::Commit(_) => Role::Commit,
        Class::Rollback(_) => Role::Rollback,
        Class::Write => Role::Write,
        // `Unsupported` is what a global transaction cannot capture. A temporary table has no rows to protect. An unparsed
        // statement, such as CALL, may write any.
        Class::Unsupported(_) if facts.defines_temporary_table => Role::Read,
        Class::Unsupported(_) if facts.kind == Kind::Unparsed => Role::Write,
        Class::Unsupported(_) => Role::Other,
        Class::Empty
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Autocommit(_)
        | Class::Use
        | Class::Control(_) => Role::Neutral,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_multi_statement_has_the_role_of_its_strongest_part() {
        for (sql, expected) in [
            ("SELECT ';'", Role::Read),
            ("SET @a = 1; SELECT 1", Role::Read),
            ("SELECT 1; DELETE FROM t", Role::Write),
            ("/*!99999 SELECT 1; SELECT */ DELETE FROM t", Role::Write),
            ("SELECT a FROM t INTO DUMPFILE 'f'", Role::Other),
            ("SELECT outfile_name FROM t", Role::Read),
            ("COMMIT; BEGIN", Role::Other),
            ("/*atone_xid='x'*/ COMMIT; /* end */", Role::Commit),
            ("CALL p()", Role::Write),
            ("CREATE TABLE t (a INT)", Role::Other),
            ("CREATE PROCEDURE p() BEGIN DELETE FROM t; DELETE FROM u; END", Role::Other),
            ("SAVEPOINT a", Role::Neutral),
        ] {
            assert_eq!(role_of(sql.as_bytes(), SqlMode::default()), expected, "{sql}");
        }
    }
}
