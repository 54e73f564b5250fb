//! Reserves the rows of a write or locking read.

use super::{
    keys::{Expected, Given},
    wait::{WaitError, fail_wait, may_reserve, wait_for_keys, wait_limit},
};
use crate::{
    isolation::{
        hidden_rows::Chosen,
        lock_check::LockRequest,
        locks::Locks,
        matching::{Evaluator, Restricted},
        reservations::{MAX_KEYS, Reservations},
        row_wait::{LockMode, RowWait, Wait, Waiter},
    },
    mysql::{
        link::{End, Link},
        plan::{ImageReads, Planner, is_counter_update},
        statement::{Statement, has_skip_locked},
        transaction::{Transaction, renew_sources},
    },
    txn::ClientError,
    wire::mysql::params::{self, Param},
};
use atone_undo_log::{
    mysql::{
        analyze::{Source, Write},
        capture::{ExpectedRows, conditions},
    },
    table::{Row, Table},
};
use std::time::{Duration, Instant};

/// How the wait for a statement's rows has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reserved {
    AtOnce,
    /// Others may have woken with it, and may change rows so that they match.
    AfterWait,
    /// The client has its error.
    Refused,
}

/// A statement that waits for its rows.
struct Waiting<'a> {
    link: &'a mut Link,
    tx: &'a mut Transaction,
    expected: &'a Expected<'a>,
    given: &'a Given,
    begun: Instant,
    has_waited: bool,
}

/// Waits for the rows of a write, before each of its runs. `params` is `None` if they cannot be decoded.
pub async fn reserve_write(
    link: &mut Link,
    tx: &mut Transaction,
    Statement { text, .. }: &Statement,
    params: Option<&[Param]>,
) -> Result<Reserved, End> {
    let params = params.filter(|_| !has_skip_locked(text, link.settings.mode()));
    let (Some(params), true) = (params, may_reserve(link, tx) && !link.state.read_only()) else {
        return Ok(Reserved::AtOnce);
    };
    let settings = match link.predicted_settings() {
        Some(predicted) => predicted,
        None => link.settings().await?,
    };
    let (text, mode, mysql) = (settings.in_utf8(text), settings.mode, link.mysql.clone());
    let write = link.frontend.analyses.get(&text, mode);
    let (Ok(sql), Ok(write)) = (std::str::from_utf8(&text), write) else { return Ok(Reserved::AtOnce) };
    if params.len() != write.params.len() {
        return Ok(Reserved::AtOnce);
    }
    let (mut tables, mut references) = (Vec::new(), Vec::new());
    let sources = write.join.as_ref().map_or(vec![None], |join| join.sources.iter().map(Some).collect());
    for source in sources {
        if let Ok((entry, Ok(table))) =
            Planner::new(&mysql, &settings).keyed(source.map_or(&write.table, |source| &source.name)).await
            && source
                .zip(entry.table.as_ref().ok())
                .is_none_or(|(source, whole)| is_target(&write, source, whole))
        {
            tables.push((entry, table));
            references.push(source.map(|source| &sql[source.reference.clone()]));
        }
    }
    let literals = params::literals(params, &write.params, write.limit, &settings.charset);
    let qualified = tables.iter().map(|(_, table)| table).zip(references).collect();
    let rows = ExpectedRows::of_write(sql, mode, &write, &literals, qualified, MAX_KEYS);
    let is_counter_update = tables.first().is_some_and(|(entry, _)| {
        is_counter_update(&link.resource.backend, entry, &write, (&text, mode), &literals)
    });
    let (tables, settings, statement) = (&tables, &settings, (sql, &literals[..]));
    let expected = Expected { rows, tables, settings, is_counter_update, is_nowait: false, statement };
    reserve_expected(link, tx, expected).await
}

/// Whether a multi-table write changes this table of its join.
fn is_target(write: &Write, source: &Source, table: &Table) -> bool {
    let is_named = |name: &String| name.eq_ignore_ascii_case(&source.alias);
    let mut assigned = write.assigned.iter().zip(&write.qualifiers);
    write.join.iter().flat_map(|join| &join.deleted).any(is_named)
        || assigned.any(|(column, qualifier)| {
            qualifier.as_ref().map_or_else(|| table.column(column).is_some(), is_named)
        })
}

/// Waits for the rows that a statement is expected to lock.
pub async fn reserve_expected(
    link: &mut Link,
    tx: &mut Transaction,
    mut expected: Expected<'_>,
) -> Result<Reserved, End> {
    let is_excluded = expected.tables.iter().all(|(entry, _)| link.resource.rules.excludes(&entry.name));
    expected.is_nowait |= expected.settings.lock_wait == Some(Duration::ZERO);
    if is_excluded || expected.is_nowait && expected.rows.complete || expected.settings.unreadable.is_some() {
        return Ok(Reserved::AtOnce);
    }
    let (begun, xid) = (Instant::now(), tx.xid());
    // InnoDB locks a new row's parents until the local commit. During a later wait, that would hold up their undo.
    let given = expected.given(link, xid.is_some() && !link.state.autocommits() && !expected.is_nowait).await;
    let mut waiting = Waiting { link, tx, expected: &expected, given: &given, begun, has_waited: false };
    match waiting.run().await {
        Ok(()) if waiting.has_waited => Box::pin(renew_sources(link, tx)).await.map(|_| Reserved::AfterWait),
        Ok(()) => Ok(Reserved::AtOnce),
        Err(WaitError::Refused(refusal)) => {
            fail_wait(link, tx, ClientError::reservation(xid, &refusal)).await.map(|()| Reserved::Refused)
        }
        Err(WaitError::End(end)) => Err(end),
    }
}

impl Waiting<'_> {
    async fn run(&mut self) -> Result<(), WaitError> {
        let Expected { rows, tables, settings, statement: (sql, literals), .. } = self.expected;
        let (given, mode) =
            (self.given.locks.clone(), LockMode::of(rows.intent, self.expected.is_counter_update));
        if rows.complete
            && !(mode.may_spare_counter(rows.intent) && self.tx.reservations.may_be_counter(&given))
        {
            return self.reserve(mode.applied_to(given), Wait::Visible).await.map(drop);
        }
        let is_use_of = |path: &[String], table: &Table| {
            path.last().is_some_and(|name| name.eq_ignore_ascii_case(&table.name))
        };
        let conditions = match rows.complete || self.given.names_rows || rows.selected.is_some() {
            true => Chosen::default(),
            false => Chosen::new(
                conditions(sql, settings.mode, literals).as_ref(),
                tables.iter().map(|(entry, _)| entry),
                is_use_of,
            ),
        };
        let (resource, xid, is_nowait) = (self.link.resource.clone(), self.tx.xid(), self.expected.is_nowait);
        let wait = RowWait {
            undecided: &resource.undecided,
            xid,
            given,
            conditions,
            intent: rows.intent,
            mode,
            is_nowait,
        };
        Box::pin(wait.run(self)).await
    }
}

impl Evaluator for Waiting<'_> {
    type Stop = WaitError;

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, WaitError> {
        let mut reads = ImageReads::new(self.link, self.expected.settings);
        if !reads.admit(self.link, self.expected.settings, table).await? {
            return Ok(None);
        }
        let Ok(chosen) = reads.choose(table, images).await;
        Ok(chosen)
    }
}

impl Waiter for Waiting<'_> {
    fn reservations(&mut self) -> &mut Reservations {
        &mut self.tx.reservations
    }

    async fn read_keys(&mut self) -> Result<Locks, WaitError> {
        Ok(self.expected.read(self.link, self.given.names_rows).await?)
    }

    async fn check(&mut self, locks: Locks) -> Result<(), WaitError> {
        let wanted = LockRequest { locks, ..LockRequest::default() };
        match self.link.lock_check(self.tx.xid()).await_free(wanted, Duration::ZERO).await {
            // Without a right on the table, the client learns nothing of its rows.
            Err(error) => match (error.into_refusal(), wait_limit(self.link, self.expected.tables).await?) {
                (Some(refusal), Some(_)) => Err(WaitError::Refused(refusal)),
                _ => Ok(()),
            },
            Ok(()) => Ok(()),
        }
    }

    async fn reserve(&mut self, locks: Locks, kind: Wait) -> Result<bool, WaitError> {
        let (xid, keys) = (self.tx.xid(), (locks, &self.given.parents[..]));
        let limit = (self.begun, |timeout| kind.limit(timeout));
        let waited = wait_for_keys(self.link, self.tx, xid, keys, limit, self.expected.tables).await?;
        self.has_waited |= waited;
        Ok(waited)
    }
}
