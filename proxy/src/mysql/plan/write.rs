//! Plans a write: its tables, the method that finds its rows, and its image query.

use super::{
    counter_update::is_counter_update,
    keys::Text,
    method::{Method, Plan, Target},
    planner::{NoPlan, Planner},
    reads::{Prediction, keeping_variables, refuse_unrepeatable},
    row_effect::RowEffect,
};
use crate::{
    backend::Entry,
    mysql::{
        link::{IsolationLevel, Link},
        shared::Settings,
        statement::Scope,
    },
    wire::mysql::params::{self, Param},
};
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{Conflict, Selection, Verb, Write, assigned_on_conflict, assigns_itself},
        capture,
    },
    table::Table,
};
use bytes::Bytes;
use std::sync::Arc;

/// The most keys kept for one local write. With more rows its keys count as unknown.
pub const MAX_LOCAL_KEYS: usize = 10_000;

/// Plans a write, given in UTF-8.
pub async fn plan_write(
    link: &mut Link,
    text: &Bytes,
    params: &[Param],
    settings: &Arc<Settings>,
    scope: Scope,
) -> Result<Plan, NoPlan> {
    if let Some(what) = &settings.unreadable {
        return Err(what.clone().into());
    }
    let sql = std::str::from_utf8(text)
        .map_err(|_| Unsupported::new("a statement with names that are not valid UTF-8"))?;
    let write = link.frontend.analyses.get(text, settings.mode)?;
    let max_rows = if scope == Scope::Local { MAX_LOCAL_KEYS } else { link.resource.max_rows };
    if write.rows.count > max_rows {
        return Err(NoPlan::TooManyRows(max_rows));
    }
    // A system variable such as `@@warning_count` would see the effect of the proxy's queries.
    let is_plain = write.join.is_none() && write.rows.query.is_none() && !write.ignore && !write.is_upsert();
    if scope == Scope::Local && (!is_plain || !write.stable || sql.contains("@@")) {
        return Err(unknown_keys());
    }
    let mut level = IsolationLevel::Unknown;
    if scope == Scope::Global && (write.has_query || write.join.is_some()) {
        // A broken connection fails the next query too.
        level = link.isolation_level(settings).await.unwrap_or(level);
    }
    let mysql = &*link.mysql;
    let mut plan = Planner { mysql, settings, scope }.plan(sql, write, params, level).await?;
    let backend = &link.resource.backend;
    if backend.counters().covers(&plan.entry.name) {
        // The entry of a local plan has only the key columns.
        let (entry, _) = Planner::new(mysql, settings).keyed(&plan.write.table).await?;
        plan.is_counter_update =
            is_counter_update(backend, &entry, &plan.write, (text, settings.mode), &plan.params);
    }
    Ok(plan)
}

/// Why a local write has no plan: its keys cannot be read in the round trip that runs it.
fn unknown_keys() -> NoPlan {
    Unsupported::new("a write whose keys are not known in advance").into()
}

impl Planner<'_> {
    async fn plan(
        &self,
        sql: &str,
        write: Arc<Write>,
        params: &[Param],
        level: IsolationLevel,
    ) -> Result<Plan, NoPlan> {
        if params.len() != write.params.len() {
            return Err(Unsupported::new("a statement with unbound parameters").into());
        }
        if self.settings.converts() && params.iter().any(Param::is_foreign_text) {
            let what = "a text parameter when character_set_client differs from character_set_connection";
            return Err(Unsupported::new(what).into());
        }
        let literals = params::literals(params, &write.params, write.limit, &self.settings.charset);
        let text = Text { sql, write: &write, params, literals: &literals };
        let local = self.scope == Scope::Local;
        let targets = self.targets(&text).await?;
        self.refuse_writers(sql.as_bytes()).await?;
        let entry = targets[0].entry.clone();
        let table = protectable(&entry)?;
        let cascades = targets[0].effect.cascades(&entry).next().is_some();
        let direct = !(table.is_keyless() || cascades || write.ignore || write.join.is_some());
        if local && !direct {
            return Err(unknown_keys());
        }
        let mut plan = Plan {
            entry: entry.clone(),
            write: write.clone(),
            method: Method::Direct,
            image: None,
            prediction: Prediction::Locked,
            keep_variables: None,
            key_change: None,
            named: None,
            inserted: Vec::new(),
            key_expressions: Vec::new(),
            zero_is_zero: self.settings.no_auto_value_on_zero,
            params: Vec::new(),
            is_counter_update: false,
        };
        match write.verb {
            Verb::Insert if local => (plan.inserted, plan.key_expressions) = self.inserted(table, &text)?,
            Verb::Insert => {
                let plain = direct && !write.is_upsert() && write.rows.query.is_none();
                match plain.then(|| self.inserted(table, &text)) {
                    Some(Ok(given)) => (plan.inserted, plan.key_expressions) = given,
                    Some(Err(_)) | None => {
                        plan.method = Method::Given(self.given(table, &text, level).await?)
                    }
                }
            }
            Verb::Update | Verb::Delete if write.join.is_some() => {
                let tables =
                    targets.iter().filter_map(|t| Some((t.source.as_ref()?, t.entry.table.as_ref().ok()?)));
                let (tables, by_table) = (Vec::from_iter(tables), !self.mysql.is_mariadb());
                plan.image = Some(capture::keys_of_join(sql, &write, &literals, &tables, by_table));
                self.lock_image(&mut plan, level).await?;
                plan.method = Method::Matching(targets);
            }
            Verb::Update | Verb::Delete => {
                plan.key_change = self.key_change(table, &text)?;
                plan.named = self.named(table, &text).filter(|_| direct);
                let more = plan.key_change.as_ref().map_or(&[][..], |change| &change.expressions);
                let max_rows = local.then_some(MAX_LOCAL_KEYS + 1);
                plan.image = Some(capture::image_of_write(table, sql, &write, &literals, more, max_rows));
                // At READ COMMITTED the subqueries of an UPDATE read a fresh snapshot, as those of a SELECT do.
                if write.has_query
                    && !write.stable
                    && !(write.verb == Verb::Update && level == IsolationLevel::ReadCommitted)
                {
                    self.lock_image(&mut plan, level).await?;
                }
                if !direct || plan.prediction == Prediction::Stale {
                    plan.method = Method::Matching(targets);
                }
            }
        }
        if !matches!(plan.method, Method::Direct)
            && self.settings.sql_mode.contains("PAD_CHAR_TO_FULL_LENGTH")
        {
            // A CHAR value would not find its own row.
            let what = "an upsert, join or cascade under PAD_CHAR_TO_FULL_LENGTH (remove it from sql_mode)";
            return Err(Unsupported::new(what).into());
        }
        plan.params = literals;
        Ok(plan)
    }

    /// Makes the image query lock all that it reads.
    async fn lock_image(&self, plan: &mut Plan, level: IsolationLevel) -> Result<(), NoPlan> {
        let Some(image) = &plan.image else { return Ok(()) };
        let query = Selection::of(image, self.settings.mode);
        let (locked, prediction) =
            (query.locked(!self.mysql.is_mariadb()), self.prediction(&query, level).await?);
        // Other writes run on the captured keys, without their condition.
        if plan.write.join.is_some()
            || prediction == Prediction::Stale
            || protectable(&plan.entry)?.is_keyless()
        {
            refuse_unrepeatable(&query)?;
            plan.keep_variables = keeping_variables(&query);
        }
        (plan.image, plan.prediction) = (Some(locked), prediction);
        Ok(())
    }

    /// The tables that the statement writes, at least one.
    async fn targets(&self, text: &Text<'_>) -> Result<Vec<Target>, NoPlan> {
        let Text { sql, write, .. } = *text;
        let deletes = write.verb == Verb::Delete || write.conflict == Conflict::Replace;
        let Some(join) = &write.join else {
            let entry = self.entry(&write.table).await?;
            protectable(&entry)?;
            let columns = match write.verb {
                Verb::Insert => {
                    assigned_on_conflict(sql, self.settings.mode, write).into_iter().map(|a| a.0).collect()
                }
                Verb::Update | Verb::Delete => {
                    let assigned = write.assigned.iter().enumerate();
                    let changed =
                        assigned.filter(|(at, _)| !assigns_itself(sql, self.settings.mode, write, *at));
                    changed.map(|(_, column)| column.to_lowercase()).collect()
                }
            };
            return Ok(vec![Target { entry, source: None, effect: RowEffect { deletes, columns } }]);
        };
        if write.assigns_variable && !write.stable {
            return Err(
                Unsupported::new("a multi-table write that assigns variables in its condition").into()
            );
        }
        let (mut targets, mut placed) = (Vec::new(), vec![false; write.assigned.len()]);
        for source in &join.sources {
            let named = |name: &String| name.to_lowercase() == source.alias.to_lowercase();
            let own = |at: &usize| write.qualifiers[*at].as_ref().is_none_or(named);
            let mut own: Vec<usize> = (0..write.assigned.len()).filter(own).collect();
            if own.is_empty() && !join.deleted.iter().any(named) {
                continue;
            }
            let certain = deletes || own.iter().any(|at| write.qualifiers[*at].is_some());
            let entry = match self.entry(&source.name).await {
                Err(NoPlan::NoTable(_)) if !certain => continue,
                entry => entry?,
            };
            // An unqualified column belongs to whichever table has it.
            let has = |at: usize| {
                entry.table.as_ref().is_ok_and(|table| table.column(&write.assigned[at]).is_some())
            };
            own.retain(|at| write.qualifiers[*at].is_some() || has(*at));
            if own.is_empty() && !certain {
                continue;
            }
            own.iter().for_each(|at| placed[*at] = true);
            let effect = RowEffect {
                deletes,
                columns: own.iter().map(|at| write.assigned[*at].to_lowercase()).collect(),
            };
            let table = protectable(&entry)?;
            if effect.assigns(table, &table.key) {
                let why = "a multi-table UPDATE assigns its key (update the key in a statement of its own)";
                return Err(NoPlan::Table(entry.name.clone(), why.into()));
            }
            targets.push(Target { entry, source: Some(source.clone()), effect });
        }
        let is_known =
            |name: &String| join.sources.iter().any(|s| s.alias.to_lowercase() == name.to_lowercase());
        let column = write.assigned.iter().zip(placed).find(|(_, placed)| !placed).map(|(column, _)| column);
        match column.or(join.deleted.iter().find(|name| !is_known(name))) {
            None => Ok(targets),
            Some(name) => Err(Unsupported::new(format!(
                "a multi-table write to {name}, which is in none of its base tables,"
            ))
            .into()),
        }
    }
}

/// The table's definition, if its rows can be captured and restored.
fn protectable(entry: &Entry) -> Result<&Table, NoPlan> {
    entry.protectable().map_err(|why| match entry.non_transactional {
        true => NoPlan::NonTransactional(entry.name.clone(), why),
        false => NoPlan::Table(entry.name.clone(), why),
    })
}
