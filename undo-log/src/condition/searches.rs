//! The statements in a routine that choose rows to write or lock.
//!
//! Their conditions use variables, so they cannot be evaluated as they stand. Two things are known: the columns that they
//! depend on, and the columns that they equate with a literal, or with a parameter to which the caller gives a literal.

use super::{Conditions, Restriction, Words};
use crate::{
    table::Table,
    token::{Kind, Token},
};
use std::{collections::BTreeSet, ops::Range};

/// How many calls are followed with their arguments.
const MAX_CALLS: usize = 1_000;

/// A routine's body, or the client's statement.
#[derive(Debug, Clone, Default)]
pub struct Routine {
    searches: Vec<Search>,
    /// The tables that it reads with SKIP LOCKED, in lower case and without a schema.
    claimed: Vec<String>,
    calls: Vec<Call>,
}

/// An UPDATE, DELETE, MERGE or locking read without SKIP LOCKED.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Search {
    /// The tables that it writes or joins, as written.
    pub tables: Vec<String>,
    /// The names in its conditions and its order, in lower case.
    names: BTreeSet<String>,
    equalities: Vec<Equality>,
}

/// A conjunct `column = value` of a search on one table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Equality {
    column: String,
    value: Value,
    /// The token that stands for the value. If it names a column too, the dialects disagree on its meaning.
    word: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    /// A literal, or a parameter of the client's statement.
    Known(String),
    /// The routine's parameter at this position.
    Parameter(usize),
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Call {
    name: String,
    arguments: Vec<Value>,
}

impl Value {
    fn given(&self, arguments: &[Self]) -> Self {
        match self {
            Self::Parameter(at) => arguments.get(*at).cloned().unwrap_or(Self::Unknown),
            Self::Known(_) | Self::Unknown => self.clone(),
        }
    }
}

impl Routine {
    /// `parameters` are the names of a routine's leading parameters. The client's statement has `None`.
    pub(crate) fn read(sql: &str, tokens: &[Token], parameters: Option<&[String]>) -> Self {
        let words = Words { sql: sql.as_bytes(), tokens };
        let ends = (0..tokens.len()).filter(|at| words.is_punct(*at, b';')).chain([tokens.len()]);
        let mut start = 0;
        let statements: Vec<_> = ends.map(|end| std::mem::replace(&mut start, end + 1)..end).collect();
        let mut body = Body { sql, words, parameters, variables: BTreeSet::new() };
        body.variables = statements.iter().flat_map(|statement| body.assigned(statement.clone())).collect();
        let calls = (0..tokens.len()).filter_map(|at| body.call(at)).collect();
        let mut routine = Self { calls, ..Self::default() };
        for statement in statements.into_iter().filter(|statement| body.is_search(statement.clone())) {
            let search = body.search(statement.clone());
            if statement.into_iter().any(|at| words.is(at, "LOCKED") && body.follows(at, "SKIP")) {
                routine.claimed.extend(search.tables.iter().map(|table| last_name(table)));
            } else {
                routine.searches.push(search);
            }
        }
        routine
    }

    /// For a statement whose own conditions can be evaluated.
    pub fn only_calls(self) -> Self {
        Self { searches: Vec::new(), ..self }
    }

    /// For a string of dynamic SQL, which may be only a part of a statement.
    pub(crate) fn without_values(mut self) -> Self {
        self.searches.iter_mut().for_each(|search| search.equalities.clear());
        self.calls.iter_mut().for_each(|call| call.arguments.clear());
        self
    }

    /// The searches of these and of all that they call. `named` gives the routines with a lower-case name.
    ///
    /// Those on a queue are left out, because a claim's other statements work on the jobs that it has taken.
    pub fn searches<'r>(
        first: impl IntoIterator<Item = &'r Self>,
        named: impl Fn(&str) -> Vec<&'r Self>,
    ) -> BTreeSet<Search> {
        let mut open: Vec<_> = first.into_iter().map(|routine| (routine, Vec::new())).collect();
        let (mut found, mut claimed, mut seen) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        while let Some((routine, arguments)) = open.pop() {
            claimed.extend(&routine.claimed);
            for mut search in routine.searches.iter().cloned() {
                search.equalities.iter_mut().for_each(|one| one.value = one.value.given(&arguments));
                found.insert(search);
            }
            for call in &routine.calls {
                let called = named(&call.name);
                let given = call.arguments.iter().filter(|_| seen.len() < MAX_CALLS);
                let given: Vec<_> = given.map(|value| value.given(&arguments)).collect();
                if !called.is_empty() && seen.insert((&call.name, given.clone())) {
                    open.extend(called.into_iter().map(|routine| (routine, given.clone())));
                }
            }
        }
        found.retain(|search| !claimed.iter().any(|queue| search.uses(queue)));
        found
    }
}

/// The text of a [`Routine`].
struct Body<'a> {
    sql: &'a str,
    words: Words<'a>,
    parameters: Option<&'a [String]>,
    /// The names that it may declare or assign.
    variables: BTreeSet<String>,
}

impl Body<'_> {
    fn text(&self, first: usize, last: usize) -> &str {
        &self.sql[self.words.tokens[first].start..self.words.tokens[last].end]
    }

    fn name(&self, at: usize) -> String {
        unquoted(self.text(at, at))
    }

    fn follows(&self, at: usize, any: &str) -> bool {
        at > 0 && self.words.is(at - 1, any)
    }

    fn is_search(&self, mut statement: Range<usize>) -> bool {
        statement.any(|at| {
            self.words.is(at, "UPDATE DELETE") && (!self.follows(at, "KEY DO") || self.follows(at - 1, "NO"))
                || self.words.is(at, "SHARE") && self.follows(at, "FOR IN")
        })
    }

    fn assigned(&self, statement: Range<usize>) -> Vec<String> {
        let (words, is_search) = (self.words, self.is_search(statement.clone()));
        let (mut found, mut in_list) = (Vec::new(), false);
        for at in statement.clone() {
            let opens_list =
                self.follows(at, "INTO STRICT DECLARE FOR FOREACH") && !self.follows(at - 1, "INSERT");
            in_list = opens_list || in_list && (words.is_punct(at, b',') || words.follows(at, b','));
            let is_set = words.is_punct(at + 1, b'=') && !is_search
                || words.is_punct(at + 1, b':') && words.is_punct(at + 2, b'=');
            if (words.is_name(at) || words.is_kind(at, &[Kind::Param]))
                && (in_list || is_set || at == statement.start)
            {
                found.push(self.name(at));
            }
        }
        found
    }

    fn position(&self, at: usize) -> Option<usize> {
        let name = self.name(at);
        match name.strip_prefix('$') {
            Some(number) => number.parse::<usize>().ok()?.checked_sub(1),
            None => self.parameters?.iter().position(|parameter| parameter.to_lowercase() == name),
        }
    }

    fn value(&self, range: Range<usize>) -> Value {
        let (words, first) = (self.words, range.start);
        let at = first + usize::from(words.is_punct(first, b'-'));
        let is_cast = words.is_punct(at + 1, b':') && words.is_name(at + 3) && range.end == at + 4;
        if range.end != at + 1 && !is_cast {
            return Value::Unknown;
        }
        let is_parameter = words.is_kind(at, &[Kind::Param]) && self.text(at, at) != "?";
        let (Some(names), false) = (self.parameters, words.is_kind(at, &[Kind::Number, Kind::String])) else {
            let is_known = is_parameter || words.is_kind(at, &[Kind::Number, Kind::String]);
            return if is_known {
                Value::Known(self.text(first, range.end - 1).into())
            } else {
                Value::Unknown
            };
        };
        let is_constant = |position: &usize| {
            let name = names.get(*position).map(|name| name.to_lowercase()).unwrap_or_default();
            ![name, format!("${}", position + 1)].iter().any(|name| self.variables.contains(name))
        };
        self.position(at)
            .filter(is_constant)
            .filter(|_| range.len() == 1)
            .map_or(Value::Unknown, Value::Parameter)
    }

    fn call(&self, at: usize) -> Option<Call> {
        let words = self.words;
        let has_arguments = words.is_punct(at + 1, b'(');
        let is_bare =
            self.follows(at, "CALL") || words.follows(at, b'.') && at > 1 && self.follows(at - 2, "CALL");
        if !words.is_name(at) || !(has_arguments || is_bare) {
            return None;
        }
        let mut arguments = Vec::new();
        if has_arguments {
            let (mut start, end) = (at + 2, words.next(at + 1) - 1);
            for comma in words.top_level(start..end).filter(|at| words.is_punct(*at, b',')).chain([end]) {
                arguments.push(self.value(std::mem::replace(&mut start, comma + 1)..comma));
            }
        }
        Some(Call { name: self.name(at), arguments })
    }

    fn search(&self, statement: Range<usize>) -> Search {
        let words = self.words;
        let (mut tables, mut names, mut chooses, mut is_joined) = (Vec::new(), BTreeSet::new(), false, false);
        for at in statement.clone().filter(|at| words.is_name(*at)) {
            if words.is(at, "SET SELECT RETURNING") {
                chooses = false;
            } else if words.is(at, "UPDATE FROM USING WHERE ORDER") {
                chooses = true;
            } else if self.follows(at, "UPDATE FROM JOIN USING ONLY IGNORE")
                && !self.follows(at - 1, "FOR KEY DISTINCT")
                || self.follows(at, "INTO") && self.follows(at - 1, "MERGE")
            {
                let end = words.end_of_name(at);
                is_joined |= (end + 1..end + 4)
                    .take_while(|at| !words.is(*at, "SET WHERE"))
                    .any(|at| words.is_punct(at, b','));
                tables.push(self.text(at, end).to_owned());
            } else if chooses {
                names.insert(self.name(at));
            }
        }
        let conditions: Vec<_> = statement.clone().filter(|at| words.is(*at, "WHERE")).collect();
        let equalities = match (&conditions[..], &tables[..], is_joined) {
            ([at], [_], false) => self.equalities(at + 1..statement.end),
            _ => Vec::new(),
        };
        Search { tables, names, equalities }
    }

    /// Those of the condition with which these tokens start.
    fn equalities(&self, rest: Range<usize>) -> Vec<Equality> {
        let words = self.words;
        let ends =
            |at: &usize| words.is_punct(*at, b')') || words.is(*at, "ORDER LIMIT RETURNING FOR INTO LOCK");
        let end = words.top_level(rest.clone()).find(ends).unwrap_or(rest.end);
        let equality = |column: Range<usize>, value: Range<usize>| {
            let at = Some(words.end_of_name(column.start))
                .filter(|at| words.is_name(*at) && at + 1 == column.end)?;
            // A qualifier may be a record, such as NEW.
            let is_variable = match column.len() {
                1 => self.variables.contains(&self.name(at)) || self.position(at).is_some(),
                _ => {
                    self.variables.contains(&self.name(column.start))
                        || self.position(column.start).is_some()
                        || words.is(column.start, "NEW OLD")
                }
            };
            let (word, value) = (self.name(value.clone().next()?), self.value(value));
            (!is_variable && value != Value::Unknown).then(|| Equality {
                column: self.text(at, at).to_owned(),
                value,
                word,
            })
        };
        let of_conjunct = |conjunct: Range<usize>| {
            let sign = conjunct.clone().find(|at| words.is_punct(*at, b'='))?;
            let (left, right) = (conjunct.start..sign, sign + 1..conjunct.end);
            equality(left.clone(), right.clone()).or_else(|| equality(right, left))
        };
        words.conjuncts(rest.start..end).into_iter().filter_map(of_conjunct).collect()
    }
}

impl Search {
    /// Whether it uses a table of this name, in any schema.
    pub fn uses(&self, name: &str) -> bool {
        self.tables.iter().any(|table| last_name(table) == name.to_lowercase())
    }

    /// What it says of the rows of one of its tables. `conditions` reads a query in the session's dialect.
    pub fn restriction(&self, table: &Table, conditions: impl Fn(&str) -> Option<Conditions>) -> Restriction {
        let is_named = |name: &&String| self.names.contains(&name.to_lowercase());
        let columns: Vec<_> =
            table.columns.iter().map(|column| &column.name).filter(is_named).cloned().collect();
        // A generated column may follow from any other.
        let is_known = table.insert_order.iter().filter(is_named).all(|name| columns.contains(name));
        let known = self.equalities.iter().filter_map(|Equality { column, value, word }| match value {
            Value::Known(value) if !columns.iter().any(|name| name.to_lowercase() == *word) => {
                Some(format!(" AND {column} = {value}"))
            }
            Value::Known(_) | Value::Parameter(_) | Value::Unknown => None,
        });
        let condition = String::from_iter(known);
        let all = condition
            .strip_prefix(" AND ")
            .and_then(|condition| conditions(&format!("SELECT 1 FROM t WHERE {condition}")));
        let by_values = all.and_then(|all| Some(all.uses().next()?.restriction(table))).unwrap_or_default();
        Restriction { depends_on: is_known.then_some(columns), is_exact: false, ..by_values }
    }
}

fn last_name(name: &str) -> String {
    name.rsplit('.').next().map(unquoted).unwrap_or_default()
}

fn unquoted(name: &str) -> String {
    name.trim().trim_matches(['`', '"']).to_lowercase()
}
