//! A MySQL session as the shared steps for reads use it. The service account evaluates its conditions.

use super::returned::returned;
use crate::{
    error::ACCESS_DENIED,
    link::{End, Link, code_of, syntax_error},
    plan::{Keyed, NoPlan, Plan, Scope, Values},
    reserve::{WaitError, timeouts},
    service_reads::ImageReads,
    settings::Settings,
    sql_prepare::executed_sql,
    statement::Statement,
    transaction::{LoggedStatement, PreparedStatement, SessionVariables, Transaction},
};
use atone_protocol::{dependencies::NextStep, view::Moment};
use atone_proxy_io::{net::Recorded, wire::mysql::result_rows::RowFormat};
use atone_proxy_txn::read_dependencies::{Access, ReadLog, ReadSession, Resolved, SnapshotRule};
use atone_proxy_txn::{
    Binding,
    isolation::{
        lock_check::LockCheck,
        matching::{Evaluator, Restricted},
        returned::{ReturnedKeys, WantedKeys},
        table_uses::TableUses,
    },
    resource::Resource,
};
use atone_undo_log::{
    condition::Equality,
    mysql::{
        analyze::TableName,
        capture::{Fragments, MatchingImages, image_of_constant},
    },
    table::{Datum, Row},
};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

/// A session, for the examination of its reads.
pub(crate) struct SessionReader<'a> {
    link: &'a mut Link,
    tx: &'a mut Transaction,
    /// The session waits only if it has a right on these tables.
    tables: &'a [Keyed],
    /// A statement of the client follows. After one, a query in the session would replace its warnings and counts.
    may_query: bool,
}

/// A copy of a statement for the log. For an EXECUTE, it has the prepared text if that is known.
pub(crate) fn logged(link: &mut Link, statement: &Statement) -> LoggedStatement {
    LoggedStatement {
        sql: executed_sql(link, statement.plan()).unwrap_or_else(|| statement.sql.clone()),
        params: link.params_of(&statement.command),
        format: if statement.command.is_query() { RowFormat::Text } else { RowFormat::Binary },
        described: None,
        settings: link.settings.current().cloned(),
        prepared: OnceLock::new(),
    }
}

impl<'a> SessionReader<'a> {
    pub(crate) fn before_statement(link: &'a mut Link, tx: &'a mut Transaction) -> Self {
        Self::before_lock(link, tx, &[])
    }

    /// Before a statement that locks rows of these tables.
    pub(crate) fn before_lock(link: &'a mut Link, tx: &'a mut Transaction, tables: &'a [Keyed]) -> Self {
        Self { link, tx, tables, may_query: true }
    }

    pub(crate) fn after_statement(link: &'a mut Link, tx: &'a mut Transaction) -> Self {
        Self { link, tx, tables: &[], may_query: false }
    }

    /// Whether no statement of the transaction has reached the server yet.
    fn is_at_start(&self) -> bool {
        self.link.transaction_start.is_first(self.link.state.in_transaction())
    }

    async fn table(&self, settings: &Settings, name: &TableName) -> Resolved {
        match self.link.frontend.planner(settings, Scope::Global).entry(name).await {
            Ok(entry) if !entry.is_view() => Resolved::Table(entry),
            // For example, the table has names that the session's character set garbles.
            Err(NoPlan::Backend(_) | NoPlan::Table(..)) => Resolved::Unknown,
            // The name may belong to a common table expression or a temporary table.
            Ok(_) | Err(_) => Resolved::NoTable,
        }
    }

    /// Whether a write may store its values through a view, in a table that it does not name.
    pub(crate) async fn may_write_view(&self, write: &Plan) -> bool {
        let (Some(settings), Some(conditions)) =
            (self.link.likely_settings(), write.conditions_by(Vec::new()))
        else {
            return true;
        };
        for mut path in Vec::from_iter(conditions.uses_with_upserts().map(|place| place.path())) {
            let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
            if self
                .link
                .frontend
                .planner(&settings, Scope::Global)
                .entry(&name)
                .await
                .is_ok_and(|entry| entry.is_view())
            {
                return true;
            }
        }
        false
    }

    /// The session's variables. `None` if they are not known, and cannot be queried now.
    pub(crate) async fn variables(&mut self) -> Result<Option<&SessionVariables>, End> {
        let current = self.link.settings.current();
        self.tx
            .reads
            .variables
            .take_if(|known| current.is_none_or(|current| !Arc::ptr_eq(current, &known.settings)));
        if self.tx.reads.variables.is_none() && self.may_query() {
            let settings = self.link.settings().await?;
            let level =
                if self.link.mysql.is_mariadb() { "@@tx_isolation" } else { "@@transaction_isolation" };
            let query = format!("SELECT CAST({level} AS BINARY), CAST(@@time_zone AS BINARY) LIMIT 1");
            let result = self.link.server.query_one(&query).await?;
            self.tx.reads.variables =
                result.text(0).map(|level| SessionVariables { settings, level, time_zone: result.text(1) });
        }
        Ok(self.tx.reads.variables.as_ref())
    }

    /// Whether the open transaction's plain reads lock their rows.
    pub(crate) async fn is_serializable(&mut self) -> Result<bool, End> {
        if self.link.levels().is_serializable() || self.link.levels().is_lowered() {
            return Ok(self.link.levels().is_serializable());
        }
        Ok(self.variables().await?.is_some_and(|variables| variables.level == "SERIALIZABLE"))
    }

    /// A client that tracks its transaction's state would see any query of the proxy in it.
    fn may_query(&self) -> bool {
        self.may_query && !self.link.state.is_tracked()
    }

    async fn settings_of(&mut self, statement: &LoggedStatement) -> Result<Option<Arc<Settings>>, End> {
        match &statement.settings {
            Some(settings) => Ok(Some(settings.clone())),
            None if self.may_query() => self.link.settings().await.map(Some),
            None => Ok(self.link.likely_settings()),
        }
    }

    /// Whether a read has certainly taken InnoDB's snapshot. One that the optimizer answers without its table has not.
    async fn has_taken_snapshot(&self, read: &Plan) -> bool {
        let (Some(settings), Some(tables)) = (self.link.settings.current(), read.tables_read()) else {
            return false;
        };
        // The template of `WHERE 1 = 0` has no column.
        if read.may_lock() || !read.may_read_table() || read.says(b"? = ?") || read.says(b"?=?") {
            return false;
        }
        for table in tables {
            let entry = self.link.frontend.planner(settings, Scope::Global).entry(table).await;
            if entry.is_ok_and(|entry| entry.table.is_ok() && !entry.non_transactional) {
                return true;
            }
        }
        false
    }
}

impl ReadSession for SessionReader<'_> {
    type Statement = LoggedStatement;
    type Stop = WaitError;

    fn resource(&self) -> Arc<Resource> {
        self.link.resource.clone()
    }

    fn log(&mut self) -> &mut ReadLog<LoggedStatement> {
        &mut self.tx.reads.log
    }

    fn binding(&self) -> &Binding {
        &self.tx.binding
    }

    fn lock_check(&mut self) -> LockCheck<'_> {
        self.link.lock_check(self.tx.binding.joined())
    }

    fn lock_wait(&self) -> Duration {
        self.link.lock_wait()
    }

    async fn guard_wait(&mut self) -> Result<Option<(Duration, NextStep)>, WaitError> {
        let timeouts = timeouts(self.link, self.tables).await?;
        let before = if self.is_at_start() { NextStep::Read } else { NextStep::ReadWithRowLocks };
        Ok(timeouts.map(|timeouts| (timeouts.shortest(), before)))
    }

    /// The server checks privileges when it prepares a statement.
    async fn access(&mut self, statement: &LoggedStatement) -> Result<Access, WaitError> {
        if statement.format == RowFormat::Text
            && let Some(reply) = syntax_error(&mut self.link.server, statement.sql.text()).await?
        {
            let is_denied = code_of(&reply).is_some_and(|code| ACCESS_DENIED.contains(&code));
            return Ok(if is_denied { Access::Denied } else { Access::Unknown });
        }
        Ok(Access::Granted)
    }

    async fn renew_snapshot(&mut self) -> Result<(), WaitError> {
        if self.is_at_start() {
            self.tx.snapshot_mark = self.link.resource.undecided.mark();
        }
        Ok(())
    }

    async fn resolve(
        &mut self,
        statement: &LoggedStatement,
        schema: Option<&str>,
        name: &str,
    ) -> Result<Resolved, WaitError> {
        let Some(settings) = self.settings_of(statement).await? else { return Ok(Resolved::Unknown) };
        if !name.is_ascii() || !schema.or(settings.schema.as_deref()).is_none_or(str::is_ascii) {
            return Ok(Resolved::Unknown);
        }
        Ok(self
            .table(&settings, &TableName { name: name.to_owned(), schema: schema.map(str::to_owned) })
            .await)
    }

    async fn returned(
        &mut self,
        statement: &LoggedStatement,
        reply: Recorded<'_>,
        wanted: WantedKeys<'_>,
    ) -> Result<Option<ReturnedKeys>, WaitError> {
        // The missing part of a reply may have further results.
        let has_one_result = statement.described.is_none() && !statement.sql.plan.may_be_multi_statement();
        let keys = returned(reply, self.link.server.capabilities(), statement.format, wanted);
        Ok(keys.filter(|_| reply.is_whole() || has_one_result))
    }

    async fn uses(
        &mut self,
        statement: &LoggedStatement,
        _: &[u8],
        _: Moment,
    ) -> Result<Option<Arc<TableUses>>, WaitError> {
        let settings = self.settings_of(statement).await?;
        let Some(settings) =
            settings.filter(|settings| settings.unreadable.is_none() && statement.described.is_none())
        else {
            return Ok(None);
        };
        let sql = self.link.frontend.plans.in_utf8(&statement.sql, &settings);
        if statement.prepared.get().is_none()
            && let Some(Ok(values)) =
                statement.params.clone().map(|params| Values::of(&sql, params, 0..0, &settings))
        {
            statement.prepared.get_or_init(|| PreparedStatement { settings: settings.clone(), values });
        }
        // Without the values, as after EXECUTE … USING, the keys in the result are the only evidence.
        let classes =
            statement.prepared.get().map(|known| known.values.classes(sql.plan.mode())).unwrap_or_default();
        let Some(conditions) =
            sql.plan.conditions_by(classes.clone()).filter(|_| !sql.plan.has_garbled_names())
        else {
            return Ok(None);
        };

        let mut entries = Vec::new();
        for mut path in Vec::from_iter(conditions.uses_with_upserts().map(|place| place.path())) {
            let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
            entries.push(match self.table(&settings, &name).await {
                Resolved::Table(entry) => Some(entry),
                Resolved::NoTable => None,
                Resolved::Unknown => return Ok(None),
            });
        }
        Ok(Some(sql.plan.table_uses(classes, &conditions, entries)))
    }

    fn image_value(
        &self,
        statement: &LoggedStatement,
        table: &Restricted,
        equality: &Equality,
    ) -> Option<Datum> {
        let PreparedStatement { settings, values } = statement.prepared.get()?;
        let value = Fragments::of(equality.value.clone(), settings.mode).fill(values.literals());
        image_of_constant(table.table()?, equality.column, &value)
    }

    async fn choose(
        &mut self,
        statement: &LoggedStatement,
        table: &Restricted,
        images: &[Row],
    ) -> Result<Option<Vec<usize>>, WaitError> {
        let Some(PreparedStatement { settings, values }) = statement.prepared.get() else { return Ok(None) };
        let mut table = table.clone();
        for text in table.by.texts_mut() {
            *text = Fragments::of(std::mem::take(text), settings.mode).fill(values.literals());
        }
        let query =
            table.table().and_then(|described| MatchingImages::new(described, &table.by, settings.mode));
        let mut time_zone = None;
        if query.is_some_and(|query| query.has_times()) {
            let Some(variables) = self.variables().await? else { return Ok(None) };
            time_zone.clone_from(&variables.time_zone);
        }
        let Ok(chosen) =
            ImageReads::in_time_zone(self.link, settings, time_zone).choose(&table, images).await;
        Ok(chosen)
    }

    async fn snapshot_rule(&mut self) -> Result<SnapshotRule, WaitError> {
        if self.link.levels().is_lowered() {
            return Ok(SnapshotRule::Unknown);
        }
        let is_overridden = self.link.levels().is_overridden();
        Ok(match self.variables().await?.map(|variables| variables.level.as_str()) {
            Some("READ-COMMITTED" | "READ-UNCOMMITTED") if !is_overridden => SnapshotRule::PerStatement,
            Some("REPEATABLE-READ") if !is_overridden => match &self.tx.reads.first_read {
                Some(read) if self.has_taken_snapshot(read).await => SnapshotRule::OfFirstRead,
                Some(_) | None => SnapshotRule::Unknown,
            },
            Some(_) | None => SnapshotRule::Unknown,
        })
    }
}
