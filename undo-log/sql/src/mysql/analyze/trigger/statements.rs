//! Walks the compound statements of a trigger's body, and collects its assignments and writes.
//!
//! The server has accepted the body, so the walk checks only as much syntax as it needs to find the end of each statement.
//!
//! The result has a `NewAssignment` for each `SET NEW.column = …`, and a `TriggerWrite` and a `RowChange` for each write to
//! another table. The proxy judges from them what the trigger would do during an undo. To say when a statement runs, the walk
//! keeps the *tests* that lead to it. In `IF a THEN … ELSEIF b THEN s; END IF`, the statement `s` runs if `a` does not hold and
//! `b` does.
//!
//! A list of words, as in `is(0, "A B")` or `accept("A B")`, means any one of them. A method returns `None` if it does not
//! understand the body.

use super::super::stored_code::effects;
use super::expression::{
    column_of, find, inputs, is_current_time, is_increment_of, keeps_given, new_columns, tests_empty,
    tests_null,
};
use super::{
    AssignmentEffect, Inputs, InsertedValue, NewAssignment, RowChange, TriggerForm, TriggerWrite,
    TriggerWriteKind,
};
use crate::{outline::Outline, token::Cursor};
use std::collections::BTreeSet;

/// The most levels of nested statements.
const MAX_DEPTH: usize = 100;

/// The condition of one branch of an IF or CASE.
#[derive(Clone, Copy)]
struct Test<'a> {
    /// The operand of a `CASE operand WHEN value`. It is empty otherwise.
    operand: Cursor<'a>,
    condition: Cursor<'a>,
    /// The walk is inside this branch. Otherwise it is in a later one.
    holds: bool,
}

impl Test<'_> {
    /// The test as an SQL condition. `IS NOT TRUE` also covers NULL, for which the server goes on to the next branch.
    fn sql(&self) -> String {
        let truth = if self.holds { "IS TRUE" } else { "IS NOT TRUE" };
        match self.operand.text() {
            "" => format!("({}) {truth}", self.condition.text()),
            operand => format!("(({operand}) = ({})) {truth}", self.condition.text()),
        }
    }
}

/// The state of the walk through one body.
struct Walk<'a> {
    /// The tokens that have not been passed yet.
    rest: Cursor<'a>,
    /// The tests that lead to the current statement.
    tests: Vec<Test<'a>>,
    /// The local variables declared so far.
    variables: BTreeSet<String>,
    /// The body has a loop, a handler or a LEAVE, so the tests do not say when a statement runs.
    has_jumps: bool,
    form: TriggerForm,
    row_changes: Vec<RowChange>,
}

/// What a list of statements does: its assignments and writes (its *form*), and the details of each write. `None` if the tokens
/// are not exactly one such list.
///
/// `is_conditional` says that the list does not run for every row, for a reason that it does not show, such as MariaDB's `UPDATE
/// OF column` in the trigger's head.
pub(super) fn form_of(statements: Cursor<'_>, is_conditional: bool) -> Option<(TriggerForm, Vec<RowChange>)> {
    let mut walk = Walk {
        rest: statements,
        tests: Vec::new(),
        variables: BTreeSet::new(),
        has_jumps: is_conditional,
        form: TriggerForm::default(),
        row_changes: Vec::new(),
    };
    walk.list(0)?;
    if !walk.rest.is_empty() {
        return None;
    }

    // The tests do not say when a statement runs, so give each one the description that promises least. A write may do something
    // else in a second run (`is_variable`). An assignment may depend on anything, including the column's own value.
    if walk.has_jumps {
        walk.row_changes.iter_mut().for_each(|change| change.is_variable = true);
        for assignment in &mut walk.form.assignments {
            assignment.inputs = Inputs::Anything;
            assignment.effect = AssignmentEffect::Transforms;
        }
    }
    Some((walk.form, walk.row_changes))
}

impl<'a> Walk<'a> {
    /// Passes this many tokens, and returns them.
    fn advance(&mut self, count: usize) -> Cursor<'a> {
        let passed = self.rest.before(count);
        self.rest = self.rest.skip(count);
        passed
    }

    /// Passes the next token if it is one of these keywords.
    fn accept(&mut self, words: &str) -> bool {
        let is_next = self.rest.is(0, words);
        self.advance(usize::from(is_next));
        is_next
    }

    /// Passes and returns the expression before this keyword. The keyword does not count within parentheses or a CASE expression.
    fn until(&mut self, word: &str) -> Option<Cursor<'a>> {
        let end = find(self.rest, word)?;
        Some(self.advance(end))
    }

    /// Passes and returns the rest of a statement, without its semicolon.
    fn until_semicolon(&mut self) -> Cursor<'a> {
        self.advance(self.rest.first_statement().len())
    }

    /// Walks statements up to the keyword that ends their list.
    fn list(&mut self, depth: usize) -> Option<()> {
        while !self.rest.is_empty() && !self.rest.is(0, "END ELSE ELSEIF WHEN UNTIL") {
            self.statement(depth)?;

            // Pass the semicolon.
            self.advance(1);
        }
        Some(())
    }

    /// Walks one statement, up to its semicolon.
    fn statement(&mut self, depth: usize) -> Option<()> {
        if depth == MAX_DEPTH {
            return None;
        }
        let has_label = self.rest.is_punct(1, b':');
        self.advance(if has_label { 2 } else { 0 });
        if self.accept("BEGIN") {
            // Pass both words of MariaDB's `BEGIN NOT ATOMIC`.
            while self.accept("NOT ATOMIC") {}
            self.list(depth + 1)?;
        } else if self.rest.is(0, "IF") {
            // An IF has no operand, so it gets an empty one.
            self.branches(self.rest.before(0), depth)?;
        } else if self.accept("CASE") {
            let operand = self.until("WHEN")?;
            self.branches(operand, depth)?;
        } else if self.rest.is(0, "LOOP REPEAT WHILE FOR") {
            self.has_jumps = true;
            if self.rest.is(0, "WHILE FOR") {
                self.until("DO")?;
            }
            self.advance(1);
            self.list(depth + 1)?;
            // REPEAT has its condition here.
            self.until("END")?;
        } else if self.rest.is(0, "DECLARE") && self.rest.is(2, "HANDLER") {
            self.has_jumps = true;
            self.pass_handler_conditions();
            return self.statement(depth + 1);
        } else {
            let statement = self.until_semicolon();
            return self.simple(statement);
        }

        // A compound statement ends with END, and perhaps a keyword and a label.
        self.until_semicolon().is(0, "END").then_some(())
    }

    /// Passes `DECLARE EXIT HANDLER FOR NOT FOUND, SQLSTATE '23000'` and the like.
    fn pass_handler_conditions(&mut self) {
        // Pass the three words before FOR. Each condition then ends with one token, such as `FOUND` or `'23000'`.
        self.advance(3);
        while self.rest.is(0, "FOR") || self.rest.is_punct(0, b',') {
            self.advance(1);
            while self.accept("NOT SQLSTATE VALUE") {}
            self.advance(1);
        }
    }

    /// Walks the branches of an IF or CASE, up to its END.
    fn branches(&mut self, operand: Cursor<'a>, depth: usize) -> Option<()> {
        let outer_tests = self.tests.len();
        while self.accept("IF ELSEIF WHEN") {
            let condition = self.until("THEN")?;
            self.advance(1);
            self.tests.push(Test { operand, condition, holds: true });
            self.list(depth + 1)?;
            self.tests.last_mut()?.holds = false;
        }
        if self.accept("ELSE") {
            self.list(depth + 1)?;
        }
        self.tests.truncate(outer_tests);
        Some(())
    }

    /// Notes what a statement without inner statements does. MariaDB's `SET STATEMENT … FOR` is no assignment, but runs another
    /// statement.
    fn simple(&mut self, statement: Cursor<'a>) -> Option<()> {
        if statement.is(0, "DECLARE") {
            self.variables
                .extend(statement.skip(1).items().into_iter().filter_map(|item| item.lower_name(0)));
        } else if statement.is(0, "SET") && !statement.is(1, "STATEMENT") {
            for item in statement.skip(1).items() {
                // Only an assignment that starts with `NEW.column` counts. Others set variables.
                if let Some(column) = column_of(item, "new", 0) {
                    // The value follows the tokens `NEW . column =`, or `NEW . column : =`.
                    let value = item.skip(if item.is_punct(3, b':') { 5 } else { 4 });
                    self.assign(column, value);
                }
            }
        } else {
            self.has_jumps |= statement.is(0, "LEAVE ITERATE");

            // Find the tables that it writes. That fails for a CALL, for DDL, and for a write that names several tables.
            // `RowChange::read` gets each expression of the tests around the write, with whether its test holds.
            let effects = effects(statement).ok()?;
            let tests = Vec::from_iter(
                self.tests.iter().flat_map(|test| [(test.operand, test.holds), (test.condition, test.holds)]),
            );
            let outline = Outline::new(statement.to_list());
            for table in effects.written {
                self.row_changes.push(RowChange::read(table.clone(), &outline, &tests, &self.variables));
                self.form.writes.push(TriggerWrite { table, kind: write_kind(&outline) });
            }
        }
        Some(())
    }

    /// Records `SET NEW.column = value`, with the conditions around it and its effect on the column.
    fn assign(&mut self, column: String, value: Cursor<'a>) {
        // `inputs` says what the value and its tests depend on: only `NEW`, also the time and the like (`Environment`), or
        // anything.
        let expressions = || self.tests.iter().flat_map(|test| [test.operand, test.condition]).chain([value]);
        let inputs =
            expressions().map(|code| inputs(code, &self.variables)).fold(Inputs::NewRow, Inputs::max);

        // The conditions that are known to hold here. The value after WHEN in `CASE operand` is no condition by itself.
        let known_true = || self.tests.iter().filter(|test| test.holds && test.operand.is_empty());

        // Take the first effect that fits. For example:
        // * `Stamps`: `SET NEW.c = NOW()` outside any IF.
        // * `Increments`: `SET NEW.c = OLD.c + 1` outside any IF.
        // * `FillsNull`: `SET NEW.c = IFNULL(NEW.c, …)`, or any value under `IF NEW.c IS NULL`.
        // * `FillsEmpty`: any value under `IF NEW.c IS NULL OR NEW.c = ''` and no other test.
        // * `Transforms`: `SET NEW.c = UPPER(NEW.c)`.
        // * `Overwrites`: `SET NEW.c = NEW.a + NEW.b`.
        let effect = if self.tests.is_empty() && inputs == Inputs::Environment && is_current_time(value) {
            AssignmentEffect::Stamps
        } else if self.tests.is_empty() && is_increment_of(value, &column) {
            AssignmentEffect::Increments
        } else if keeps_given(value, &column) || known_true().any(|test| tests_null(test.condition, &column))
        {
            AssignmentEffect::FillsNull
        } else if self.tests.len() == 1 && known_true().any(|test| tests_empty(test.condition, &column)) {
            AssignmentEffect::FillsEmpty
        } else if new_columns(value).any(|read| read == column) {
            AssignmentEffect::Transforms
        } else {
            AssignmentEffect::Overwrites
        };
        let tests = Vec::from_iter(self.tests.iter().map(Test::sql));
        let condition = if tests.is_empty() { "TRUE".to_owned() } else { tests.join(" AND ") };
        let reads = expressions().flat_map(new_columns).collect();
        let value = value.text().to_owned();
        self.form.assignments.push(NewAssignment { column, value, condition, inputs, reads, effect });
    }
}

/// What a write does to the rows of its table. REPLACE and an upsert count as `Update`, since they may change an existing row.
fn write_kind(write: &Outline<'_>) -> TriggerWriteKind {
    let all = write.cursor();
    match write.sole_block().and_then(|block| block.insert.as_ref()) {
        _ if all.is(0, "DELETE") => TriggerWriteKind::Delete,
        Some(insert) if all.is(0, "INSERT") && !all.has("UPDATE") => {
            // A priority may stand between INSERT and IGNORE.
            if all.before(3).has("IGNORE") {
                return TriggerWriteKind::InsertIgnore;
            }
            let names = write.inserted_columns(insert).filter(|names| !names.is_empty());
            let first_row = write.inserted_values(insert).into_iter().flatten().next().unwrap_or_default();
            TriggerWriteKind::Insert {
                columns: names.map(|names| names.iter().map(|name| name.to_lowercase()).collect()),
                values: first_row.into_iter().map(inserted_value).collect(),
            }
        }
        Some(_) | None => TriggerWriteKind::Update,
    }
}

/// Where a value of an INSERT comes from. NULL, DEFAULT and 0 count as omitted, because an AUTO_INCREMENT column takes its next
/// number for each of them.
fn inserted_value(value: Cursor<'_>) -> InsertedValue {
    if value.len() == 1 && (value.is(0, "NULL DEFAULT") || value.text() == "0") {
        InsertedValue::Omitted
    } else if value.has("UUID UUID_SHORT") {
        InsertedValue::Uuid
    } else {
        InsertedValue::Given
    }
}
