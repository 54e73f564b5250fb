//! A PostgreSQL session as the shared steps for reads use it. Side queries in that session evaluate its conditions.

use super::returned::Rows;
use crate::{
    catalog::entry_of,
    link::{End, Link, Stop},
    reserve::{compares_unreadable_column, renew_snapshot, timeouts},
    round_trip::{InSession, Place, describe, read_settings, side_query},
    statement::{Execution, Param, Statement, equated_value},
    transaction::{LoggedStatement, Transaction, may_be_plain},
};
use atone_protocol::{dependencies::NextStep, view::Moment};
use atone_proxy_backend::Entry;
use atone_proxy_io::{
    net::Recorded,
    wire::postgres::{
        result_rows::{ResultColumn, result_sets},
        text_at,
    },
};
use atone_proxy_txn::read_dependencies::{Access, ReadLog, ReadSession, Resolved, SnapshotRule, steps::Halt};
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
    condition::{Conditions, Equality, TableUse},
    postgres::quote,
    table::{Datum, Row},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Returns one row: the OID of the table with this name or NULL, and whether the session may read all its columns. No row means that
/// the query has failed.
const TABLE: &str = "SELECT c.oid, pg_catalog.has_table_privilege(c.oid, 'SELECT') FROM (VALUES (1)) one \
    LEFT JOIN pg_catalog.pg_class c ON c.oid = pg_catalog.to_regclass($1) AND c.relkind IN ('r', 'p') \
    AND c.relpersistence <> 't' AND pg_catalog.has_any_column_privilege(c.oid, 'SELECT')";
/// Returns a row if the session may not read the table with this name.
const LACKS_RIGHT: &str =
    "SELECT 1 WHERE NOT pg_catalog.has_any_column_privilege(pg_catalog.to_regclass($1), 'SELECT')";
const LEVEL: &str = "SELECT pg_catalog.current_setting('transaction_isolation')";

/// A session, for the examination of its reads.
pub(crate) struct SessionReader<'a> {
    link: &'a mut Link,
    txn: &'a mut Transaction,
    place: Place,
    /// The examination may have sent a query.
    has_queried: bool,
}

/// A copy of a statement that is about to run.
pub(crate) fn logged(link: &Link, txn: &Transaction, execution: &Execution) -> LoggedStatement {
    LoggedStatement::new(link, execution.clone(), txn.targets.name_context())
}

/// What stops a statement whose step has not passed. Any error fails its transaction.
pub(crate) fn stop_of(halt: Halt<Stop>) -> Stop {
    match halt {
        Halt::Stop(stop) => stop,
        Halt::Stopped(stopped) => stopped.into(),
        Halt::RollBack(failure) => failure.into(),
        Halt::Disconnect(error) => End::from(error).into(),
    }
}

/// Whether the log has the statement that SQL's EXECUTE has run, and so lacks its values.
fn lacks_values(Execution { statement, bind, .. }: &Execution) -> bool {
    bind.values.is_empty() && statement.text.contains("$1")
}

/// Whether a statement may have a value such as `'now'`, which means another time when it is evaluated again.
fn may_name_the_time(Execution { statement, bind, .. }: &Execution) -> bool {
    let texts = || {
        bind.values
            .iter()
            .flatten()
            .map(|value| &value[..])
            .chain(statement.text.as_bytes().split(|byte| *byte == b'\''))
    };
    ["now", "today", "tomorrow", "yesterday"]
        .iter()
        .any(|word| texts().any(|text| text.trim_ascii().eq_ignore_ascii_case(word.as_bytes())))
}

/// The tables and views from which the described columns of a reply come.
fn described_oids(reply: &[u8]) -> BTreeSet<u32> {
    let columns = result_sets(reply).into_iter().filter_map(|set| set.columns).flatten();
    columns.map(|column| column.table).filter(|oid| *oid != 0).collect()
}

impl<'a> SessionReader<'a> {
    pub(crate) fn new(link: &'a mut Link, txn: &'a mut Transaction, place: Place) -> Self {
        Self { link, txn, place, has_queried: false }
    }

    /// Whether the examination may have sent a query.
    pub(crate) fn has_queried(&self) -> bool {
        self.has_queried
    }

    /// The isolation level of the open transaction, or else that of the next.
    pub(crate) async fn level(&mut self) -> Result<Option<String>, Stop> {
        self.has_queried = true;
        let rows = read_settings(self.link, self.txn, self.place, LEVEL).await?;
        Ok(rows.first().and_then(|row| text_at(row, 0)).map(str::to_owned))
    }

    /// Whether a write may store its values through a view, in a table that it does not name.
    pub(crate) async fn may_write_view(&mut self, write: &Statement) -> Result<bool, Stop> {
        let Some(conditions) = write.plan.conditions() else { return Ok(true) };
        for name in Vec::from_iter(
            conditions.uses_with_upserts().filter(TableUse::is_target).map(|place| place.text()),
        ) {
            if !matches!(self.table(name).await?, Resolved::Table(_)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether names still mean what they did when a statement ran.
    fn has_names_of(&self, statement: &LoggedStatement) -> bool {
        statement.name_context == self.txn.targets.name_context()
    }

    /// The entry of a table. `None` if the catalog cannot give it now, which each caller takes for "unknown".
    async fn entry(&mut self, oid: u32) -> Option<Arc<Entry>> {
        entry_of(&self.link.resource, Some(oid)).await.ok().flatten()
    }

    /// What a name means now, as the statement spells it.
    async fn table(&mut self, name: &str) -> Result<Resolved, Stop> {
        match self.txn.targets.guess(name) {
            Some(None) => return Ok(Resolved::NoTable),
            Some(Some(oid)) => {
                if let Some(entry) = self.entry(oid).await {
                    return Ok(Resolved::Table(entry));
                }
            }
            None => {}
        }
        self.look_up(name).await
    }

    /// Asks the server what a name means now.
    async fn look_up(&mut self, name: &str) -> Result<Resolved, Stop> {
        // The service account would wait for the locks of the transaction's own DDL.
        if self.txn.targets.has_ddl() || self.link.block.has_failed() {
            return Ok(Resolved::Unknown);
        }
        self.has_queried = true;
        let rows =
            Box::pin(side_query(self.link, self.txn, self.place, TABLE, &[Param::text(name)], 1)).await?;
        let Some(row) = rows.first() else { return Ok(Resolved::Unknown) };
        let oid = text_at(row, 0).and_then(|oid| oid.parse().ok());
        if let (Some(oid), Some("f")) = (oid, text_at(row, 1)) {
            self.txn.targets.note_column_grants(oid);
        }
        self.txn.targets.guessed(name, oid);
        Ok(match oid {
            Some(oid) => self.entry(oid).await.map_or(Resolved::Unknown, Resolved::Table),
            None => Resolved::NoTable,
        })
    }

    /// Whether the server confirms that a name has meant this table, or no table. The caches follow only the client's statements,
    /// and a trigger or a view can change the `search_path` too.
    async fn confirms(&mut self, name: &str, entry: Option<&Entry>, reply: &[u8]) -> Result<bool, Stop> {
        let oid = entry.and_then(|entry| entry.as_postgres().layout.as_ref()).map(|layout| layout.oid);
        if oid.is_some_and(|oid| described_oids(reply).contains(&oid)) {
            return Ok(true);
        }
        let is_right = match self.look_up(name).await? {
            Resolved::Table(found) => entry.is_some_and(|entry| entry.name == found.name),
            Resolved::NoTable => entry.is_none(),
            Resolved::Unknown => return Ok(false),
        };
        if !is_right {
            self.txn.targets.guess_was_wrong(name);
        }
        Ok(is_right)
    }

    /// The only table of this name in the descriptions of a reply.
    async fn described_table(&mut self, reply: &[u8], name: &str) -> Resolved {
        let mut entries = Vec::new();
        for oid in described_oids(reply) {
            // A table without an entry may be the one with this name.
            let Some(entry) = self.entry(oid).await else { return Resolved::Unknown };
            if entry.table.as_ref().is_ok_and(|table| table.name == name) {
                entries.push(entry);
            }
        }
        match &entries[..] {
            [entry] => Resolved::Table(entry.clone()),
            _ => Resolved::Unknown,
        }
    }

    /// The columns of a statement's result, in the formats of this execution. The server describes each plan only once.
    async fn description(
        &mut self,
        logged: &LoggedStatement,
        uses: &TableUses,
    ) -> Result<Option<Vec<ResultColumn>>, Stop> {
        let Execution { statement, bind, .. } = &logged.execution;
        if uses.description.get().is_none() && self.has_names_of(logged) && statement.is_utf8() {
            self.has_queried = true;
            if let Some(columns) = Box::pin(describe(self.link, self.txn, self.place, statement)).await? {
                uses.description.get_or_init(|| columns);
            }
        }
        let formatted = |(at, column): (usize, &ResultColumn)| ResultColumn {
            format: bind.results.get(at).or(bind.results.first()).copied().unwrap_or(0),
            ..*column
        };
        Ok(uses.description.get().map(|columns| columns.iter().enumerate().map(formatted).collect()))
    }
}

impl ReadSession for SessionReader<'_> {
    type Statement = LoggedStatement;
    type Stop = Stop;

    fn resource(&self) -> Arc<Resource> {
        self.link.resource.clone()
    }

    fn log(&mut self) -> &mut ReadLog<LoggedStatement> {
        &mut self.txn.reads.log
    }

    fn binding(&self) -> &Binding {
        &self.txn.binding
    }

    fn lock_check(&mut self) -> LockCheck<'_> {
        let Link { resource, client, server, .. } = &mut *self.link;
        resource.lock_check(self.txn.binding.joined(), server.id, client, server)
    }

    fn lock_wait(&self) -> Duration {
        self.link.lock_wait()
    }

    async fn guard_wait(&mut self) -> Result<Option<(Duration, NextStep)>, Stop> {
        let Self { link, txn, place, .. } = self;
        let (lock_wait, statement_timeout) = timeouts(link, txn, *place).await?;
        link.proceed()?;
        let may_hold_rows =
            txn.writes.may_have_changed_rows() || link.block.is_open() && !txn.is_at_start(link);
        Ok(Some((
            lock_wait.min(statement_timeout),
            if may_hold_rows { NextStep::ReadWithRowLocks } else { NextStep::Read },
        )))
    }

    async fn access(&mut self, logged: &LoggedStatement) -> Result<Access, Stop> {
        let uses = logged.execution.statement.plan.conditions().into_iter().flat_map(Conditions::uses);
        for name in BTreeSet::from_iter(uses.filter(|one| one.is_only_read()).map(|one| one.text())) {
            if !side_query(self.link, self.txn, self.place, LACKS_RIGHT, &[Param::of_type_text(name)], 1)
                .await?
                .is_empty()
            {
                return Ok(Access::Denied);
            }
            if let Resolved::Table(entry) = self.table(name).await?
                && compares_unreadable_column(self.link, self.txn, &logged.execution, &entry).await?
            {
                return Ok(Access::Denied);
            }
        }
        Ok(Access::Granted)
    }

    async fn renew_snapshot(&mut self) -> Result<(), Stop> {
        if self.txn.reads.may_keep_snapshot() {
            renew_snapshot(self.link, self.txn).await?;
        }
        Ok(())
    }

    async fn resolve(
        &mut self,
        logged: &LoggedStatement,
        schema: Option<&str>,
        name: &str,
    ) -> Result<Resolved, Stop> {
        let spelled = Vec::from_iter(schema.into_iter().chain([name]).map(quote)).join(".");
        // The lookup fails for a schema that the session may not use, and an implicit transaction would fail with it.
        let may_fail = schema.is_some() && self.place == Place::Implicit;
        if may_fail
            || logged.may_have_failed()
            || !self.has_names_of(logged)
            || !spelled.is_ascii() && !self.link.uses_utf8()
        {
            return Ok(Resolved::Unknown);
        }
        // Only the server can rule out that a name without a schema means the changed table.
        if schema.is_some() { self.table(&spelled).await } else { self.look_up(&spelled).await }
    }

    /// The results of a batch are not told apart. Those of its other statements can only add keys.
    async fn returned(
        &mut self,
        logged: &LoggedStatement,
        reply: Recorded<'_>,
        wanted: WantedKeys<'_>,
    ) -> Result<Option<ReturnedKeys>, Stop> {
        let sets = result_sets(reply.bytes());
        // The client may have bound the statement, and execute it in a later batch. Only a query has its own rows as its result.
        let statement = &logged.execution.statement;
        if !reply.is_whole()
            || sets.is_empty()
            || statement.starts_with(&["DECLARE", "COPY", "CREATE", "EXPLAIN"])
        {
            return Ok(None);
        }
        let mut own = Vec::new();
        if sets.iter().any(|set| set.columns.is_none()) {
            let Some(columns) = self.description(logged, wanted.uses()).await? else { return Ok(None) };
            own = columns;
        }
        let is_utf8 = self.link.uses_utf8();
        let results = sets.iter().map(|set| Rows {
            columns: set.columns.as_ref().unwrap_or(&own),
            bodies: set.rows.as_deref(),
            is_utf8,
        });
        Ok(wanted.among(&Vec::from_iter(results)))
    }

    async fn narrow_names(&mut self, logged: &LoggedStatement) -> bool {
        logged.check_partitions(&self.link.resource).await
    }

    async fn uses(
        &mut self,
        logged: &LoggedStatement,
        reply: &[u8],
        since: Moment,
    ) -> Result<Option<Arc<TableUses>>, Stop> {
        let statement = &logged.execution.statement;
        let places =
            Vec::from_iter(statement.plan.conditions().into_iter().flat_map(Conditions::uses_with_upserts));
        if logged.may_have_failed()
            || !statement.is_utf8()
            || !places.iter().all(|place| may_be_plain(self.link, place.text()))
        {
            return Ok(None);
        }
        let mut entries = Vec::new();
        for place in &places {
            let resolved = if self.has_names_of(logged) {
                self.table(place.text()).await?
            } else {
                Box::pin(self.described_table(reply, &place.path().pop().unwrap_or_default())).await
            };
            entries.push(match resolved {
                Resolved::Table(entry) => Some(entry),
                Resolved::NoTable => None,
                Resolved::Unknown => return Ok(None),
            });
        }

        // A wrong entry can hide a change only if a table of the same name has one.
        let is_known = |table: &str| entries.iter().flatten().any(|entry| entry.name == table);
        let view = self.link.resource.undecided.view();
        let has_namesake =
            view.peek(|view| view.has_changed_namesake(since, statement.plan.table_names(), is_known));
        if has_namesake != Some(false) && self.has_names_of(logged) {
            for (place, entry) in places.iter().zip(&entries).filter(|(place, _)| place.path().len() == 1) {
                if !Box::pin(self.confirms(place.text(), entry.as_deref(), reply)).await? {
                    return Ok(None);
                }
            }
        }
        Ok(statement.plan.table_uses(entries))
    }

    fn image_value(
        &self,
        logged: &LoggedStatement,
        table: &Restricted,
        equality: &Equality,
    ) -> Option<Datum> {
        equated_value(table, equality, &logged.execution)
    }

    async fn choose(
        &mut self,
        logged: &LoggedStatement,
        table: &Restricted,
        images: &[Row],
    ) -> Result<Option<Vec<usize>>, Stop> {
        let execution = &logged.execution;
        if lacks_values(execution) || may_name_the_time(execution) {
            return Ok(None);
        }
        self.has_queried = true;
        let mut session = InSession { link: self.link, txn: self.txn, execution, place: self.place };
        Box::pin(session.choose(table, images)).await
    }

    async fn snapshot_rule(&mut self) -> Result<SnapshotRule, Stop> {
        if self.place != Place::Block || self.link.block.has_failed() {
            return Ok(SnapshotRule::Unknown);
        }
        Ok(match self.level().await?.as_deref() {
            Some("read committed" | "read uncommitted") => SnapshotRule::PerStatement,
            Some(_) => SnapshotRule::OfFirstRead,
            None => SnapshotRule::Unknown,
        })
    }
}
