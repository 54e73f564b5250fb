//! The temporary SECURITY DEFINER functions through which statements run as a table's owner.
//!
//! Creating one takes the server several milliseconds, so a connection keeps its functions. They are then committed, and belong to
//! the owner. Three rules keep that safe:
//!
//! * Only the owner and the service account may execute a function. So the code of another owner cannot call it.
//! * Another session of the owner cannot replace its body, because nobody may create in a foreign temporary schema. With
//!   `pg_read_all_data` it can alter the function, for example to SECURITY INVOKER. So the body first checks that it runs as the
//!   owner, and in a context that cannot change its role.
//! * Code in the proxy's own session can replace it. [`super::as_owner`] notices that after the call.

use atone_sql::postgres::quote;
use tokio_postgres::{Error, error::SqlState};

/// How many functions one owner and result type may have at a time. A further one replaces the oldest.
const FUNCTIONS_PER_RESULT: usize = 32;
/// The most changes of functions that are repeated after a rollback. Beyond that, all functions are dropped.
const MAX_REPEATED: usize = 8;
/// The SQLSTATE with which a function refuses to run after it has been altered.
const ALTERED: &str = "39A01";
/// Drops all functions, whoever owns them by now.
pub(super) const DROP_ALL: &str = "DISCARD TEMP";

/// `pg_proc` without the functions of any proxy's connections. No application can call those.
macro_rules! others_functions {
    () => {
        "(SELECT *, xmin, tableoid FROM pg_proc WHERE NOT starts_with(proname, 'atone_as_owner_') \
            OR NOT starts_with(pronamespace::regnamespace::text, 'pg_temp_'))"
    };
}
pub(super) use others_functions;

/// How to send a value without running code, which would happen outside the function.
pub(super) struct ParameterType {
    /// A type with the same binary form.
    pub sent_as: u32,
    /// The real type, if it is another.
    pub cast: Option<String>,
}

/// What no replacement of a function can change.
#[derive(Clone, PartialEq, Eq)]
struct Family {
    owner: String,
    returns: String,
}

/// A function whose arguments are a statement and a row of values.
///
/// The function may run other statements first. The row has the text and the parameters of each of those in turn, and last the parameters of the main statement.
pub(super) struct Function {
    family: Family,
    /// The end of its CREATE statement.
    body: String,
}

impl Function {
    /// `earlier` has the types of the parameters of each earlier statement. `types` are those of the main statement, and `columns` those of its result.
    ///
    /// `search_path` is a SET clause. It applies only inside the function, where the service account's rights do not.
    pub(super) fn new(
        owner: &str,
        search_path: &str,
        earlier: &[Vec<ParameterType>],
        types: &[ParameterType],
        columns: &[&str],
    ) -> Self {
        let mut fields = (1..).map(|number| format!("params.f{number}"));
        let mut earlier_statements = String::new();
        for types in earlier {
            let text = fields.next().unwrap_or_default();
            earlier_statements += &format!("EXECUTE {text}{}; ", using(types, &mut fields));
        }
        let using = using(types, &mut fields);
        let columns: Vec<String> =
            columns.iter().enumerate().map(|(at, kind)| format!("c{at} {kind}")).collect();
        let (returns, verb) = match columns.is_empty() {
            true => ("void".to_owned(), "EXECUTE"),
            false => (format!("TABLE ({})", columns.join(", ")), "RETURN QUERY EXECUTE"),
        };

        // Only SECURITY DEFINER gives a current user that is neither the session's user nor its role. The owner can choose the
        // function's settings, so the check must mean the same under any of them.
        let is_owner = format!("OPERATOR(pg_catalog.=) {}", literal(owner));
        let check = format!(
            "IF NOT current_user {is_owner} OR session_user {is_owner} OR pg_catalog.current_setting('role') {is_owner} \
             THEN RAISE 'the function of the proxy has been altered' USING ERRCODE = '{ALTERED}'; END IF"
        );
        // The server keeps the types of a function's first call, so other types need another definition.
        let sent_types = Vec::from_iter(earlier.iter().flatten().chain(types).map(|kind| kind.sent_as));
        let source =
            format!("BEGIN {check}; {earlier_statements}{verb} statement{using}; END /* {sent_types:?} */");
        let body = format!("LANGUAGE plpgsql SECURITY DEFINER {search_path} AS {}", literal(&source));
        Self { family: Family { owner: owner.to_owned(), returns }, body }
    }
}

/// The USING clause that passes the next `fields` as parameters of these types.
fn using(types: &[ParameterType], fields: &mut impl Iterator<Item = String>) -> String {
    let values = Vec::from_iter(types.iter().zip(fields).map(|(kind, field)| match &kind.cast {
        Some(name) => format!("{field}::{name}"),
        None => field,
    }));
    if values.is_empty() { String::new() } else { format!(" USING {}", values.join(", ")) }
}

/// The query that calls a function with a statement as `$1`, and a row of this many values.
pub(super) fn call(name: &str, parameters: usize) -> String {
    let values = Vec::from_iter((0..parameters).map(|at| format!("${}", at + 2)));
    format!("SELECT * FROM {name}($1, ROW({}))", values.join(", "))
}

/// Whether a call may have failed because its function was dropped, altered or given away, as by `DROP OWNED` or `REASSIGN OWNED`.
pub(super) fn may_be_outdated(error: &Error) -> bool {
    error.code().is_some_and(|state| {
        [SqlState::UNDEFINED_FUNCTION, SqlState::INSUFFICIENT_PRIVILEGE].contains(state)
            || state.code() == ALTERED
    })
}

/// The functions of one connection.
#[derive(Default)]
pub(super) struct OwnerFunctions {
    families: Vec<Members>,
    /// The statements by which the open transaction has changed them.
    changes: Vec<String>,
    /// How many have been made, including those that are gone.
    pub made: u32,
}

/// The functions of one family.
struct Members {
    family: Family,
    bodies: Vec<String>,
    /// The index in `bodies` for the next new one.
    next: usize,
}

fn name_of(family: usize, member: usize) -> String {
    format!("pg_temp.atone_as_owner_{family}_{member}")
}

impl OwnerFunctions {
    pub(super) fn is_empty(&self) -> bool {
        self.families.is_empty()
    }

    fn position(&self, function: &Function) -> Option<usize> {
        self.families.iter().position(|members| members.family == function.family)
    }

    /// The name of a function, if the connection has it.
    pub(super) fn name(&self, function: &Function) -> Option<String> {
        let family = self.position(function)?;
        let member = self.families[family].bodies.iter().position(|body| *body == function.body)?;
        Some(name_of(family, member))
    }

    /// The name for a new function, and the statements that create it for the role `service`. Call [`Self::add`] once they have run.
    pub(super) fn define(&mut self, function: &Function, service: &str) -> (String, String) {
        self.made += 1;
        let name = match self.position(function) {
            Some(family) => name_of(family, self.families[family].next),
            None => name_of(self.families.len(), 0),
        };
        let Function { family: Family { owner, returns }, body } = function;
        let definition = format!(
            "SET ROLE {}; CREATE OR REPLACE FUNCTION {name}(statement text, params record) RETURNS {returns} {body}; \
             REVOKE ALL ON FUNCTION {name}(text, record) FROM PUBLIC; GRANT EXECUTE ON FUNCTION {name}(text, record) TO {}; RESET ROLE",
            quote(owner),
            quote(service)
        );
        (name, definition)
    }

    pub(super) fn add(&mut self, function: Function, definition: String) {
        let family = self.position(&function).unwrap_or_else(|| {
            self.families.push(Members { family: function.family.clone(), bodies: Vec::new(), next: 0 });
            self.families.len() - 1
        });
        let Members { bodies, next, .. } = &mut self.families[family];
        match bodies.get_mut(*next) {
            Some(oldest) => *oldest = function.body,
            None => bodies.push(function.body),
        }
        *next = (*next + 1) % FUNCTIONS_PER_RESULT;
        self.changes.push(definition);
    }

    /// The open transaction runs [`DROP_ALL`].
    pub(super) fn clear(&mut self) {
        self.families.clear();
        self.changes = vec![DROP_ALL.to_owned()];
    }

    pub(super) fn committed(&mut self) {
        self.changes = Vec::new();
    }

    /// The transaction is rolled back, as that of every read is. Returns the statements that repeat its changes of functions.
    pub(super) fn rolled_back(&mut self) -> String {
        if self.changes.len() > MAX_REPEATED {
            self.clear();
        }
        std::mem::take(&mut self.changes).join("; ")
    }
}

/// A string that means the same whatever `standard_conforming_strings` is.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}
