//! What a statement means for the binding of its local transaction.

use super::{
    kind,
    local_route::{LocalRoute, route_class},
    parts::may_be_multi_statement,
};
use crate::mysql::Statement;
use atone_undo_log::mysql::{
    analyze::{Class, split},
    sql::SqlMode,
};

/// What a statement means for the binding. A multi-statement has the greatest of its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// It touches no protected row.
    Neutral,
    /// A read or SET. It may lock, or call a function that writes.
    Read,
    Begin,
    Commit,
    Rollback,
    /// DDL and anything else that a global transaction refuses.
    Other,
    Write,
}

pub fn role_of(statement: &Statement, mode: SqlMode) -> Role {
    let text = &statement.text;
    if kind::writes(text) {
        return Role::Write;
    }
    if may_be_multi_statement(text) {
        let Ok(parts) = split(text, mode) else { return Role::Write };
        if parts.len() > 1 && !kind::defines_routine(text, mode) {
            let most = parts.into_iter().map(|part| role_of(&Statement::new(text.slice(part)), mode)).max();
            return most.filter(|most| *most <= Role::Read || *most == Role::Write).unwrap_or(Role::Other);
        }
        if parts.len() > 1 {
            return if kind::goes_on(text, mode) { Role::Write } else { Role::Other };
        }
    }
    if kind::is_read(text) {
        return Role::Read;
    }
    let class = statement.class(mode);
    match *class {
        Class::Read | Class::Set => Role::Read,
        Class::Begin => Role::Begin,
        Class::Commit(_) => Role::Commit,
        Class::Rollback(_) => Role::Rollback,
        Class::Write => Role::Write,
        Class::Unsupported(_) if route_class(&class, text, mode) == LocalRoute::Unparsed => Role::Write,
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
            ("COMMIT; BEGIN", Role::Other),
            ("/*atone_xid='x'*/ COMMIT; /* end */", Role::Commit),
            ("CALL p()", Role::Write),
            ("CREATE TABLE t (a INT)", Role::Other),
            ("CREATE PROCEDURE p() BEGIN DELETE FROM t; DELETE FROM u; END", Role::Other),
            ("SAVEPOINT a", Role::Neutral),
        ] {
            assert_eq!(role_of(&Statement::new(sql.into()), SqlMode::default()), expected, "{sql}");
        }
    }
}
