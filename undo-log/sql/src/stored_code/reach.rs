//! [`StoredCode`]: a database's views, routines, triggers and policies, and the one function that follows a statement through
//! them.
//!
//! The result is the statement's *searches*. A search is one use of a table, with the condition by which rows are chosen there.
//! The proxy waits for the undecided changes that may affect them.
//!
//! For example, a client sends `CALL pay(7)`, and `pay(wanted)` has `UPDATE bill SET paid = due WHERE id = wanted`. The walk
//! follows the call with `wanted = 7`, and finds a search of `bill` with `id = 7`. The parent module has an example with a
//! trigger and a view.
//!
//! A `Code` is what one body does. It has *searches*, by which it chooses the rows to write or lock, and *reads*, whose rows it
//! may return or copy without a lock. A walk collects one of these two kinds, and both have the type `Search`. A `Code` also has
//! its calls, its writes, and the variables that it may assign.
//!
//! The walk keeps a list of *runs*. Each is a `Code` with the constants that its caller or the written row gives to its
//! variables. A run adds its searches to the result, and its calls and writes start further runs.

use super::code::Qualifier;
use super::{
    Code, Event, Origin, Search, View,
    code::{Call, Write},
    variables::RETURNED_ROW,
};
use crate::condition::{Operand, ValueType};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// How many calls and trigger rows are followed with their constants. Further ones are followed without.
const MAX_RUNS: usize = 1_000;

/// The most parameters through which one constant is followed. This ends a recursion.
const MAX_PASSES: usize = 8;

/// A parameter of a routine, or a column of a trigger's row.
#[derive(Debug, Clone)]
pub struct Parameter {
    /// As the server compares it: in lower case on MySQL. It may be empty.
    pub name: String,
    /// Its type, which decides whether a constant arrives unchanged. `None` if the type is not understood, so that no constant is
    /// followed through it.
    pub value_type: Option<ValueType>,
}

/// A function or procedure.
#[derive(Debug, Clone)]
pub struct Routine {
    /// Its body.
    pub code: Code,
    /// Its parameters, as far as they match a call's arguments one by one. On PostgreSQL the list ends before the first OUT or
    /// VARIADIC parameter.
    pub parameters: Vec<Parameter>,
    /// It may assign the variables that its caller passes.
    pub has_outputs: bool,
    /// Whether it resolves names with the session's `search_path` or with its own.
    pub origin: Origin,
}

/// When a trigger runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    /// Before the row is stored, so that it may change the row.
    Before,
    /// Afterwards.
    After,
}

/// Code that runs when a table is written: a trigger, a rule, a default or a cascade.
#[derive(Debug, Clone)]
pub struct Trigger {
    /// Its body. The parameters are the table's columns, in the order of an INSERT without a column list.
    pub routine: Routine,
    /// The writes that run it.
    pub events: Vec<Event>,
    /// When it runs.
    pub timing: Timing,
}

/// What a name may stand for.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant is named after its content")]
#[expect(clippy::large_enum_variant, reason = "definitions are few, and are never moved")]
pub enum Definition {
    Routine(Routine),
    View(View),
    /// It has the name of its table.
    Trigger(Trigger),
    /// A row security policy, which runs whenever its table is used. It has the name of that table.
    Policy(Code),
}

/// Whether the searches in the client's own text are wanted in the result, besides those in stored code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnSearches {
    /// They are not. The statement's plan has waited for the rows of the tables that it names, though not for those behind a
    /// view.
    Awaited,
    /// They are. The statement has no such plan, as with a MERGE, an EXECUTE or a write through a view.
    Wanted,
}

/// The tables in which a statement chooses rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Searches {
    /// These uses of tables. A name may also mean a view, a temporary table or nothing.
    Listed(BTreeSet<Search>),
    /// It may depend on any row of any table.
    #[default]
    Everywhere,
}

impl Searches {
    /// Whether it chooses no rows.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Listed(searches) if searches.is_empty())
    }
}

/// The rows that a statement may return or copy without locking them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reads {
    /// Their tables and conditions.
    pub searches: Searches,
    /// A routine or trigger reads some of the rows, perhaps in a later snapshot than the statement's.
    pub has_later_snapshots: bool,
}

/// Which uses of tables a [`Walk`] collects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Searches(OwnSearches),
    Reads,
}

/// The definitions of one database, by their names in lower case. A name may have several, each paired with the lower-case name
/// of its schema.
#[derive(Debug, Default)]
pub struct StoredCode(HashMap<String, Vec<(String, Definition)>>);

/// The known value of each variable in one run of a body, by the variable's name. An `Operand` is a constant or a variable in a
/// condition. Those here are all constants.
type Constants = BTreeMap<String, Operand>;

/// One run of a body.
struct Run<'c> {
    code: &'c Code,
    constants: Constants,
    /// How the code resolves names. In ascending order: as the client's statement, as stored code with the session's
    /// `search_path`, or with a path of its own. Code that is called gets the greater of its own origin and its caller's.
    origin: Origin,
}

impl StoredCode {
    /// Adds a definition.
    pub fn add(&mut self, schema: &str, name: &str, definition: Definition) {
        self.0.entry(name.to_lowercase()).or_default().push((schema.to_lowercase(), definition));
    }

    /// Whether a search may be on a view.
    pub fn may_be_view(&self, search: &Search) -> bool {
        let mut all = self.0.get(&search.name).into_iter().flatten();
        all.any(|(schema, definition)| matches!(definition, Definition::View(_)) && search.may_be_in(schema))
    }

    /// Whether a view of any schema has the last part of this dotted name.
    pub fn has_view(&self, path: &[String]) -> bool {
        let all = path.last().and_then(|name| self.0.get(&name.to_lowercase()));
        all.into_iter().flatten().any(|(_, definition)| matches!(definition, Definition::View(_)))
    }

    /// Whether a routine has this lower-case name.
    pub fn has_routine(&self, name: &str) -> bool {
        self.0
            .get(name)
            .into_iter()
            .flatten()
            .any(|(_, definition)| matches!(definition, Definition::Routine(_)))
    }

    /// The searches of a statement, and of all that it may run.
    ///
    /// Two arguments narrow down what a name may mean. `may_mean` tells, by its schema and its name, whether the statement can
    /// reach a definition at all. `path` has the lower-case schemas of a PostgreSQL session's `search_path`. Without it, a
    /// routine or a table may be that of any schema.
    pub fn reach(
        &self,
        statement: &Code,
        own: OwnSearches,
        may_mean: &dyn Fn(&str, &str) -> bool,
        path: Option<&[String]>,
    ) -> Searches {
        self.walk(statement, Wanted::Searches(own), may_mean, path).searches
    }

    /// Like [`Self::reach`], for the rows that are read.
    pub fn reads(
        &self,
        statement: &Code,
        may_mean: &dyn Fn(&str, &str) -> bool,
        path: Option<&[String]>,
    ) -> Reads {
        self.walk(statement, Wanted::Reads, may_mean, path)
    }

    /// Follows a statement through all code that it may run, and collects the `wanted` uses of tables.
    fn walk(
        &self,
        statement: &Code,
        wanted: Wanted,
        may_mean: &dyn Fn(&str, &str) -> bool,
        path: Option<&[String]>,
    ) -> Reads {
        let mut walk = Walk {
            stored: self,
            may_mean,
            path,
            open: Vec::new(),
            seen: BTreeSet::new(),
            found: BTreeSet::new(),
            runs_routine: false,
        };
        walk.open.push(Run { code: statement, constants: Constants::new(), origin: Origin::Statement });
        while let Some(mut run) = walk.open.pop() {
            // Code with dynamic SQL, or that could not be analysed, may use any row of any table.
            if run.code.reaches_all || wanted == Wanted::Reads && run.code.reads_all {
                return Reads { searches: Searches::Everywhere, has_later_snapshots: true };
            }
            walk.forget_outputs(&mut run);
            // Fill in this run's constants, record its searches, and queue the code that its calls and writes lead to.
            let value_of = |operand: &Operand| match operand {
                Operand::Constant { .. } => Some(operand.clone()),
                Operand::Variable(name) => run.constants.get(name).cloned(),
            };

            // The searches in the client's own text are left out if its plan has already waited for their rows.
            let is_wanted =
                run.origin != Origin::Statement || wanted != Wanted::Searches(OwnSearches::Awaited);
            let searches = if wanted == Wanted::Reads { &run.code.reads } else { &run.code.searches };
            for search in searches {
                walk.add_search(Search { origin: run.origin, ..search.given(value_of) }, is_wanted);
            }
            for call in &run.code.calls {
                walk.call(call, run.origin, &value_of);
            }
            for write in &run.code.writes {
                walk.fire(write, run.origin, &value_of);
            }
        }
        Reads { has_later_snapshots: walk.runs_routine, searches: Searches::Listed(walk.found) }
    }
}

/// The state of [`StoredCode::reach`].
struct Walk<'c> {
    stored: &'c StoredCode,
    may_mean: &'c dyn Fn(&str, &str) -> bool,
    path: Option<&'c [String]>,
    /// The runs that are still to be followed.
    open: Vec<Run<'c>>,
    /// The runs so far, each as the address of its code, its constants and its origin. This ends recursive calls.
    seen: BTreeSet<(*const Code, Constants, Origin)>,
    /// The result so far.
    found: BTreeSet<Search>,
    /// A routine or trigger that the walk has met reads a table. It becomes `Reads::has_later_snapshots`.
    runs_routine: bool,
}

/// Returns the constant that an operand has in the calling code, or `None` for a variable whose value is unknown.
type ValueOf<'f> = &'f dyn Fn(&Operand) -> Option<Operand>;

impl<'c> Walk<'c> {
    /// The definitions that a name may mean in code of this origin.
    fn named(&self, name: &str, qualifier: &Qualifier, origin: Origin) -> Vec<&'c Definition> {
        self.named_in(name, |schema| self.may_find(schema, qualifier, origin))
    }

    /// Whether a name with this qualifier may mean an object of this schema. The qualifier is the schema that is written before
    /// the name, if any.
    fn may_find(&self, schema: &str, qualifier: &Qualifier, origin: Origin) -> bool {
        // Without a known `search_path`, any schema may be meant. A session's temporary schema always may, because it has a
        // number in its name, and may be created at any time.
        let Some(path) = self.path.filter(|_| !schema.starts_with("pg_temp")) else { return true };
        match qualifier {
            Qualifier::Schema(written) => written == schema,
            Qualifier::Absent => {
                origin == Origin::CodeWithOwnPath || path.iter().any(|listed| listed == schema)
            }
            Qualifier::Unknown => true,
        }
    }

    /// The definitions of this name in the schemas that pass `is_wanted`, as far as the statement can reach them (`may_mean`).
    fn named_in(&self, name: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<&'c Definition> {
        let all = self.stored.0.get(name).into_iter().flatten();
        all.filter(|(schema, _)| is_wanted(schema) && (self.may_mean)(schema, name))
            .map(|(_, definition)| definition)
            .collect()
    }

    /// Queues a run, unless the same one was seen before. It drops the constants of variables that the code assigns.
    fn run(&mut self, code: &'c Code, mut constants: Constants, origin: Origin) {
        // An assignment to `new` also changes `new.id`.
        let is_assigned = |name: &str| {
            let record = name.split_once('.').map_or(name, |(record, _)| record);
            code.assigned.contains(name) || code.assigned.contains(record)
        };

        // After `MAX_RUNS` runs no constant is kept, so that each further body is followed at most once for each origin.
        constants.retain(|name, _| self.seen.len() < MAX_RUNS && !is_assigned(name));
        if self.seen.insert((code, constants.clone(), origin)) {
            self.open.push(Run { code, constants, origin });
        }
    }

    /// Queues the row security policies of a table.
    fn run_policies(&mut self, table: &str, qualifier: &Qualifier, origin: Origin) {
        for definition in self.named(table, qualifier, origin) {
            if let Definition::Policy(code) = definition {
                self.run(code, Constants::new(), Origin::Code);
            }
        }
    }

    /// Forgets all constants of a run that passes a variable to a procedure with output parameters, which may assign it.
    fn forget_outputs(&self, run: &mut Run<'_>) {
        let has_outputs =
            |one: &&Definition| matches!(one, Definition::Routine(routine) if routine.has_outputs);

        // `call.passed` has the variables among the arguments of a CALL. `new` is a trigger's whole row, whose constants are
        // named `new.column`.
        let passes_constant =
            |call: &&Call| call.passed.iter().any(|name| name == "new" || run.constants.contains_key(name));
        if run
            .code
            .calls
            .iter()
            .filter(passes_constant)
            .any(|call| self.named(&call.name, &call.qualifier, run.origin).iter().any(has_outputs))
        {
            run.constants.clear();
        }
    }

    /// Adds a search to the result if it `is_wanted`. In any case it follows the search into each view and policy of that name,
    /// and adds the searches that it finds there.
    fn add_search(&mut self, search: Search, is_wanted: bool) {
        // A view often has the name of its table, in another schema. Each search therefore lists the views that it has `passed`,
        // and enters none of them twice.
        let mut open = vec![(search, Vec::<&View>::new())];
        while let Some((search, passed)) = open.pop() {
            if self.found.contains(&search) {
                continue;
            }
            for definition in self.named_in(&search.name, |schema| {
                search.may_be_in(schema) && self.may_find(schema, &Qualifier::of(&search), search.origin)
            }) {
                let Definition::View(view) = definition else { continue };
                if !passed.iter().any(|other| std::ptr::eq(*other, view)) {
                    open.extend(view.narrowed(&search).map(|inner| (inner, [&passed[..], &[view]].concat())));

                    // `narrowed` has given the searches on the view's tables, with this search's condition added. The view's code
                    // has the rest, such as its calls.
                    self.run(&view.code, Constants::new(), Origin::Code);
                }
            }
            self.run_policies(&search.name, &Qualifier::of(&search), search.origin);

            // A search behind a view is always wanted, because the statement's plan does not see that table.
            if is_wanted || !passed.is_empty() {
                self.found.insert(search);
            }
        }
    }

    /// Follows a call into each routine that it may mean, and passes its constant arguments on.
    fn call(&mut self, call: &Call, caller: Origin, value_of: ValueOf<'_>) {
        for definition in self.named(&call.name, &call.qualifier, caller) {
            let Definition::Routine(routine) = definition else { continue };
            let mut constants = Constants::new();
            for (position, (parameter, argument)) in
                routine.parameters.iter().zip(&call.arguments).enumerate()
            {
                // A routine has up to three names for a parameter: `id`, `$1` and `routine.id`. It may assign it by any of them.
                let names = [
                    parameter.name.clone(),
                    format!("${}", position + 1),
                    format!("{}.{}", call.name, parameter.name),
                ];
                let is_assigned =
                    names.iter().any(|name| !name.is_empty() && routine.code.assigned.contains(name));
                let Some(value) = passed(argument, parameter, value_of).filter(|_| !is_assigned) else {
                    continue;
                };
                constants.extend(names.map(|name| (name, value.clone())));
            }
            self.runs_routine |= !routine.code.reads.is_empty();
            self.run(&routine.code, constants, routine.origin.max(caller));
        }
    }

    /// Follows a write into the triggers of its table, and of the tables behind it if it is a view.
    fn fire(&mut self, write: &Write, caller: Origin, value_of: ValueOf<'_>) {
        // `tables` has the tables that have been queued, and `open` those still to be followed. Behind a view, the values are
        // unknown.
        let mut tables = BTreeSet::from([(write.table.as_str(), write.qualifier.clone())]);
        let mut open = vec![(write.table.as_str(), write.qualifier.clone(), write.values.as_ref())];
        while let Some((table, qualifier, values)) = open.pop() {
            // Find the triggers for this event. A view passes the write on to its tables.
            let mut triggers = Vec::new();
            for definition in self.named(table, &qualifier, caller) {
                match definition {
                    Definition::Trigger(trigger) if trigger.events.contains(&write.event) => {
                        triggers.push(trigger)
                    }
                    Definition::View(view) => {
                        for search in view.tables() {
                            let qualifier =
                                search.schema.clone().map_or(Qualifier::Unknown, Qualifier::Schema);
                            if tables.insert((search.name.as_str(), qualifier.clone())) {
                                open.push((search.name.as_str(), qualifier, None));
                            }
                        }
                    }
                    Definition::Policy(code) => self.run(code, Constants::new(), Origin::Code),
                    Definition::Trigger(_) | Definition::Routine(_) => {}
                }
            }
            let changed = changed_before_storing(&triggers);

            // Run each trigger once for each row of `values`, with that row's constants as `new.column` and `old.column`. An
            // INSERT has its listed rows there. An UPDATE or DELETE has one row, with the columns that its condition fixes and
            // that it does not assign.
            for Trigger { routine, .. } in triggers {
                let origin = routine.origin.max(caller);
                self.runs_routine |= !routine.code.reads.is_empty();
                let Some(values) = values else {
                    self.run(&routine.code, Constants::new(), origin);
                    continue;
                };
                for row in &values.rows {
                    let mut constants = Constants::new();
                    for (position, argument) in row.iter().enumerate() {
                        // Without a column list, the values are in the order of the table's columns.
                        let column = match values.columns.get(position) {
                            Some(name) => column_named(&routine.parameters, name),
                            None => routine.parameters.get(position),
                        };
                        let Some(column) = column else { continue };
                        let Some(value) = passed(argument, column, value_of) else { continue };
                        for variable in variables_with_value(column, write.event, &changed) {
                            constants.insert(variable, value.clone());
                        }
                    }
                    self.run(&routine.code, constants, origin);
                }
            }
        }
    }
}

/// The names that the BEFORE triggers among these may change, by an assignment or through a CALL. Every trigger sees what they
/// have made of the row.
fn changed_before_storing<'c>(triggers: &[&'c Trigger]) -> BTreeSet<&'c str> {
    let mut changed = BTreeSet::new();
    for trigger in triggers.iter().filter(|trigger| trigger.timing == Timing::Before) {
        let code = &trigger.routine.code;
        changed.extend(code.assigned.iter().map(String::as_str));
        changed.extend(code.calls.iter().flat_map(|call| &call.passed).map(String::as_str));
    }
    changed
}

/// Which of a trigger's variables `old.column` and `new.column` certainly have the value that the write gives for the column.
fn variables_with_value(column: &Parameter, event: Event, changed: &BTreeSet<&str>) -> Vec<String> {
    // The values of an UPDATE or DELETE come from its condition. Under a collation, `name = 'a'` does not tell which text the row
    // has: it may be `'A'`.
    let mut variables = Vec::new();
    if event != Event::Insert && matches!(column.value_type, Some(ValueType::Text(_))) {
        return variables;
    }

    // An INSERT has no `old`, and a DELETE has no `new`.
    if event != Event::Insert {
        variables.push(format!("old.{}", column.name));
    }

    // A BEFORE trigger may change the column or all of `new`, or return another row.
    let new = format!("new.{}", column.name);
    let may_be_changed = [new.as_str(), "new", RETURNED_ROW].iter().any(|name| changed.contains(name));
    if event != Event::Delete && !may_be_changed {
        variables.push(new);
    }
    variables
}

/// The column with this name. An exact match wins, because PostgreSQL's names are case-sensitive and MySQL's are not.
fn column_named<'p>(columns: &'p [Parameter], name: &str) -> Option<&'p Parameter> {
    columns
        .iter()
        .find(|one| one.name == name)
        .or_else(|| columns.iter().find(|one| one.name == name.to_lowercase()))
}

/// The constant that a parameter gets from an argument.
///
/// The parameter's type is recorded with it, since the type may change the value. `None` if the argument is no known constant, or
/// if the type is not understood.
fn passed(argument: &Option<Operand>, parameter: &Parameter, value_of: ValueOf<'_>) -> Option<Operand> {
    let Operand::Constant { text, mut passed_as } = value_of(argument.as_ref()?)? else { return None };
    passed_as.push(parameter.value_type?);
    (passed_as.len() <= MAX_PASSES).then_some(Operand::Constant { text, passed_as })
}
