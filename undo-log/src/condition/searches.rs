//! The statements in a routine that choose rows to write or lock.
//!
//! Their conditions use variables, so they cannot be evaluated as they stand. Two things are known: the columns that they
//! depend on, and the columns that they equate with a literal, or with a parameter to which the caller gives a literal.

use super::{Conditions, Restriction, results::named_item};
use crate::{
    outline::{Conjunct, Outline, conjuncts},
    table::Table,
    token::{Cursor, Dialect, Kind, parameter_index},
};
use std::collections::BTreeSet;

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
    /// The names in its conditions and its order, in lower case. `None` if it may depend on any column.
    names: Option<BTreeSet<String>>,
    equalities: Vec<Equality>,
}

/// What a view means for a search on it.
#[derive(Debug, Clone)]
pub struct View {
    /// The names that may be its tables.
    tables: Vec<String>,
    /// The names after its select list, in lower case. `None` unless it shows columns of one table under their own names.
    names: Option<BTreeSet<String>>,
}

impl View {
    /// `outline` is that of the view's query, and `names` are all names in it.
    pub fn of(outline: Option<&Outline<'_>>, names: &[String]) -> Self {
        let plain = outline.and_then(|outline| {
            let [block] = outline.blocks().ok()? else { return None };
            let [source] = &block.sources[..] else { return None };
            let keeps_name =
                |(value, name): (Cursor<'_>, _)| value.is_dotted_name() && value.last_name() == name;
            let rest = outline.part(&(block.tables.end..block.span.end));
            block.results.iter().all(|item| keeps_name(named_item(outline.part(item)))).then_some(Self {
                tables: vec![outline.part(source.table()?).last_name()?],
                names: Some(rest.indexes().filter_map(|at| rest.lower_name(at)).collect()),
            })
        });
        plain.unwrap_or_else(|| Self { tables: names.to_vec(), names: None })
    }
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
    pub(crate) fn read(body: Cursor<'_>, parameters: Option<&[String]>) -> Self {
        let statements = body.statements();
        let scope = Scope { parameters, variables: statements.iter().copied().flat_map(assigned).collect() };
        let calls = body.indexes().filter_map(|at| scope.call(body, at)).collect();
        let mut routine = Self { calls, ..Self::default() };
        for statement in statements.into_iter().filter(|statement| is_search(*statement)) {
            let search = scope.search(statement);
            if statement.has_phrase("SKIP LOCKED") {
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

/// The name, parameter or literal at a token, in the form in which they are compared.
fn word(tokens: Cursor<'_>, at: usize) -> String {
    unquoted(tokens.one(at).text())
}

/// Whether an operand converts literals to a binary key on MySQL, as `UUID_TO_BIN('…', 1)` does. On MariaDB that name would be
/// a stored function. The proxy never evaluates such a condition there, and assumes that the row matches.
fn is_binary_key(operand: Cursor<'_>) -> bool {
    let is_literal =
        |one: &Cursor<'_>| one.len() == 1 && matches!(one.kind(0), Some(Kind::Number | Kind::String));
    operand.dialect() == Dialect::MySql
        && operand.arguments_of("UNHEX UUID_TO_BIN").is_some_and(|arguments| arguments.iter().all(is_literal))
}

fn is_search(statement: Cursor<'_>) -> bool {
    statement.indexes().any(|at| {
        statement.is(at, "UPDATE DELETE")
            && (!statement.follows(at, "KEY DO") || statement.follows(at - 1, "NO"))
            || statement.is(at, "SHARE") && statement.follows(at, "FOR IN")
    })
}

/// The names that a statement may declare or assign.
fn assigned(statement: Cursor<'_>) -> Vec<String> {
    let is_search = is_search(statement);
    let mut found = Vec::new();
    let mut in_list = false;
    for at in statement.indexes() {
        let opens_list =
            statement.follows(at, "INTO STRICT DECLARE FOR FOREACH") && !statement.follows(at - 1, "INSERT");
        in_list =
            opens_list || in_list && (statement.is_punct(at, b',') || statement.follows_punct(at, b','));
        let is_set = statement.is_punct(at + 1, b'=') && !is_search || statement.is_operator(at + 1, b":=");
        if (statement.is_name(at) || statement.kind(at) == Some(Kind::Param))
            && (in_list || is_set || at == 0)
        {
            found.push(word(statement, at));
        }
    }
    found
}

/// The names that mean something else than a column in a [`Routine`].
struct Scope<'a> {
    parameters: Option<&'a [String]>,
    /// The names that it may declare or assign.
    variables: BTreeSet<String>,
}

impl Scope<'_> {
    /// The position of the parameter with this name or number.
    fn position(&self, name: &str) -> Option<usize> {
        parameter_index(name.as_bytes())
            .or_else(|| self.parameters?.iter().position(|one| one.to_lowercase() == name))
    }

    fn value(&self, operand: Cursor<'_>) -> Value {
        if is_binary_key(operand) {
            return Value::Known(operand.text().into());
        }
        let unsigned = operand.skip(usize::from(operand.is_punct(0, b'-')));
        let is_cast = unsigned.len() == 4 && unsigned.is_punct(1, b':') && unsigned.is_name(3);
        if unsigned.len() != 1 && !is_cast {
            return Value::Unknown;
        }
        let is_literal = matches!(unsigned.kind(0), Some(Kind::Number | Kind::String));
        let is_marker = unsigned.kind(0) == Some(Kind::Param) && unsigned.spelling(0) != b"?";
        if is_literal || is_marker && self.parameters.is_none() {
            return Value::Known(operand.text().into());
        }
        let Some(names) = self.parameters.filter(|_| operand.len() == 1) else { return Value::Unknown };
        let is_constant = |position: &usize| {
            let name = names.get(*position).map(|name| name.to_lowercase()).unwrap_or_default();
            ![name, format!("${}", position + 1)].iter().any(|name| self.variables.contains(name))
        };
        self.position(&word(operand, 0)).filter(is_constant).map_or(Value::Unknown, Value::Parameter)
    }

    fn call(&self, body: Cursor<'_>, at: usize) -> Option<Call> {
        let is_procedure = body.follows(at, "CALL")
            || body.follows_punct(at, b'.') && at > 1 && body.follows(at - 2, "CALL");
        if !(body.is_call(at) || body.is_name(at) && is_procedure) {
            return None;
        }
        let arguments = body.inside(at + 1).map(Cursor::items).unwrap_or_default();
        Some(Call {
            name: word(body, at),
            arguments: arguments.into_iter().map(|one| self.value(one)).collect(),
        })
    }

    fn search(&self, statement: Cursor<'_>) -> Search {
        let mut tables = Vec::new();
        let mut names = BTreeSet::new();
        let mut chooses = false;
        let mut is_joined = false;
        for at in statement.indexes().filter(|at| statement.is_name(*at)) {
            if statement.is(at, "SET SELECT RETURNING") {
                chooses = false;
            } else if statement.is(at, "UPDATE FROM USING WHERE ORDER") {
                chooses = true;
            } else if statement.follows(at, "UPDATE FROM JOIN USING ONLY IGNORE")
                && !statement.follows(at - 1, "FOR KEY DISTINCT")
                || statement.follows(at, "INTO") && statement.follows(at - 1, "MERGE")
            {
                let name = statement.dotted_name(at);
                let mut next = (at + name.len()..).take(3).take_while(|at| !statement.is(*at, "SET WHERE"));
                is_joined |= next.any(|at| statement.is_punct(at, b','));
                tables.push(name.text().to_owned());
            } else if chooses {
                names.insert(word(statement, at));
            }
        }
        let conditions = Vec::from_iter(statement.indexes().filter(|at| statement.is(*at, "WHERE")));
        let equalities = match (&conditions[..], &tables[..], is_joined) {
            ([at], [_], false) => self.equalities(statement.skip(at + 1)),
            _ => Vec::new(),
        };
        Search { tables, names: Some(names), equalities }
    }

    /// Those of the condition with which these tokens start.
    fn equalities(&self, rest: Cursor<'_>) -> Vec<Equality> {
        let ends =
            |at: &usize| rest.is_punct(*at, b')') || rest.is(*at, "ORDER LIMIT RETURNING FOR INTO LOCK");
        let condition = rest.before(rest.top_level().find(ends).unwrap_or(rest.len()));
        let equality = |column: Cursor<'_>, value: Cursor<'_>| {
            // A qualifier may be a record, such as NEW.
            let first = word(column, 0);
            let is_variable = self.variables.contains(&first)
                || self.position(&first).is_some()
                || column.len() > 1 && column.is(0, "NEW OLD");
            let given = self.value(value);
            (column.is_dotted_name() && !is_variable && given != Value::Unknown).then(|| Equality {
                column: column.skip(column.len() - 1).text().to_owned(),
                value: given,
                word: word(value, 0),
            })
        };
        // Of two names, either may be the variable.
        let of_conjunct = |conjunct: Conjunct| {
            let (left, right) = conjunct.equality().map(|(left, right)| (rest.at(left), rest.at(right)))?;
            equality(left, right).or_else(|| equality(right, left))
        };
        conjuncts(condition).into_iter().filter_map(of_conjunct).collect()
    }
}

impl Search {
    /// The search of a statement that cannot be read. It may choose any row of the tables with these names.
    pub fn anywhere(tables: Vec<String>) -> Self {
        Self { tables, names: None, equalities: Vec::new() }
    }

    /// The search on a view's tables that this one on the view amounts to.
    pub fn through(&self, view: &View) -> Self {
        match self.names.as_ref().zip(view.names.as_ref()) {
            Some((own, more)) => {
                Self { tables: view.tables.clone(), names: Some(own | more), ..self.clone() }
            }
            None => Self::anywhere(view.tables.clone()),
        }
    }

    /// Whether it uses a table of this name, in any schema.
    pub fn uses(&self, name: &str) -> bool {
        self.tables.iter().any(|table| last_name(table) == name.to_lowercase())
    }

    /// What it says of the rows of one of its tables. `conditions` reads a query in the session's dialect.
    pub fn restriction(&self, table: &Table, conditions: impl Fn(&str) -> Option<Conditions>) -> Restriction {
        let Some(names) = &self.names else { return Restriction::default() };
        let is_named = |name: &&String| names.contains(&name.to_lowercase());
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
