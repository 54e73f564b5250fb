//! The temporary SECURITY DEFINER functions through which statements run as a table's owner.
//!
//! A table's owner chooses the code that runs in its CHECKs, indexes and generated columns, and that code must not get the
//! service account's rights. Inside such a function it cannot leave the owner's role (`super::as_owner`).
//!
//! Creating one takes the server several milliseconds, so a connection keeps its functions. They are then committed, and belong
//! to the owner. Three rules keep that safe:
//!
//! * Only the owner and the service account may execute a function. So the code of another owner cannot call it.
//! * Another session of the owner cannot replace its body, because nobody may create in a foreign temporary schema. But
//!   the role `pg_read_all_data` gives USAGE on every schema. With it, that session can name the function and alter it, for
//!   example to SECURITY INVOKER. So the body first checks that it runs as the owner, and in a context that cannot change its
//!   role.
//! * Code in the proxy's own session can replace it. [`super::as_owner`] notices that after the call.
//!
//! This file builds the SQL of the functions, and `OwnerFunctions` records which ones a connection has. It runs no query.

use crate::BackendError;
use atone_sql::{
    postgres::{quote, stream},
    token::Kind,
};
use std::collections::{BTreeSet, HashMap};
use tokio_postgres::error::SqlState;

/// How many functions with [`Texts::InArguments`] one owner and result type may have at a time. A further one replaces the oldest.
const FUNCTIONS_PER_RESULT: usize = 32;
/// How many functions with [`Texts::InBody`] a connection keeps. None of them is ever replaced, and further statements pass their
/// texts as arguments. So many different statements cannot make the connection create a function for each call.
const MAX_SPECIFIC: usize = 64;
/// The most changes of functions that are repeated after a rollback. Beyond that, all functions are dropped.
const MAX_REPEATED: usize = 8;
/// The SQLSTATE with which a function refuses to run after it has been altered.
const ALTERED: &str = "39A01";
/// Drops all temporary objects of the session, and so all these functions, whoever owns them by now.
pub(super) const DROP_ALL: &str = "DISCARD TEMP";
/// Deals with the two effects of an owner's code that no rollback takes back: advisory locks and prepared statements. It releases
/// the locks. And it fails, by a division by zero, if the session has a statement from SQL's `PREPARE`, which may have replaced
/// one of the proxy's.
pub(super) const CHECK_SESSION: &str = "SELECT pg_catalog.pg_advisory_unlock_all(), \
    1 / pg_catalog.bool_and(NOT from_sql)::pg_catalog.int4 FROM pg_catalog.pg_prepared_statement()";

/// `pg_proc` without the functions of any proxy's connections. No application can call those.
macro_rules! others_functions {
    () => {
        "(SELECT *, xmin, tableoid FROM pg_proc WHERE NOT starts_with(proname, 'atone_as_owner_') \
            OR NOT starts_with(pronamespace::regnamespace::text, 'pg_temp_'))"
    };
}
pub(super) use others_functions;

/// How to send a value without running code. The server checks a parameter's domain before the function begins, and so as the
/// service account. Such a value is therefore sent in a type without the domain, and cast inside the function.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct ParameterType {
    /// A type with the same binary form.
    pub sent_as: u32,
    /// The real type, if it is another.
    pub cast: Option<String>,
}

/// Where a function gets the texts of its statements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Texts {
    /// They are part of the function, so the server keeps their plans.
    InBody,
    /// Each call passes them, so the server parses and plans them each time. One function serves all statements with the same types.
    InArguments,
}

/// One statement of a [`Function`].
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct FunctionStatement {
    /// `None` if each call passes it.
    pub sql: Option<String>,
    /// The types of its parameters.
    pub types: Vec<ParameterType>,
    /// Its rows are part of the function's result.
    pub returns_rows: bool,
}

/// A function that runs statements in order. Its one argument is a row. For each statement in turn, that row has the text unless
/// the function has it, and then the parameters. For one statement with two parameters, that is `ROW(text, a, b)` with
/// `Texts::InArguments`, and `ROW(a, b)` with `Texts::InBody`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Function {
    pub owner: String,
    /// The function's `SET search_path` clause. It applies only inside the function, where the service account's rights do not.
    pub search_path: String,
    pub statements: Vec<FunctionStatement>,
    /// The types of the result's columns.
    pub columns: Vec<String>,
}

impl Function {
    pub(super) fn texts(&self) -> Texts {
        if self.statements.iter().all(|statement| statement.sql.is_some()) {
            Texts::InBody
        } else {
            Texts::InArguments
        }
    }

    /// Whether both have the same owner and result columns. `CREATE OR REPLACE` can change neither.
    fn can_replace(&self, other: &Self) -> bool {
        self.owner == other.owner && self.columns == other.columns
    }

    /// The statements that create it under this name, for the role `service`.
    fn definition(&self, name: &str, service: &str) -> String {
        let columns = self.columns.iter().enumerate().map(|(at, kind)| format!("atone_{at} {kind}"));
        let columns = Vec::from_iter(columns).join(", ");
        let returns = if columns.is_empty() { "void".to_owned() } else { format!("TABLE ({columns})") };
        format!(
            "SET ROLE {}; CREATE OR REPLACE FUNCTION {name}(params record) RETURNS {returns} \
             LANGUAGE plpgsql SECURITY DEFINER {} AS {}; \
             REVOKE ALL ON FUNCTION {name}(record) FROM PUBLIC; GRANT EXECUTE ON FUNCTION {name}(record) TO {}; RESET ROLE",
            quote(&self.owner),
            self.search_path,
            literal(&self.source()),
            quote(service)
        )
    }

    /// Its body in PL/pgSQL.
    fn source(&self) -> String {
        // Only SECURITY DEFINER gives a current user that is neither the session's user nor its role. The owner can choose the
        // function's settings, so the check must mean the same under any of them. `#variable_conflict error` ensures that a
        // column is never taken for a variable.
        let is_owner = format!("OPERATOR(pg_catalog.=) {}", literal(&self.owner));
        let mut source = format!(
            "#variable_conflict error\nBEGIN \
             IF NOT current_user {is_owner} OR session_user {is_owner} OR pg_catalog.current_setting('role') {is_owner} \
             THEN RAISE 'the function of the proxy has been altered' USING ERRCODE = '{ALTERED}'; END IF; "
        );

        // The server names the fields of an anonymous row `f1`, `f2` and so on.
        let mut fields = (1..).map(|number| format!("params.f{number}"));
        for statement in &self.statements {
            if statement.returns_rows {
                source += "RETURN QUERY ";
            }
            match &statement.sql {
                Some(sql) => source += &with_values(sql, &values(&statement.types, &mut fields)),
                None => {
                    source += &format!("EXECUTE {}", fields.next().unwrap_or_default());
                    if !statement.types.is_empty() {
                        source += &format!(" USING {}", values(&statement.types, &mut fields).join(", "));
                    }
                }
            }
            source += "; ";
        }
        source + "END"
    }
}

/// The next `fields` of the argument, as values of these types.
fn values(types: &[ParameterType], fields: &mut impl Iterator<Item = String>) -> Vec<String> {
    Vec::from_iter(types.iter().zip(fields).map(|(kind, field)| match &kind.cast {
        Some(name) => format!("({field}::{name})"),
        None => field,
    }))
}

/// A statement of the proxy with these expressions in place of `$1`, `$2` and so on. What cannot be replaced stays, and the server
/// then rejects the statement.
fn with_values(sql: &str, values: &[String]) -> String {
    let mut text = String::with_capacity(sql.len());
    let mut copied = 0;

    // `true` lexes with `standard_conforming_strings` on.
    let tokens = stream(sql.as_bytes(), true).map_while(Result::ok);
    for parameter in tokens.filter(|token| token.kind == Kind::Param) {
        let number = sql[parameter.start + 1..parameter.end].parse::<usize>().ok();
        if let Some(value) = number.and_then(|number| values.get(number.checked_sub(1)?)) {
            text += &sql[copied..parameter.start];
            text += value;
            copied = parameter.end;
        }
    }
    text + &sql[copied..]
}

/// The query that calls a function with a row of this many values.
pub(super) fn call(name: &str, values: usize) -> String {
    let values = Vec::from_iter((1..=values).map(|number| format!("${number}")));
    format!("SELECT * FROM {name}(ROW({}))", values.join(", "))
}

/// Whether a call may have failed because its function was dropped, altered or given away, as by `DROP OWNED` or `REASSIGN OWNED`.
pub(super) fn may_be_outdated(error: &BackendError) -> bool {
    error.sql_state().is_some_and(|state| {
        [SqlState::UNDEFINED_FUNCTION, SqlState::INSUFFICIENT_PRIVILEGE].contains(state)
            || state.code() == ALTERED
    })
}

/// The functions of one connection.
///
/// A new function is first named by `define`, then created by the caller, and then recorded by `add`. Its creation is part of the
/// open transaction, so `changes` keeps the SQL until `committed` drops it, or `rolled_back` returns it to be run again.
#[derive(Default)]
pub(super) struct OwnerFunctions {
    /// The functions that get their statements' texts as arguments.
    families: Vec<Family>,
    /// The functions that have their statements in their bodies, with their names.
    specific: HashMap<Function, String>,
    /// The statements by which the open transaction has changed them.
    changes: Vec<String>,
    /// The session's temporary objects after the last call, which show whether an owner's code has changed any. `None` if the
    /// proxy has changed them since.
    pub temporary_objects: Option<BTreeSet<String>>,
    /// How many functions the connection has made, including those that are gone. The server keeps the compiled form of each, so
    /// the pool replaces a connection that has made too many.
    pub made: u32,
}

/// Functions that can replace each other, because they have the same owner and result columns. A family has at least one member.
/// When it is full, a new member takes the name and the place of the oldest.
struct Family {
    members: Vec<Function>,
    /// The index in `members` for the next new one.
    next: usize,
}

/// A function that the connection does not have yet.
pub(super) struct NewFunction {
    pub name: String,
    /// The statements that create it.
    pub definition: String,
}

fn name_of(family: usize, member: usize) -> String {
    format!("pg_temp.atone_as_owner_{family}_{member}")
}

impl OwnerFunctions {
    pub(super) fn is_empty(&self) -> bool {
        self.families.is_empty() && self.specific.is_empty()
    }

    /// Whether the connection has this function, or has room for it.
    pub(super) fn admits(&self, function: &Function) -> bool {
        function.texts() == Texts::InArguments
            || self.specific.len() < MAX_SPECIFIC
            || self.specific.contains_key(function)
    }

    fn family_of(&self, function: &Function) -> Option<usize> {
        self.families.iter().position(|family| family.members[0].can_replace(function))
    }

    /// The name of a function, if the connection has it.
    pub(super) fn name(&self, function: &Function) -> Option<String> {
        if function.texts() == Texts::InBody {
            return self.specific.get(function).cloned();
        }
        let family = self.family_of(function)?;
        let member = self.families[family].members.iter().position(|member| member == function)?;
        Some(name_of(family, member))
    }

    /// Names a new function for the role `service`. Call [`Self::add`] once it has been created.
    pub(super) fn define(&mut self, function: &Function, service: &str) -> NewFunction {
        self.made += 1;
        self.temporary_objects = None;
        let name = match (function.texts(), self.family_of(function)) {
            (Texts::InBody, _) => format!("pg_temp.atone_as_owner_{}", self.specific.len()),
            (Texts::InArguments, Some(family)) => name_of(family, self.families[family].next),
            (Texts::InArguments, None) => name_of(self.families.len(), 0),
        };
        NewFunction { definition: function.definition(&name, service), name }
    }

    /// Records that the open transaction has created this function.
    pub(super) fn add(&mut self, function: Function, new: NewFunction) {
        self.changes.push(new.definition);
        if function.texts() == Texts::InBody {
            self.specific.insert(function, new.name);
            return;
        }
        let family = self.family_of(&function).unwrap_or_else(|| {
            self.families.push(Family { members: Vec::new(), next: 0 });
            self.families.len() - 1
        });
        let Family { members, next } = &mut self.families[family];
        match members.get_mut(*next) {
            Some(oldest) => *oldest = function,
            None => members.push(function),
        }
        *next = (*next + 1) % FUNCTIONS_PER_RESULT;
    }

    /// Forgets all functions. Either the open transaction runs [`DROP_ALL`], or that statement follows its rollback.
    pub(super) fn clear(&mut self) {
        self.families.clear();
        self.specific.clear();
        self.temporary_objects = None;
        self.changes = vec![DROP_ALL.to_owned()];
    }

    pub(super) fn committed(&mut self) {
        self.changes = Vec::new();
    }

    /// Call it when the transaction is rolled back, as that of every read is. The rollback also takes back the functions that the
    /// transaction has created or dropped. Returns the statements that repeat those changes.
    pub(super) fn rolled_back(&mut self) -> String {
        if self.changes.len() > MAX_REPEATED {
            self.clear();
        }
        if !self.changes.is_empty() {
            self.temporary_objects = None;
        }
        std::mem::take(&mut self.changes).join("; ")
    }
}

/// A string that means the same whatever `standard_conforming_strings` is.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parameters_are_replaced_by_values() {
        let values = Vec::from_iter((1..=10).map(|number| format!("params.f{}", number + 2)));
        let sql = r#"UPDATE "$1"."a""$2" SET "n$1" = $10::"$3" WHERE id = $1::pg_catalog.int4"#;
        let expected =
            r#"UPDATE "$1"."a""$2" SET "n$1" = params.f12::"$3" WHERE id = params.f3::pg_catalog.int4"#;
        assert_eq!(with_values(sql, &values), expected);
    }
}
