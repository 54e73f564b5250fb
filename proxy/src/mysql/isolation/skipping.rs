//! Makes a SKIP LOCKED inside a write or routine pass the undecided rows, which the database does not see as locked.
//!
//! The service account holds them while the statement runs, so the statement leaves no lock on them. A write may also scan
//! its table before it runs its subquery, and would wait for that hold. So its text excludes the rows by key as well.

use super::{
    lookups::{Lookup, Lookups},
    rerun::{Rerun, Skips},
};
use crate::{
    backend::{Hold, Reach},
    isolation::lock_check::LockRequest,
    mysql::{
        link::{Command, End, Link},
        statement::Statement,
    },
    wire::mysql::params::Param,
};
use atone_protocol::Xid;
use atone_undo_log::mysql::{
    analyze::{Write, analyze_write},
    capture::touched::excluding,
};

/// The most keys that are written into a statement.
const MAX_EXCLUDED: usize = 5_000;

/// The rows that one run must pass. This is advice: the run is checked afterwards.
#[derive(Default)]
pub struct Skipped {
    tables: Vec<Lookup>,
    shares: bool,
}

impl Skipped {
    pub async fn of(link: &mut Link, xid: Option<Xid>, reach: &Reach, rerun: &Rerun) -> Self {
        let Some(skips) = rerun.skips() else { return Self::default() };
        let (resource, mut scope) = (link.resource.clone(), LockRequest::default());
        scope.reach(reach);
        let branches = link.lock_check(xid).undecided(&resource.undecided, &scope).await.unwrap_or_default();
        let lookups =
            Lookups::of(&link.mysql, &resource.undecided, &branches, &|table| reach.writes(table)).await;
        let tables = lookups.tables.into_values().filter(|lookup| !lookup.rows.is_empty()).collect();
        Self { tables, shares: skips == Skips::Sharing }
    }

    pub async fn hold(&self, link: &Link) -> Option<Hold> {
        self.tables.first()?;
        let mut hold = Hold::begin(&link.resource.backend).await.ok()?;
        for Lookup { entry, rows, .. } in &self.tables {
            let keys = Vec::from_iter(rows.iter().cloned());
            hold.take((entry, entry.table.as_ref().ok()?), &keys, self.shares).await.ok()?;
        }
        Some(hold)
    }

    /// The write with the rows excluded, as a query. `None` if there are none, or it must stay as it is.
    pub async fn exclude(
        &self,
        link: &mut Link,
        Statement { text, command, .. }: &Statement,
        literals: impl FnOnce(&Write, &str) -> Option<Vec<String>>,
    ) -> Result<Option<Statement>, End> {
        if self.tables.is_empty() || link.state.is_tracked() || link.has_long_data(command) {
            return Ok(None);
        }
        let settings = link.settings().await?;
        let rewritten = || {
            let is_plain = settings.unreadable.is_none() && settings.is_utf8() && !settings.converts();
            let write = analyze_write(text, settings.mode).ok().filter(|_| is_plain)?;
            // A query would not return binary rows.
            (command.is_query() || !write.returning).then_some(())?;
            let (sql, literals) = (std::str::from_utf8(text).ok()?, literals(&write, &settings.charset)?);
            self.tables.iter().filter(|lookup| lookup.rows.len() <= MAX_EXCLUDED).find_map(|lookup| {
                let rows =
                    (lookup.entry.table.as_ref().ok()?, &Vec::from_iter(lookup.rows.iter().cloned())[..]);
                excluding(sql, settings.mode, (&write, &literals), settings.schema.as_deref(), rows)
            })
        };
        let sql = rewritten().filter(|sql| sql.len() + 1024 <= settings.max_allowed_packet);
        Ok(sql.map(|sql| Statement::with_text(Command::new(link.server.query_payload(&sql)), sql.into())))
    }
}

/// A write's parameters as literals, if it has these.
pub fn literals_of(params: &[Param], write: &Write, charset: &str) -> Option<Vec<String>> {
    (params.len() == write.params.len())
        .then(|| crate::wire::mysql::params::literals(params, &write.params, write.limit, charset))
}
