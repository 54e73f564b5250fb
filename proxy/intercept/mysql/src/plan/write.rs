//! The table plan for the capture of a write: its tables, the method that finds its rows, and its image query.
//!
//! A *table plan* is the part of a statement's plan that depends on the definitions of its tables. The *image query* locks and
//! reads the rows that an UPDATE or DELETE matches. A *guard* is a test that the values of each run must pass for the plan to
//! apply (`crate::plan`).
//!
//! A write is *direct* if it changes only the rows that it names or matches in one table with a key. Any other write is captured
//! *by comparison*: a wider set of rows is read before and after it. That concerns a join, a cascade, IGNORE, an upsert, and a
//! table without a key.
//!
//! The condition of an UPDATE or DELETE is *stable* if it selects the same rows twice in a row: it has no LIMIT, subquery,
//! variable or volatile function. Otherwise a direct write *runs on its captured keys*: the proxy replaces its condition by the
//! keys that the image query has found. A *local* write is one outside any global transaction. It needs no images, only the keys
//! of its rows, which are checked for global locks.
//!
//! A `Prediction` says how reliably the image query foretells the write (`super::reads`). It is `Locked` if the query's row locks
//! keep its rows as they are. At worst it is `Stale`: the query may read a view, and so an old snapshot. Such a write keeps its
//! own condition, and is captured by comparison.
//!
//! Three plans meet here. The `Plan` follows from the statement's text alone. `build_write` adds the tables' definitions, which
//! gives the cached `WritePlan`. `fill` adds the values of one run, which gives the `RunPlan` that the capture uses.

use super::keys::are_stored_as_given;
use super::{
    counter_update::is_counter_update,
    given::GivenPlan,
    keys::{AssignedKey, InsertedKeys, NamedKey, Run, Text},
    method::{Method, RunPlan, Target},
    planner::{NoPlan, Planner, Scope},
    reads::{Prediction, keeping_variables, refuse_unrepeatable},
    row_effect::RowEffect,
    statement_plan::Plan,
    table_plans::Catalog,
    values::Values,
};
use crate::settings::IsolationLevel;
use atone_proxy_branch::resource::Resource;
use atone_proxy_database::{Entry, Firing};
use atone_sql::table::Storage;
use atone_sql::{
    Unsupported,
    mysql::analyze::{Conflict, Join, Selection, Verb, Write, assigned_on_conflict, assigns_itself},
    table::Table,
};
use atone_undo_log::images::{
    mysql as mysql_images,
    mysql::{Fragments, numbered_markers},
};
use std::{collections::BTreeSet, sync::Arc};

/// The most keys kept for one local write. With more rows its keys count as unknown.
pub(crate) const MAX_LOCAL_KEYS: usize = 10_000;

/// How a write is captured, in all of its runs. [`WritePlan::fill`] gives the plan for one run.
pub(crate) struct WritePlan {
    /// The table written. In a join, the first target.
    entry: Arc<Entry>,
    /// The catalog's own entry for that table. A local write needs only lock keys, so its `entry` is a copy with only the columns
    /// of the table's keys (`Planner::written_entry`).
    whole_entry: Arc<Entry>,
    write: Arc<Write>,
    rows: WrittenRows,
}

/// How the rows of a write are found.
enum WrittenRows {
    /// A direct INSERT gives their keys.
    Inserted(InsertedKeys),
    /// An INSERT is captured by comparison. It gives values by which the rows are looked up, before and after it.
    Given(GivenPlan),
    /// A query with the condition of an UPDATE or DELETE finds them.
    Matched(MatchedRows),
}

/// The plan for the rows of an UPDATE or DELETE.
struct MatchedRows {
    /// The query that locks and reads the rows.
    image: Fragments,
    prediction: Prediction,
    /// Two SET statements, which save the user variables that the image query assigns, and restore them after it. So a variable
    /// advances only once, in the write.
    keep_variables: Option<[String; 2]>,
    /// The tables whose rows are compared before and after the write. `None`: the image query suffices.
    compared: Option<Arc<[Target]>>,
    /// The key columns that an UPDATE assigns, if any.
    assigned_key: Option<AssignedKey>,
    /// Where the condition gives the whole key, if it does.
    named_key: Option<NamedKey>,
}

/// Which table plan of a write is wanted. The number is its index in `TablePlans::writes`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Local = 0,
    Global = 1,
    /// For a run of an INSERT whose key values fail their guard.
    Compared = 2,
}

/// Why a local write has no plan: its keys cannot be read in the round trip that runs it.
fn unknown_keys() -> NoPlan {
    Unsupported::new("a write whose keys are not known in advance").into()
}

impl Planner<'_> {
    /// How to capture one run of a write. `level` is the transaction's isolation level, which needs to be known only if
    /// [`Plan::needs_isolation_level`].
    pub(crate) async fn write(
        &self,
        plan: &Plan,
        values: &Values,
        level: IsolationLevel,
        resource: &Resource,
    ) -> Result<RunPlan, NoPlan> {
        let max_rows = if self.scope == Scope::Local { MAX_LOCAL_KEYS } else { resource.max_rows };
        if plan.write()?.rows.count > max_rows {
            return Err(NoPlan::TooManyRows(max_rows));
        }
        let planned = self.plan_run(plan, values, level).await;
        // Refuse a call of a stored function that may write. The client gets that reason ahead of any other, unless the table is
        // missing, is not transactional, or could not be looked up.
        if !matches!(planned, Err(NoPlan::NoTable(_) | NoPlan::NonTransactional(..) | NoPlan::Backend(_))) {
            self.refuse_writers(plan.names()).await?;
        }
        let (mut run, table_plan) = planned?;

        // Only an UPDATE or DELETE that is captured by comparison has `targets`. In a join those include further tables, which
        // have their own triggers.
        if !run.entry.triggers.is_empty() || !run.targets().is_empty() {
            Box::pin(self.refuse_triggers(&run, resource)).await?;
        }
        run.is_counter_update = is_counter_update(&resource.backend, &table_plan.whole_entry, plan, values);
        Ok(run)
    }

    /// Refuses a write if it, or its undo, would fire a trigger whose effects cannot be protected.
    async fn refuse_triggers(&self, run: &RunPlan, resource: &Resource) -> Result<(), NoPlan> {
        let joined = run.targets().iter().skip(1).map(|target| &target.entry);
        for entry in [&run.entry].into_iter().chain(joined).filter(|entry| !entry.triggers.is_empty()) {
            let firing = self.firing(run, entry, resource)?;
            if let Some(why) = self.catalog.trigger_refusal(entry, &firing, &resource.rules).await? {
                return Err(NoPlan::Table(entry.name.clone(), why));
            }
        }
        Ok(())
    }

    /// The events (INSERT, UPDATE, DELETE) that a write and its undo fire on one table, and what the capture relies on.
    fn firing(&self, run: &RunPlan, entry: &Entry, resource: &Resource) -> Result<Firing, NoPlan> {
        let write = &run.write;

        // The undo of a changed key, or of a change in a table without a key, may delete the row and insert it again.
        let may_move_rows =
            write.verb == Verb::Update && (run.key_change.is_some() || protectable(entry)?.is_keyless());

        // An upsert or REPLACE may update or delete an existing row, besides inserting one.
        let overwrites = write.conflict != Conflict::Keep;

        // Where XA branches are allowed, a write that is refused here runs in one. The two ways must not mix on one table: an XA
        // write is checked by table, so it would wait for every captured write of that table, and fail when one is undone. So each
        // write is judged as the worst one, and a trigger refuses either all writes of its table or none.
        let may_prepare = self.scope == Scope::Global && resource.backend.mode().may_prepare();
        let mut firing = if overwrites || may_move_rows || may_prepare {
            Firing::of_any_write()
        } else {
            Firing::of(write.verb, entry)
        };

        // `may_omit_key` says that the proxy may not know a new row's key from the statement. It decides which triggers that assign
        // a key column are accepted.
        //
        // A local write has no undo, and its keys are taken from its text. So it makes the most cautious assumptions.
        if self.scope == Scope::Local {
            return Ok(Firing {
                by_undo: Vec::new(),
                relies_on_unique_values: true,
                may_omit_key: true,
                ..firing
            });
        }

        // Conflicting rows are found by the unique values in the text, so no trigger may change those.
        firing.relies_on_unique_values = overwrites || write.ignore;

        // An INSERT gives all its keys only if it is direct and the server generates none of them.
        let gives_keys = matches!(run.method, Method::Direct) && !run.generates_keys();
        firing.may_omit_key = may_prepare || (write.verb == Verb::Insert && !gives_keys);
        Ok(firing)
    }
}

impl<C: Catalog> Planner<'_, C> {
    /// Finds the table plan whose guards these values pass, and fills them in.
    pub(super) async fn plan_run(
        &self,
        plan: &Plan,
        values: &Values,
        level: IsolationLevel,
    ) -> Result<(RunPlan, Arc<WritePlan>), NoPlan> {
        // The server converts this session's strings to another character set. That changes the bytes of a parameter outside
        // ASCII, so the proxy cannot be sure of its value.
        if self.settings.converts() && values.has_foreign_text() {
            let what = "a text parameter when character_set_client differs from character_set_connection";
            return Err(Unsupported::new(what).into());
        }
        // A DATE parameter may carry a time. The server may ignore that time in the write, but would not in the image query,
        // where the parameter is a literal.
        // An INSERT has no image query, and its values only count as unproven. A local write needs no images.
        if self.scope == Scope::Global && values.has_date_with_time() && plan.write()?.verb != Verb::Insert {
            return Err(Unsupported::new("a parameter of the type DATE that has a time").into());
        }
        let run = Run { sql: plan.sql()?, values, settings: self.settings };
        let variant = if self.scope == Scope::Local { Variant::Local } else { Variant::Global };
        let mut table_plan = self.write_plan(plan, variant, level).await?;
        let mut filled = table_plan.fill(&run);

        // An INSERT whose key values fail their guard is captured by comparison.
        if filled.is_err()
            && variant == Variant::Global
            && matches!(table_plan.rows, WrittenRows::Inserted(_))
        {
            table_plan = Box::pin(self.write_plan(plan, Variant::Compared, level)).await?;
            filled = table_plan.fill(&run);
        }
        Ok((filled?, table_plan))
    }

    /// The cached table plan of this variant. It is built anew if the cache has none that is still current.
    async fn write_plan(
        &self,
        plan: &Plan,
        variant: Variant,
        level: IsolationLevel,
    ) -> Result<Arc<WritePlan>, NoPlan> {
        let slot = &plan.tables.writes[variant as usize];
        if let Some(current) = slot.current(self.catalog, level).await {
            return current;
        }
        let built = Box::pin(self.build_write(plan, variant, level)).await.map(Arc::new);
        self.keep(plan, slot, &built, level);
        built
    }

    /// Builds a table plan from the current definitions of the write's tables.
    async fn build_write(
        &self,
        plan: &Plan,
        variant: Variant,
        level: IsolationLevel,
    ) -> Result<WritePlan, NoPlan> {
        let sql = plan.sql()?;
        let write = plan.write()?.clone();
        let is_local = variant == Variant::Local;

        let is_insert_select = write.rows.query.is_some();
        let is_simple = write.join.is_none() && !is_insert_select && !write.ignore && !write.is_upsert();

        // A local write is planned only if its keys can be read in its own round trip. A system variable such as
        // `@@warning_count` would see the effect of the proxy's queries. Without a plan, the write is checked by table instead.
        if is_local && (!is_simple || !write.stable || sql.contains("@@")) {
            return Err(unknown_keys());
        }

        // Look up the tables.
        let markers = numbered_markers(write.params.len());
        let text = Text { sql, write: &write, markers: &markers, settings: self.settings };
        let targets = self.targets(&text).await?;
        let entry = targets[0].entry.clone();
        let table = protectable(&entry)?;

        // A write is direct if it changes no rows but those that it names or matches in one table with a key. Which foreign keys
        // cascade depends on the target's `effect`: whether the write deletes rows, and which columns it assigns.
        let cascades = targets[0].effect.cascades(&entry).next().is_some();
        let is_direct = !(table.is_keyless() || cascades || write.ignore || write.join.is_some());

        if is_local {
            // `takes_any_row` says that the table has no key of any kind. No global lock can concern a new row of such a table.
            let inserts_only_values = write.verb == Verb::Insert && !write.has_query;
            if inserts_only_values && table.takes_any_row() && entry.triggers.is_empty() {
                return Err(NoPlan::NeedsNoCheck);
            }
            if !is_direct {
                return Err(unknown_keys());
            }
        }

        // Choose how its rows are found.
        let rows = match write.verb {
            Verb::Insert if is_local => WrittenRows::Inserted(InsertedKeys::plan(table, &text)?),
            Verb::Insert => {
                // An INSERT's rows are read by their keys if it can give those. Otherwise they are found by comparison.
                let may_give_keys = is_direct && is_simple && variant != Variant::Compared;
                if may_give_keys && let Ok(keys) = InsertedKeys::plan(table, &text) {
                    WrittenRows::Inserted(keys)
                } else {
                    WrittenRows::Given(self.given(table, &text, targets[0].effect.clone(), level).await?)
                }
            }
            Verb::Update | Verb::Delete => {
                WrittenRows::Matched(self.plan_matched_rows(&text, targets, is_direct, level).await?)
            }
        };
        let is_compared = matches!(
            &rows,
            WrittenRows::Given(_) | WrittenRows::Matched(MatchedRows { compared: Some(_), .. })
        );
        if is_compared && self.settings.sql_mode.contains("PAD_CHAR_TO_FULL_LENGTH") {
            // An image has a CHAR value without its trailing spaces, and this mode pads the column with them. A lookup by that
            // value could then miss its own row.
            let what = "an upsert, join or cascade under PAD_CHAR_TO_FULL_LENGTH (remove it from sql_mode)";
            return Err(Unsupported::new(what).into());
        }

        // A local plan has only the table's key columns. The test for a counter update needs all of them.
        let whole_entry = if is_local { self.entry(&write.table).await? } else { entry.clone() };
        Ok(WritePlan { entry, whole_entry, write, rows })
    }

    /// Plans the image query of an UPDATE or DELETE.
    async fn plan_matched_rows(
        &self,
        text: &Text<'_>,
        targets: Vec<Target>,
        is_direct: bool,
        level: IsolationLevel,
    ) -> Result<MatchedRows, NoPlan> {
        let Text { sql, write, markers, settings } = *text;
        let table = protectable(&targets[0].entry)?;

        // Only MySQL has `FOR SHARE OF`, which names the tables to lock.
        let has_for_share_of = !self.catalog.is_mariadb();

        // Build the query from the write's own tables and condition.
        let mut assigned_key = None;
        let mut image = if write.join.is_some() {
            let sources = targets
                .iter()
                .filter_map(|target| Some((target.source.as_ref()?, target.entry.table.as_ref().ok()?)));
            mysql_images::keys_of_join(sql, write, markers, &Vec::from_iter(sources), has_for_share_of)
        } else {
            assigned_key = AssignedKey::plan(table, text)?;

            // The query also evaluates the expressions that the UPDATE assigns to key columns, which gives the new keys. For a
            // local write it reads one row beyond the limit, which shows that there are too many.
            let new_keys = assigned_key.as_ref().map_or(&[][..], |key| &key.change.expressions);
            let max_rows = (self.scope == Scope::Local).then_some(MAX_LOCAL_KEYS + 1);
            mysql_images::image_of_write(table, sql, write, markers, new_keys, max_rows)
        };

        // Make it lock all that it reads. At READ COMMITTED the subqueries of an UPDATE read a fresh snapshot, as those of a
        // SELECT do, so they need no locks.
        let reads_snapshot = write.verb == Verb::Update && level == IsolationLevel::ReadCommitted;
        let mut prediction = Prediction::Locked;
        let mut keep_variables = None;

        // Only a join or a subquery in the condition may read further rows.
        if write.join.is_some() || (may_have_subquery_in_condition(write) && !reads_snapshot) {
            let query = Selection::of(&image, settings.mode);
            prediction = self.prediction(&query, level).await?;

            // These writes keep their own condition, so the server evaluates it twice: in the image query and in the write. Other
            // writes run on the captured keys, without their condition.
            if write.join.is_some() || prediction == Prediction::Stale || table.is_keyless() {
                refuse_unrepeatable(&query)?;
                keep_variables = keeping_variables(&query);
            }
            let locked = query.locked(has_for_share_of);
            drop(query);
            image = locked;
        } else if table.is_keyless() && keeping_variables(&Selection::of(&image, settings.mode)).is_some() {
            // Without a key, the write keeps its own condition, so an assignment in it would run twice. Restoring the variable is
            // not enough, because MariaDB's DELETE may evaluate such a condition once, and its SELECT once for each row.
            let what = "a write to a table without a key whose condition assigns a variable (set the variable first)";
            return Err(Unsupported::new(what).into());
        }

        // A condition such as `WHERE id = 7` gives the whole key, and so names the only row that can match.
        let named_key = if is_direct { NamedKey::plan(table, write) } else { None };
        let compared = (!is_direct || prediction == Prediction::Stale).then(|| targets.into());
        let image = Fragments::of(image, settings.mode);
        Ok(MatchedRows { image, prediction, keep_variables, compared, assigned_key, named_key })
    }

    /// The tables that the statement writes, at least one.
    async fn targets(&self, text: &Text<'_>) -> Result<Vec<Target>, NoPlan> {
        let write = text.write;
        let deletes = write.verb == Verb::Delete || write.conflict == Conflict::Replace;
        if let Some(join) = &write.join {
            return self.targets_of_join(write, join, deletes).await;
        }
        let entry = self.written_entry(&write.table).await?;
        protectable(&entry)?;
        let columns = self.changed_columns(text);
        Ok(vec![Target { entry, source: None, effect: RowEffect { deletes, columns } }])
    }

    /// The tables of a join that the statement deletes from, or of which it assigns a column. In
    /// `UPDATE a JOIN b ON … SET a.x = 1, y = 2`, those are `a`, and whichever table has the column `y`.
    async fn targets_of_join(
        &self,
        write: &Write,
        join: &Join,
        deletes: bool,
    ) -> Result<Vec<Target>, NoPlan> {
        // A join's condition runs in the image query and again in the write, so it would assign its variables twice.
        if write.assigns_variable && !write.stable {
            return Err(
                Unsupported::new("a multi-table write that assigns variables in its condition").into()
            );
        }

        // An *assignment* below is an index into `write.assigned`. `has_table` says of each whether its table has been found.
        let mut targets = Vec::new();
        let mut has_table = vec![false; write.assigned.len()];
        for source in &join.sources {
            let is_its_alias = |name: &String| name.to_lowercase() == source.alias.to_lowercase();
            let is_qualified = |assignment: &usize| write.qualifiers[*assignment].is_some();

            // Start with the assignments that are qualified with this table's alias, or not at all.
            let may_be_its_own =
                |assignment: &usize| write.qualifiers[*assignment].as_ref().is_none_or(is_its_alias);
            let mut assignments: Vec<usize> = (0..write.assigned.len()).filter(may_be_its_own).collect();
            if assignments.is_empty() && !join.deleted.iter().any(is_its_alias) {
                continue;
            }

            // A table that is not in the catalog, such as a temporary one, does no harm if the join only reads it.
            let is_certainly_target = deletes || assignments.iter().any(is_qualified);
            let entry = match self.written_entry(&source.name).await {
                Err(NoPlan::NoTable(_)) if !is_certainly_target => continue,
                entry => entry?,
            };

            // An unqualified column belongs to whichever table has it.
            let has_column =
                |name: &str| entry.table.as_ref().is_ok_and(|table| table.column(name).is_some());
            assignments
                .retain(|assignment| is_qualified(assignment) || has_column(&write.assigned[*assignment]));
            if assignments.is_empty() && !is_certainly_target {
                continue;
            }
            for assignment in &assignments {
                has_table[*assignment] = true;
            }
            let columns =
                assignments.iter().map(|assignment| write.assigned[*assignment].to_lowercase()).collect();
            let effect = RowEffect { deletes, columns };
            let table = protectable(&entry)?;
            if effect.assigns(table, &table.key) {
                let why = "a multi-table UPDATE assigns its key (update the key in a statement of its own)";
                return Err(NoPlan::Table(entry.name.clone(), why.into()));
            }
            targets.push(Target { entry, source: Some(source.clone()), effect });
        }

        // Refuse a column or deleted table that belongs to no base table, such as that of a derived table.
        let is_known =
            |name: &String| join.sources.iter().any(|s| s.alias.to_lowercase() == name.to_lowercase());
        let stray_column =
            has_table.iter().position(|found| !found).map(|assignment| &write.assigned[assignment]);
        let stray_table = join.deleted.iter().find(|name| !is_known(name));
        if let Some(name) = stray_column.or(stray_table) {
            let what = format!("a multi-table write to {name}, which is in none of its base tables,");
            return Err(Unsupported::new(what).into());
        }
        Ok(targets)
    }

    /// The columns that a write without a join may change in an existing row. For an INSERT, those are the ones after ON DUPLICATE
    /// KEY UPDATE. An UPDATE's assignment such as `id = id` changes nothing.
    fn changed_columns(&self, text: &Text<'_>) -> BTreeSet<String> {
        let Text { sql, write, .. } = *text;
        let mode = self.settings.mode;
        match write.verb {
            Verb::Insert => {
                assigned_on_conflict(sql, mode, write).into_iter().map(|(column, _)| column).collect()
            }
            Verb::Update | Verb::Delete => {
                let assigned = write.assigned.iter().enumerate();
                let changed = assigned.filter(|(at, _)| !assigns_itself(sql, mode, write, *at));
                changed.map(|(_, column)| column.to_lowercase()).collect()
            }
        }
    }
}

impl WritePlan {
    /// The plan for a run with these values. It fails if one of them fails its guard.
    fn fill(&self, run: &Run<'_>) -> Result<RunPlan, NoPlan> {
        let table = protectable(&self.entry)?;

        // Start from a direct write, and fill in what its kind needs. The proxy's queries have literals in place of the client's
        // parameters. The values are *proven* (`has_proven_values`) if their form shows that those literals find the very rows
        // which the write finds or stores. Otherwise the capture needs further checks.
        let mut plan = RunPlan {
            entry: self.entry.clone(),
            write: self.write.clone(),
            method: Method::Direct,
            image: None,
            prepared_image: None,
            prediction: Prediction::Locked,
            keep_variables: None,
            key_change: None,
            named: None,
            inserted: Vec::new(),
            key_expressions: Vec::new(),
            zero_is_zero: run.settings.no_auto_value_on_zero,
            params: run.values.literals().clone(),
            is_counter_update: false,
            has_proven_values: false,
        };
        match &self.rows {
            WrittenRows::Inserted(keys) => {
                plan.inserted = keys.keys(table, run)?;
                plan.key_expressions = keys.expressions(table, run);
                plan.has_proven_values = are_stored_as_given(table, &plan.inserted, run);
            }
            WrittenRows::Given(given) => {
                plan.method = Method::Given(Box::new(given.fill(table, run)?));
                plan.has_proven_values = !run.values.has_date_with_time();
            }
            WrittenRows::Matched(rows) => {
                plan.method = rows.compared.clone().map_or(Method::Direct, Method::Matching);
                plan.image = Some(rows.image.fill(run.values.literals()));
                plan.prediction = rows.prediction;
                plan.keep_variables = rows.keep_variables.clone();
                plan.key_change = rows.assigned_key.as_ref().map(|key| key.change(table, run)).transpose()?;
                plan.named = rows.named_key.as_ref().and_then(|key| key.literals(table, run));

                self.match_parameters(&mut plan, table, rows, run)?;
            }
        }
        Ok(plan)
    }

    /// The image query has literals where the write may have parameters. This finds out whether both choose the same rows, and
    /// sets `has_proven_values`. Where that is in doubt and matters, it sets `prepared_image`: the query is then prepared with the
    /// client's own parameters, which costs a round trip.
    fn match_parameters(
        &self,
        plan: &mut RunPlan,
        table: &Table,
        rows: &MatchedRows,
        run: &Run<'_>,
    ) -> Result<(), NoPlan> {
        let write = &*self.write;
        let condition_offset = write.tail.as_ref().map_or(usize::MAX, |tail| tail.start);
        let first_value_of_condition = write.params.partition_point(|offset| *offset < condition_offset);
        let year_columns =
            || (0..table.columns.len()).filter(|column| table.storage(*column) == Storage::Year);
        let has_year_column = year_columns().next().is_some();

        // MySQL takes the parameter '0' for the year 0000, and the literal '0' for 2000.
        if has_year_column && run.values.has_zero_as_text(first_value_of_condition) {
            let what = "a condition with the string parameter '0' on a table with a YEAR column (send it as a number)";
            return Err(Unsupported::new(what).into());
        }

        // MySQL 8.0 adds the century to a literal such as 24, and not to a parameter.
        let has_short_year = || run.values.has_short_year(&rows.image);
        let condition_names_year_column = || {
            let condition = run.sql.get(condition_offset..).unwrap_or_default().to_lowercase();
            year_columns().any(|column| condition.contains(&table.columns[column].name.to_lowercase()))
        };
        let may_lack_century = has_year_column && has_short_year() && condition_names_year_column();

        // Otherwise the values are proven if they name one row by its key, or if every column compares each parameter as it
        // compares its literal. That holds for an integer, but not for a fraction or a time.
        plan.has_proven_values =
            !may_lack_century && (plan.named.is_some() || run.values.compare_as_literals(&rows.image));

        // A prepared image query must be the last query before the write (`first_queries_with_image`). One that assigns user
        // variables is followed by the SET that restores them, so it is never prepared.
        if rows.keep_variables.is_some() {
            return Ok(());
        }

        // Unproven values are worth the round trip in two cases:
        //
        // * The write may run on its captured keys. It would then change the wrong rows, and its row count would not show that.
        // * A value is known to differ from its literal: a short year, a time with a zone such as `+05:45`, or bytes that MySQL
        //   may take for text. The row count would usually show that, but the write would fail.
        let may_run_on_keys = !write.stable || rows.compared.is_some();
        let may_differ =
            may_lack_century || run.values.has_zone(&rows.image) || run.values.has_blob(&rows.image);
        let is_worth_round_trip = may_run_on_keys || may_differ;
        let must_prove_values = !plan.has_proven_values && is_worth_round_trip;
        // The types of the other tables' columns are not known here, so any of them may be a year.
        let has_other_tables = write.join.is_some() || may_have_subquery_in_condition(write);
        if must_prove_values || (has_other_tables && has_short_year()) {
            // The values from the LIMIT on stay literals. They are counts that no column is compared with, so nothing converts them.
            let limit_offset = write.limit.unwrap_or(usize::MAX);
            let first_value_of_limit = write.params.partition_point(|offset| *offset < limit_offset);
            plan.prepared_image = run.values.prepared(&rows.image, first_value_of_limit..usize::MAX);
        }
        Ok(())
    }
}

/// Whether the condition of an UPDATE or DELETE may have a subquery. `has_query` also holds for a subquery after SET, but that
/// does not make the write unstable.
fn may_have_subquery_in_condition(write: &Write) -> bool {
    write.has_query && !write.stable
}

/// The table's definition, if its rows can be captured and restored.
fn protectable(entry: &Entry) -> Result<&Table, NoPlan> {
    entry.protectable().map_err(|why| match entry.non_transactional {
        true => NoPlan::NonTransactional(entry.name.clone(), why),
        false => NoPlan::Table(entry.name.clone(), why),
    })
}
