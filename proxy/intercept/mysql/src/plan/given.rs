//! Plans how to find the rows of an INSERT from the values that it gives to unique keys.
//!
//! This is for an INSERT whose primary keys do not simply stand in its text: an upsert, an `INSERT … SELECT`, or one whose keys
//! the server makes. The server evaluates the *given values* first, and `capture::inserted` then looks the rows up by them:
//!
//! ```text
//! INSERT INTO users (mail, n) VALUES (LOWER('A@x'), 1) ON DUPLICATE KEY UPDATE n = n + 1
//! ```
//!
//! Here a SELECT first evaluates `LOWER('A@x')` as the column `mail` would store it. The row with that value is read before and
//! after the INSERT.
//!
//! So each value is evaluated twice, once by that query and once by the INSERT. Its `Evaluation` says whether that works. A value
//! that would differ the second time, such as `UUID()` (`Volatile`) or the next number of a sequence (`Once`), is *pinned*: the
//! evaluated value is written into the statement, at a `Place`.
//!
//! Further terms:
//!
//! * An INSERT *overwrites* if it is a REPLACE or has ON DUPLICATE KEY UPDATE, so that its `Conflict` is not `Keep`. Each unique
//!   key must then be evaluated, since an existing row may conflict in any of them.
//! * A value's form *proves* what is stored if the query and the INSERT certainly convert it alike, as for an integer in an
//!   integer column. The row's image then needs no read of the table.
//! * A `Prediction` says how reliably a query foretells what the INSERT's own query will find (`super::reads`).
//! * `Fragments` is SQL with holes, into which each run puts its values.
//! * A `Text` is the statement while its plan is built, with the numbered markers `?0`, `?1`, … for its values. `probe::text_of`
//!   cuts a part out of it, and keeps the numbers of its markers. A `Run` has the values of one run.
//! * `table.key` is the key that identifies a row, called the primary key here. `table.uniques` are the other unique keys.

use super::{
    keys::{Run, Text, VALUES_PER_QUERY, check_width, is_zero},
    method::RunPlan,
    planner::{NoPlan, Planner},
    reads::{Prediction, refuse_unrepeatable},
    row_effect::RowEffect,
    table_plans::Catalog,
};
use crate::settings::IsolationLevel;
use atone_sql::{
    mysql::analyze::{
        Conflict, Evaluation, Row, Selection, Value, ValueKind, assigned_on_conflict, evaluation,
    },
    table::{Captured, ColumnDefault, ColumnKind, Datum, Key, Table},
    template::MAX_VALUES,
};
use atone_undo_log::images::mysql::MySqlColumn;
use atone_undo_log::images::mysql::{
    Fragments, Scope, key_literal,
    probe::{self, Place},
    proof,
};
use std::collections::{BTreeMap, BTreeSet};

/// How to learn what an INSERT gives to some columns.
#[derive(Debug, Clone, Default)]
pub(crate) struct GivenValues {
    /// The unique keys by which its rows are found.
    pub(crate) keys: Vec<Key>,
    /// The names of the unique keys that are on generated columns or expressions. Their parts are the stored columns from which
    /// the values are computed.
    computed_keys: Vec<String>,
    /// The evaluated values are the whole images of the new rows, so those need not be read. That holds for a table without keys
    /// if all its columns are evaluated, and the form of each value proves what is stored.
    pub(crate) has_whole_rows: bool,
    /// The indexes of the table's columns that are evaluated, in ascending order.
    pub(crate) columns: Vec<usize>,
    /// The queries that evaluate those columns. Their results, joined together, have the values row after row.
    pub(crate) queries: Vec<String>,
    /// How reliably the INSERT will store those values.
    pub(crate) prediction: Prediction,
    /// What the INSERT may do to a row that conflicts.
    pub(crate) effect: RowEffect,
    /// ON DUPLICATE KEY UPDATE may give a row other unique values than the statement's rows have.
    pub(crate) reassigns_keys: bool,
    /// The statement with a locking clause in each of its queries, if it must run in that form.
    pub(crate) locked_statement: Option<String>,
    /// The literals that ON DUPLICATE KEY UPDATE assigns to columns of the primary key, by the column's index.
    assigned_key: BTreeMap<usize, String>,
    /// The values that are written into the statement.
    pinned: Vec<Pinned>,
    /// The columns that pinning adds to the INSERT's column list, because a default of theirs is pinned.
    added: Vec<String>,
    /// The values whose form must prove what is stored, each with its column. It is used only while the plan is built, and then
    /// moves to [`GivenPlan::to_prove`].
    to_prove: Vec<(usize, String)>,
}

/// An evaluated value that is written into the statement.
#[derive(Debug, Clone)]
struct Pinned {
    /// The index of its row in the INSERT.
    row: usize,
    /// Its index in [`GivenValues::columns`].
    position: usize,
    place: Place,
}

/// The plan from which each run gets its [`GivenValues`]. It is built once for a statement and its tables' definitions, and has
/// holes for the values of a run.
pub(crate) struct GivenPlan {
    /// What all runs have in common.
    common: GivenValues,
    queries: Vec<Fragments>,
    locked_statement: Option<Fragments>,
    /// The key columns that ON DUPLICATE KEY UPDATE assigns, each with its value.
    assigned_key: Vec<(usize, Value)>,
    /// The values whose form decides [`GivenValues::has_whole_rows`] in each run, each with its column.
    to_prove: Vec<(usize, Fragments)>,
}

impl GivenPlan {
    /// Fills in the values of one run. It fails if ON DUPLICATE KEY UPDATE gives a key column anything but a plain value.
    pub(crate) fn fill(&self, table: &Table, run: &Run<'_>) -> Result<GivenValues, NoPlan> {
        let literals = run.values.literals();
        let mut given = self.common.clone();
        given.queries = self.queries.iter().map(|query| query.fill(literals)).collect();
        given.locked_statement = self.locked_statement.as_ref().map(|statement| statement.fill(literals));

        // The evaluated values are the rows' images only if this run's values prove that too. A DATE parameter that carries a
        // time does not: its literal keeps the time, and the server may ignore it.
        given.has_whole_rows &= !run.values.has_date_with_time();
        given.has_whole_rows &= self.to_prove.iter().all(|(column, value)| {
            proof::literal_proves(table, *column, &value.fill(literals), run.settings.mode)
        });

        // A row's new primary key must be known. `plain` gives this run's value if it is a literal or a parameter.
        for (at, value) in &self.assigned_key {
            let column = &table.columns[*at];
            let Some(Ok(literal)) =
                run.plain(value).map(|value| key_literal(&column.name, &column.kind, &value))
            else {
                let name = column.name.to_lowercase();
                let why =
                    format!("ON DUPLICATE KEY UPDATE computes its key column {name} (use a separate UPDATE)");
                return Err(NoPlan::Table(table.full_name(), why));
            };
            given.assigned_key.insert(*at, literal);
        }
        Ok(given)
    }
}

/// The literals of one row, in the order of [`GivenValues::columns`]. `None` stands for NULL, or for an AUTO_INCREMENT number
/// that is yet to be generated.
pub(crate) type RowLiterals = Vec<Option<String>>;

/// Whether a value that would differ in a second evaluation may be written into the statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pinning {
    Allowed,
    Forbidden,
}

/// What the statement gives to one column.
#[derive(Default)]
struct Column {
    /// For each row, the expression for the stored value.
    expressions: Vec<String>,
    /// The rows whose value must be written into the statement, each as its index and the place for that value.
    pinned: Vec<(usize, Place)>,
    /// The INSERT's column list does not have this column.
    omitted: bool,
    /// The SQL of the values that the statement gives, except for pinned ones.
    given: Vec<String>,
    /// A row gets a default whose form does not prove what is stored.
    has_unproved_default: bool,
}

/// What the INSERT's rows are searched by. Its constructors get `plan_column`, which plans the column with a given index, or says
/// why its values cannot be known in advance.
#[derive(Default)]
struct Search {
    /// The unique keys whose columns can all be evaluated.
    keys: Vec<Key>,
    /// The columns to evaluate, by their indexes.
    columns: BTreeMap<usize, Column>,
}

impl Search {
    /// For a table without a primary key: each column by which rows can be searched. One that cannot be evaluated is left out,
    /// which only widens the search.
    fn by_columns(table: &Table, plan_column: impl Fn(usize, Pinning) -> Result<Column, String>) -> Self {
        let mut search = Self::default();
        for column in 0..table.columns.len() {
            let is_searchable = Scope::can_use(table, column) && table.auto_increment != Some(column);
            if is_searchable && let Ok(planned) = plan_column(column, Pinning::Forbidden) {
                search.columns.insert(column, planned);
            }
        }
        search
    }

    /// For a table with a primary key: the columns of each unique key, including the `computed_keys`.
    ///
    /// A key that cannot be evaluated is an error if the INSERT overwrites, or if nothing else finds its rows. Otherwise it is
    /// left out, and the rows are looked up by the remaining keys. Those cannot find a row that has NULL in each of them. The
    /// capture notices that later, because it finds fewer rows than the server has inserted.
    fn by_keys(
        table: &Table,
        computed_keys: &[Key],
        overwrites: bool,
        omitted_auto_increment: Option<usize>,
        plan_column: impl Fn(usize, Pinning) -> Result<Column, String>,
    ) -> Result<Self, String> {
        let gets_new_numbers = omitted_auto_increment.is_some();
        let mut search = Self::default();
        let mut first_refusal = None;
        for key in [&table.key].into_iter().chain(&table.uniques).chain(computed_keys) {
            // A key with a new number cannot conflict.
            if key.parts.iter().any(|part| Some(part.column) == omitted_auto_increment) {
                continue;
            }

            // Values are pinned only for a key that is needed: any key if it overwrites, and otherwise the primary key.
            let is_needed = overwrites || (*key == table.key && !gets_new_numbers);
            let pinning = if is_needed { Pinning::Allowed } else { Pinning::Forbidden };
            let parts = key.parts.iter().map(|part| Ok((part.column, plan_column(part.column, pinning)?)));
            match parts.collect::<Result<Vec<_>, String>>() {
                Ok(parts) => {
                    search.columns.extend(parts);
                    search.keys.push(key.clone());
                }
                Err(why) => first_refusal = first_refusal.or(Some(why)),
            }
        }

        let nothing_finds_rows = search.keys.is_empty() && !gets_new_numbers;
        match first_refusal {
            Some(why) if overwrites || nothing_finds_rows => Err(why),
            Some(_) | None => Ok(search),
        }
    }
}

/// Plans all columns of a table, so that the evaluated values can be the images of the new rows. `None` if a column cannot be
/// evaluated, or if no value could prove what it stores. The rows are then read from the table instead.
fn plan_whole_rows(
    table: &Table,
    plan_column: impl Fn(usize, Pinning) -> Result<Column, String>,
) -> Option<BTreeMap<usize, Column>> {
    let provable = |column: usize| {
        let planned = plan_column(column, Pinning::Allowed).ok()?;
        let is_provable = proof::is_provable(table, column) && !planned.has_unproved_default;
        is_provable.then_some((column, planned))
    };
    (0..table.columns.len()).map(provable).collect()
}

impl<C: Catalog> Planner<'_, C> {
    /// Plans an INSERT that may conflict, or whose keys are not all literals or parameters. `effect` is what it may do to a row
    /// that conflicts, and `level` is the transaction's isolation level.
    pub(super) async fn given(
        &self,
        table: &Table,
        text: &Text<'_>,
        effect: RowEffect,
        level: IsolationLevel,
    ) -> Result<GivenPlan, NoPlan> {
        let write = text.write;
        let mode = self.settings.mode;
        let has_for_share_of = !self.catalog.is_mariadb();
        let mut given = self.unique_values(table, text)?;

        // Make the queries lock what they read, and find out how reliably they predict the INSERT. `source` is the query of an
        // `INSERT … SELECT`, and `has_query` also holds for a subquery among its values. The weakest prediction of all queries
        // counts, which is the greatest `Prediction`.
        let source = write.rows.query.clone().map(|span| probe::text_of(text.sql, span, write, text.markers));
        for query in given.queries.iter_mut().filter(|_| write.has_query) {
            let selection = Selection::of(source.as_ref().unwrap_or(query), mode);
            if source.is_some() {
                refuse_unrepeatable(&selection)?;
            }
            given.prediction = given.prediction.max(self.prediction(&selection, level).await?);
            drop(selection);

            let locked = Selection::of(query, mode).locked(has_for_share_of);
            *query = locked;
        }

        // A query on a view may return rows of an old snapshot (`Stale`). The keys of rows to overwrite, and pinned values, must
        // not rest on those.
        let overwrites = write.conflict != Conflict::Keep && !given.keys.is_empty();
        if given.prediction == Prediction::Stale && (overwrites || given.pins()) {
            let why = "the statement takes its keys from a view, whose rows cannot be locked (select from the view's tables)";
            return Err(NoPlan::Table(table.full_name(), why.into()));
        }

        // `Current` means that a new row or the clock may change the query's result before the INSERT runs.
        let mut locked_statement = None;
        if given.prediction == Prediction::Current && write.conflict != Conflict::Keep && source.is_some() {
            // At READ COMMITTED, the INSERT's own query would lock nothing, and could not be checked afterwards. So the statement
            // is rewritten with locking clauses.
            let sql = probe::text_of(text.sql, 0..text.sql.len(), write, text.markers);
            locked_statement = Some(Fragments::of(Selection::of(&sql, mode).locked(has_for_share_of), mode));
        }

        // Split the queries at their markers, so that each run can fill in its values.
        let queries = given.queries.drain(..).map(|query| Fragments::of(query, mode)).collect();
        let assigned_key = self.assigned_key(table, text);

        given.reassigns_keys = self.reassigns_any_of(&given.keys, table, text);
        let to_prove =
            given.to_prove.drain(..).map(|(column, sql)| (column, Fragments::of(sql, mode))).collect();
        Ok(GivenPlan {
            common: GivenValues { effect, ..given },
            queries,
            locked_statement,
            assigned_key,
            to_prove,
        })
    }

    /// Whether ON DUPLICATE KEY UPDATE gives a column of these keys a value that is not evaluated. That is any value but the one
    /// which was to be inserted, as by `VALUES(c)`.
    fn reassigns_any_of(&self, keys: &[Key], table: &Table, text: &Text<'_>) -> bool {
        let is_key_column = |name: &str| {
            keys.iter().flat_map(|key| &key.parts).any(|part| Some(part.column) == table.column(name))
        };
        let assignments = assigned_on_conflict(text.sql, self.settings.mode, text.write);
        assignments
            .into_iter()
            .any(|(name, gets_inserted_value)| !gets_inserted_value && is_key_column(&name))
    }

    /// The primary key's columns to which ON DUPLICATE KEY UPDATE assigns something other than the new row's value, each with the
    /// value that it is assigned last.
    fn assigned_key(&self, table: &Table, text: &Text<'_>) -> Vec<(usize, Value)> {
        let mut assigned = Vec::new();
        for (name, gets_inserted_value) in assigned_on_conflict(text.sql, self.settings.mode, text.write) {
            let Some(column) = table.column(&name) else { continue };
            let is_key_column = table.key.parts.iter().any(|part| part.column == column);
            if gets_inserted_value || !is_key_column {
                continue;
            }
            if let Some(last) =
                text.write.assigned.iter().rposition(|other| table.column(other) == Some(column))
            {
                assigned.push((column, text.write.values[last].clone()));
            }
        }
        assigned
    }

    /// Chooses the unique keys by which the rows are found, and plans how to evaluate them.
    fn unique_values(&self, table: &Table, text: &Text<'_>) -> Result<GivenValues, NoPlan> {
        let write = text.write;
        let refused = |why: String| NoPlan::Table(table.full_name(), why);

        // Parse the rows after VALUES. Without a column list, they have a value for each column in `insert_order`.
        let rows: Vec<_> = write.rows.iter(text.sql.as_bytes(), self.settings.mode).collect();
        let names =
            write.rows.columns.as_ref().filter(|names| !names.is_empty()).unwrap_or(&table.insert_order);
        rows.iter().try_for_each(|row| check_width(row.len(), names.len()))?;
        let rows: Vec<&Row> = rows.iter().map(|row| &**row).collect();
        let overwrites = write.conflict != Conflict::Keep;

        // In some unique indexes, the proxy cannot look up the row that would be overwritten.
        if overwrites && let Some(why) = table.conflicts_unknown() {
            return Err(refused(why));
        }

        let position_in_list =
            |column: usize| names.iter().position(|name| table.column(name) == Some(column));
        let plan_column = |column: usize, pinning: Pinning| {
            self.plan_column(table, text, &rows, column, position_in_list(column), pinning)
        };

        // `is_keyless` means only that no key identifies a row. A table that `takes_any_row` also has no unique key, foreign key
        // or AUTO_INCREMENT column, and so gives no way to find a row. So an INSERT of mere values into it has all its columns
        // evaluated, if their values can prove the rows' images.
        let only_adds_values = !overwrites && !write.ignore && !write.has_query && write.rows.query.is_none();
        if only_adds_values
            && table.takes_any_row()
            && let Some(mut columns) = plan_whole_rows(table, plan_column)
        {
            let mut to_prove = Vec::new();
            for (column, planned) in &mut columns {
                to_prove.extend(planned.given.drain(..).map(|sql| (*column, sql)));
            }
            let given = self.evaluating(table, text, names.len(), Vec::new(), columns).map_err(refused)?;
            return Ok(GivenValues { has_whole_rows: true, to_prove, ..given });
        }

        // If the INSERT omits the AUTO_INCREMENT column, every row gets a new number, and can be found by it.
        let omitted_auto_increment =
            table.auto_increment.filter(|column| position_in_list(*column).is_none());
        let computed = if overwrites { Vec::from_iter(table.computed_uniques()) } else { Vec::new() };
        let Search { keys, columns } = if table.is_keyless() {
            Search::by_columns(table, plan_column)
        } else if omitted_auto_increment.is_some() && !write.is_upsert() {
            // No row may be overwritten or skipped, so the new numbers find them all. `is_upsert` includes INSERT IGNORE.
            Search::default()
        } else {
            Search::by_keys(table, &computed, overwrites, omitted_auto_increment, plan_column)
                .map_err(refused)?
        };
        let given = self.evaluating(table, text, names.len(), keys, columns).map_err(refused)?;
        Ok(GivenValues { computed_keys: computed.iter().map(|key| key.name.to_string()).collect(), ..given })
    }

    /// The plan that evaluates these columns. `width` is the number of values in a row.
    fn evaluating(
        &self,
        table: &Table,
        text: &Text<'_>,
        width: usize,
        keys: Vec<Key>,
        columns: BTreeMap<usize, Column>,
    ) -> Result<GivenValues, String> {
        let mut given =
            GivenValues { keys, columns: columns.keys().copied().collect(), ..GivenValues::default() };
        let row_count = columns.values().next().map_or(0, |column| column.expressions.len());
        let expressions = (0..row_count)
            .flat_map(|row| columns.values().map(move |column| column.expressions[row].clone()));
        let expressions: Vec<String> = expressions.collect();

        // `expressions` has the expressions row after row. For an `INSERT … SELECT` they are selected from its query, which thus
        // runs twice. For VALUES they form select lists of their own.
        match text.write.rows.query.as_ref().filter(|_| row_count > 0) {
            Some(query) => {
                let sql = probe::text_of(text.sql, query.clone(), text.write, text.markers);

                // The query must bear a run in advance. The two kinds above `Volatile` do not: `Once` may advance a sequence, and
                // `Impossible` may change the session or depend on the statement's progress.
                if evaluation(&sql, self.settings.mode, text.write) > Evaluation::Volatile {
                    return Err(
                        "the query of the INSERT has side effects, so it cannot be run in advance to learn \
                        the keys (select the rows, then insert them)"
                            .into(),
                    );
                }
                given.queries.push(probe::over_query(&sql, width, &expressions));
            }
            None => given.queries.extend(
                expressions
                    .chunks(VALUES_PER_QUERY)
                    .map(|list| format!("SELECT {} LIMIT 1", list.join(", "))),
            ),
        }
        for (at, (index, column)) in columns.into_iter().enumerate() {
            if column.omitted && !column.pinned.is_empty() {
                given.added.push(table.columns[index].name.clone());
            }
            given.pinned.extend(column.pinned.into_iter().map(|(row, place)| Pinned {
                row,
                position: at,
                place,
            }));
        }
        Ok(given)
    }

    /// What each row gives to the table's column with the index `column`. `place` is its position in the INSERT's column list, if
    /// it is there. It fails if a value cannot be known in advance.
    fn plan_column(
        &self,
        table: &Table,
        text: &Text<'_>,
        rows: &[&Row],
        column: usize,
        place: Option<usize>,
        pinning: Pinning,
    ) -> Result<Column, String> {
        let write = text.write;
        let name = &table.columns[column].name;
        let default = match table.defaults.get(column) {
            Some(Some(ColumnDefault::Literal(sql) | ColumnDefault::Expression(sql))) => sql.as_str(),
            Some(None) | None => "NULL",
        };
        let unknown = || {
            format!(
                "the value of its key column {name} cannot be known in advance (give it as a literal or a parameter)"
            )
        };
        let mut planned = Column { omitted: place.is_none(), ..Column::default() };

        // A statement with this many rows has no template. Its plan serves only this text, and so may rely on its literals.
        let is_bulk = rows.len() > MAX_VALUES;

        // An `INSERT … SELECT` counts as one row without values. Its columns come from the query.
        let no_values = Row::new();
        let query_row = write.rows.query.as_ref().map(|_| &no_values);
        for (row_index, row) in rows.iter().copied().chain(query_row).enumerate() {
            let value = place.and_then(|place| row.get(place));
            let expression = match (value, place) {
                (None, Some(place)) if query_row.is_some() => probe::query_column(place),
                (None, _) => default.to_owned(),
                // DEFAULT in an AUTO_INCREMENT column acts as 0. It asks for a new number, or with NO_AUTO_VALUE_ON_ZERO stores
                // 0.
                (Some(value), _) if value.kind == ValueKind::Default => {
                    if table.auto_increment == Some(column) { "0" } else { default }.to_owned()
                }
                (Some(value), _) => probe::text_of(text.sql, value.span.clone(), write, text.markers),
            };
            match evaluation(&expression, self.settings.mode, write) {
                // The row takes the column's default, or its value from the query.
                Evaluation::Repeatable if value.is_none_or(|value| value.kind == ValueKind::Default) => {
                    planned.has_unproved_default |=
                        !proof::default_proves(table, column, default, self.settings.mode);
                }
                // The statement gives a value that is the same each time.
                Evaluation::Repeatable => planned.given.push(expression.clone()),
                // The value would differ the second time, so it is pinned: in place of the given value, or as a further column.
                Evaluation::Volatile | Evaluation::Once if pinning == Pinning::Allowed => {
                    let place = match value {
                        Some(value) => Some(Place::Given(value.span.clone())),
                        None => Place::of_omitted(write, name, row.last().map(|last| last.span.end)),
                    };
                    planned.pinned.push((row_index, place.ok_or_else(unknown)?));
                }
                Evaluation::Volatile | Evaluation::Once | Evaluation::Impossible => return Err(unknown()),
            }

            // Wrap the value in SQL that converts it as its column would. In a bulk insert, the server would spend more time on
            // that than on the rows. So there an integer literal that needs no rounding gets a cheaper form.
            let digits = if is_bulk { probe::stored_integer(table, column, &expression) } else { None };
            let stored = digits.or_else(|| probe::stored_value(table, column, &expression));
            planned.expressions.push(stored.ok_or_else(unknown)?);
        }
        Ok(planned)
    }
}

impl GivenValues {
    /// Whether any value is pinned, so that the statement must be rewritten.
    pub(crate) fn pins(&self) -> bool {
        !self.pinned.is_empty()
    }

    /// The primary key that this existing row has after ON DUPLICATE KEY UPDATE, as literals. `None` if that clause assigns no
    /// key column.
    pub(crate) fn new_key(&self, table: &Table, row: &Captured) -> Option<Vec<String>> {
        if self.assigned_key.is_empty() {
            return None;
        }
        let new_literal = |column: usize| match self.assigned_key.get(&column) {
            Some(assigned) => Some(assigned.clone()),
            None => table.columns[column].kind.literal(row.row.0[column].as_deref()?),
        };
        table.key.parts.iter().map(|part| new_literal(part.column)).collect()
    }

    /// Whether two evaluations gave the same rows, in any order. Pinned values do not count. With `Prediction::Current` the
    /// caller evaluates again after the INSERT, to see whether the first result still holds.
    pub(crate) fn agree(&self, first: Vec<RowLiterals>, second: Vec<RowLiterals>) -> bool {
        let comparable = |mut rows: Vec<RowLiterals>| {
            for pinned in &self.pinned {
                rows[pinned.row][pinned.position] = None;
            }
            rows.sort();
            rows
        };
        first.len() == second.len() && comparable(first) == comparable(second)
    }

    /// The literals of each row. `results` are the rows that the queries returned, whose values follow each other row after row.
    /// A 0 that asks for an AUTO_INCREMENT number becomes `None`. It does not ask for one under NO_AUTO_VALUE_ON_ZERO
    /// (`zero_is_zero`).
    pub(crate) fn values(
        &self,
        plan: &RunPlan,
        table: &Table,
        results: Vec<Vec<Option<Datum>>>,
    ) -> Vec<RowLiterals> {
        if self.columns.is_empty() {
            return vec![Vec::new(); plan.write.rows.count];
        }
        let literal = |(column, value): (&usize, &Option<Datum>)| {
            let value = value.as_deref()?;
            let generates = table.auto_increment == Some(*column)
                && !plan.zero_is_zero
                && is_zero(&String::from_utf8_lossy(value));
            table.columns[*column].kind.literal(value).filter(|_| !generates)
        };
        let all: Vec<_> = results.into_iter().flatten().collect();
        all.chunks(self.columns.len())
            .map(|row| self.columns.iter().zip(row).map(literal).collect())
            .collect()
    }

    /// The value that a row gives to a key. `None` if it cannot conflict, because a part is NULL or yet to be generated. A
    /// computed key may have a value even if an input is NULL, so there the NULL is kept.
    pub(crate) fn of_key(&self, key: &Key, row: &RowLiterals) -> Option<Vec<String>> {
        let value = |column: usize| {
            let position = self.columns.binary_search(&column).ok()?;
            match row.get(position)? {
                Some(literal) => Some(literal.clone()),
                None if self.is_computed(key) => Some("NULL".to_owned()),
                None => None,
            }
        };
        key.parts.iter().map(|part| value(part.column)).collect()
    }

    /// Whether this key is on generated columns or expressions.
    pub(crate) fn is_computed(&self, key: &Key) -> bool {
        self.computed_keys.iter().any(|name| **name == *key.name)
    }

    /// The statement with the pinned values written in. None if there are none.
    pub(crate) fn rewritten(&self, plan: &RunPlan, sql: &str, rows: &[RowLiterals]) -> Option<String> {
        if self.pinned.is_empty() {
            return None;
        }
        let values = self.pinned.iter().map(|pinned| {
            let literal = rows[pinned.row][pinned.position].as_deref().unwrap_or("NULL");
            (&pinned.place, literal)
        });
        Some(probe::with_values(sql, &plan.write, &plan.params, &self.added, values.collect()))
    }

    /// For a table without a key: the part of the table that contains the new rows. A `Scope` lists the values that some columns
    /// may have. This one has the evaluated values of the columns whose kind `is_chosen`. A column that is given NULL is left
    /// open, because it may store something else.
    pub(crate) fn scope(
        &self,
        table: &Table,
        rows: &[RowLiterals],
        is_chosen: fn(&ColumnKind) -> bool,
    ) -> Scope {
        let mut scope = Scope::default();
        for (at, column) in self.columns.iter().enumerate() {
            if !Scope::can_use(table, *column) || !is_chosen(&table.columns[*column].kind) {
                continue;
            }
            let values: Option<BTreeSet<&String>> = rows.iter().map(|row| row[at].as_ref()).collect();
            let Some(values) = values else { continue };
            for value in values {
                scope.allow(*column, Some(value.clone()));
            }
        }
        scope
    }
}
