//! The temporary SECURITY DEFINER function through which a statement runs as a table's owner.

use atone_undo_log::postgres::quote;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

/// How many functions one owner and result type may have at a time. Statements with other parameters mostly get another function,
/// so that they do not replace each other's.
const FUNCTIONS_PER_RESULT: u64 = 16;

/// How to send a value without running code, which would happen outside the function.
#[derive(Hash)]
pub(super) struct ParameterType {
    /// A type with the same binary form.
    pub sent_as: u32,
    /// The real type, if it is another.
    pub cast: Option<String>,
}

/// A function whose arguments are a statement and a row of its parameters.
pub(super) struct Function {
    pub name: String,
    /// The statements that create or replace it.
    definition: String,
}

impl Function {
    /// `types` are those of the parameters, and `columns` those of the result.
    ///
    /// `search_path` is a SET clause. It applies only inside the function, where the service account's rights do not.
    pub(super) fn new(owner: &str, search_path: &str, types: &[ParameterType], columns: &[&str]) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        // Replacing a function changes neither its owner nor its result type, so each pair of them has its own names.
        let variant = HASHER.hash_one((search_path, types)) % FUNCTIONS_PER_RESULT;
        let name = format!("pg_temp.atone_as_owner_{:x}_{variant}", HASHER.hash_one((owner, columns)));

        let value = |(at, kind): (usize, &ParameterType)| match &kind.cast {
            Some(name) => format!("params.f{}::{name}", at + 1),
            None => format!("params.f{}", at + 1),
        };
        let values: Vec<String> = types.iter().enumerate().map(value).collect();
        let using = if values.is_empty() { String::new() } else { format!(" USING {}", values.join(", ")) };
        let columns: Vec<String> =
            columns.iter().enumerate().map(|(at, kind)| format!("c{at} {kind}")).collect();
        let (returns, verb) = match columns.is_empty() {
            true => ("void".to_owned(), "EXECUTE"),
            false => (format!("TABLE ({})", columns.join(", ")), "RETURN QUERY EXECUTE"),
        };
        // The server keeps the types of a function's first call, so other types need another definition.
        let sent_types = Vec::from_iter(types.iter().map(|kind| kind.sent_as));
        let definition = format!(
            "SET ROLE {}; CREATE OR REPLACE FUNCTION {name}(statement text, params record) RETURNS {returns} \
             LANGUAGE plpgsql SECURITY DEFINER {search_path} AS {}; \
             GRANT EXECUTE ON FUNCTION {name}(text, record) TO PUBLIC; RESET ROLE",
            quote(owner),
            literal(&format!("BEGIN {verb} statement{using}; END /* {sent_types:?} */"))
        );
        Self { name, definition }
    }
}

/// The definitions of the functions that the open transaction has made, by name.
#[derive(Default)]
pub(super) struct Defined(HashMap<String, String>);

impl Defined {
    /// The statements after which the function exists. They are empty if it does.
    pub(super) fn definition_of<'f>(&self, function: &'f Function) -> &'f str {
        if self.0.get(&function.name) == Some(&function.definition) { "" } else { &function.definition }
    }

    pub(super) fn remember(&mut self, function: Function) {
        self.0.insert(function.name, function.definition);
    }

    /// The server has dropped the functions.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
