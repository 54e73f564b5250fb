//! Evaluates the conditions of a session's logged statements, with the service account.

use crate::{
    link::{End, Link},
    plan::{NoPlan, Plan, Scope, Values},
    service_reads::ImageReads,
    settings::Settings,
    statement::Statement,
    transaction::{LoggedStatement, PreparedStatement, SessionVariables, SpeculativeReads},
};
use atone_proxy_txn::isolation::{
    matching::{Evaluator, Restricted},
    speculative::{Reader, SnapshotRule, TableUses},
};
use atone_undo_log::{
    condition::Equality,
    mysql::{
        analyze::TableName,
        capture::{Fragments, MatchingImages, image_of_number},
    },
    table::{Datum, Row},
};
use std::{
    io,
    sync::{Arc, OnceLock},
};

/// A session, for the examination of its reads.
pub struct SessionReader<'a> {
    pub link: &'a mut Link,
    pub variables: &'a mut Option<SessionVariables>,
    pub first_read: Option<&'a Plan>,
    /// A statement of the client follows. After one, a query in the session would replace its warnings and counts.
    pub may_query: bool,
}

/// A copy of a statement for the log. `None` if its parameters cannot be decoded.
pub fn logged(link: &mut Link, statement: &Statement) -> Option<LoggedStatement> {
    Some(LoggedStatement {
        sql: statement.sql.clone(),
        params: link.params_of(&statement.command)?,
        settings: link.settings.current().cloned(),
        prepared: OnceLock::new(),
    })
}

impl<'a> SessionReader<'a> {
    /// A reader for examining statements that are not in the log.
    pub fn before_statement(link: &'a mut Link, reads: &'a mut SpeculativeReads) -> Self {
        Self { link, variables: &mut reads.variables, first_read: None, may_query: true }
    }

    /// The session's variables. `None` if they are not known, and cannot be queried now.
    pub async fn variables(&mut self) -> Result<Option<&SessionVariables>, End> {
        let current = self.link.settings.current();
        self.variables.take_if(|known| current.is_none_or(|current| !Arc::ptr_eq(current, &known.settings)));
        if self.variables.is_none() && self.may_query() {
            let settings = self.link.settings().await?;
            let level =
                if self.link.mysql.is_mariadb() { "@@tx_isolation" } else { "@@transaction_isolation" };
            let query = format!("SELECT CAST({level} AS BINARY), CAST(@@time_zone AS BINARY) LIMIT 1");
            let result = self.link.server.query_one(&query).await?;
            *self.variables =
                result.text(0).map(|level| SessionVariables { settings, level, time_zone: result.text(1) });
        }
        Ok(self.variables.as_ref())
    }

    /// Whether the open transaction's plain reads lock their rows.
    pub async fn is_serializable(&mut self) -> Result<bool, End> {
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
        if read.says(b"? = ?") || read.says(b"?=?") {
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

impl Reader for SessionReader<'_> {
    type Statement = LoggedStatement;
    type Stop = End;

    async fn uses(&mut self, statement: &LoggedStatement) -> Result<Arc<TableUses>, End> {
        let Some(settings) =
            self.settings_of(statement).await?.filter(|settings| settings.unreadable.is_none())
        else {
            return Ok(TableUses::opaque());
        };
        let sql = self.link.frontend.plans.in_utf8(&statement.sql, &settings);
        if sql.plan.has_garbled_names() {
            return Ok(TableUses::opaque());
        }
        if statement.prepared.get().is_none() {
            let Ok(values) = Values::of(&sql, statement.params.clone(), 0..0, &settings) else {
                return Ok(TableUses::opaque());
            };
            statement.prepared.get_or_init(|| PreparedStatement { settings: settings.clone(), values });
        }
        let Some(PreparedStatement { values, .. }) = statement.prepared.get() else {
            return Ok(TableUses::opaque());
        };
        let Some(conditions) = sql.plan.conditions(values) else { return Ok(TableUses::opaque()) };

        let mut entries = Vec::new();
        for place in conditions.uses() {
            let mut path = place.path();
            let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
            let entry = match self.link.frontend.planner(&settings, Scope::Global).entry(&name).await {
                Ok(entry) => Some(entry),
                // The read may have met an undecided row, so its session must not go on to commit.
                Err(NoPlan::Backend(error)) => {
                    let why = format!("cannot check a read of {name} for undecided rows: {error}");
                    return Err(End::Broken(io::Error::other(why)));
                }
                // For example, the table has names that the session's character set garbles.
                Err(NoPlan::Table(..)) => return Ok(TableUses::opaque()),
                // The name may belong to a common table expression or a temporary table.
                Err(_) => None,
            };
            entries.push(entry.filter(|entry| !entry.is_view()));
        }
        Ok(sql.plan.table_uses(values, &conditions, entries))
    }

    fn image_value(
        &self,
        statement: &LoggedStatement,
        table: &Restricted,
        equality: &Equality,
    ) -> Option<Datum> {
        let PreparedStatement { settings, values } = statement.prepared.get()?;
        let value = Fragments::of(equality.value.clone(), settings.mode).fill(values.literals());
        image_of_number(table.table()?, equality.column, &value)
    }

    async fn choose(
        &mut self,
        statement: &LoggedStatement,
        table: &Restricted,
        images: &[Row],
    ) -> Result<Option<Vec<usize>>, End> {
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

    async fn snapshot_rule(&mut self) -> Result<SnapshotRule, End> {
        if self.link.levels().is_lowered() {
            return Ok(SnapshotRule::Unknown);
        }
        let is_overridden = self.link.levels().is_overridden();
        Ok(match self.variables().await?.map(|variables| variables.level.as_str()) {
            Some("READ-COMMITTED" | "READ-UNCOMMITTED") if !is_overridden => SnapshotRule::PerStatement,
            Some("REPEATABLE-READ") if !is_overridden => match self.first_read {
                Some(read) if self.has_taken_snapshot(read).await => SnapshotRule::OfFirstRead,
                Some(_) | None => SnapshotRule::Unknown,
            },
            Some(_) | None => SnapshotRule::Unknown,
        })
    }
}
