//! The parts of a plan that depend on the catalog, and the rule for how long they hold.
//!
//! The *catalog* is the proxy's cache of table definitions, with an `Entry` for each table. While such a *table plan* is built,
//! the planner records each table that it looks up, and what it finds there. Before the table plan is used again, the same
//! lookups are repeated. If each returns the very same entry, building it again would give the same result. The catalog replaces
//! an entry whenever it reads a definition anew, so DDL needs no message to the plans.

use super::{
    locking_read::{NoReadPlan, ReadPlan},
    planner::NoPlan,
    read_tables::ReadTables,
    reservation::Reservation,
    write::WritePlan,
};
use crate::settings::IsolationLevel;
use atone_proxy_database::{BackendError, Entry, MySql};
use std::sync::{Arc, PoisonError, RwLock};

/// A rough upper bound for what a table plan holds for each column of a table: its part of the image queries, and of the entry.
const BYTES_PER_COLUMN: u64 = 512;

/// The table plans of one plan. Most statements need only one or two of them.
#[derive(Default)]
pub(super) struct TablePlans {
    /// How a write waits for its rows.
    pub reservation: Slot<Option<Arc<Reservation>>>,
    /// How a write is captured. The index is a `write::Variant`: 0 outside a global transaction, 1 in one, and 2 for a run of an
    /// INSERT whose rows must be compared before and after the statement. An error is cached too, and says why the write cannot
    /// be captured.
    pub writes: [Slot<Result<Arc<WritePlan>, NoPlan>>; 3],
    /// How a locking read finds its rows, outside a global transaction and in one.
    pub reads: [Slot<Result<Arc<ReadPlan>, NoReadPlan>>; 2],
    /// Which rows a query reads without a lock.
    pub read_tables: Slot<Option<Arc<ReadTables>>>,
}

/// The latest version of one table plan.
pub(super) struct Slot<T>(RwLock<Option<Arc<Built<T>>>>);

/// A table plan, with what decides whether it still holds.
struct Built<T> {
    plan: T,
    /// The lookups that it follows from.
    used: Vec<UsedTable>,
    /// The isolation level that it assumes.
    level: IsolationLevel,
}

/// One lookup in the catalog.
pub(super) struct UsedTable {
    pub schema: String,
    pub name: String,
    /// `None`: there was no such table.
    pub entry: Option<Arc<Entry>>,
}

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Self(RwLock::new(None))
    }
}

impl TablePlans {
    /// An estimate of their size in memory.
    pub(crate) fn bytes(&self) -> u64 {
        let writes = self.writes.iter().map(Slot::columns);
        let reads = self.reads.iter().map(Slot::columns);
        let others = [self.reservation.columns(), self.read_tables.columns()];
        BYTES_PER_COLUMN * writes.chain(reads).chain(others).sum::<usize>() as u64
    }
}

impl<T: Clone> Slot<T> {
    fn latest(&self) -> Option<Arc<Built<T>>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The table plan, if it was built for this isolation level and its tables are unchanged.
    pub(crate) async fn current(&self, catalog: &impl Catalog, level: IsolationLevel) -> Option<T> {
        let built = self.latest().filter(|built| built.level == level)?;
        for UsedTable { schema, name, entry } in &built.used {
            // After an error the caller builds the plan again, which repeats the lookup and reports the error.
            let Ok(now) = catalog.table(schema, name).await else { return None };
            if now.as_ref().map(Arc::as_ptr) != entry.as_ref().map(Arc::as_ptr) {
                return None;
            }
        }
        Some(built.plan.clone())
    }

    pub(crate) fn store(&self, plan: T, used: Vec<UsedTable>, level: IsolationLevel) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(Built { plan, used, level }));
    }

    /// The number of columns in its tables.
    fn columns(&self) -> usize {
        let Some(built) = self.latest() else { return 0 };
        let tables = built.used.iter().filter_map(|used| used.entry.as_ref()?.table.as_ref().ok());
        tables.map(|table| table.columns.len()).sum()
    }
}

/// What planning needs of the database.
pub(crate) trait Catalog: Sync {
    /// The entry of a table or view. `None` if there is none. It is the same `Arc` until the definition is read again.
    fn table(
        &self,
        schema: &str,
        name: &str,
    ) -> impl Future<Output = Result<Option<Arc<Entry>>, BackendError>> + Send;

    fn is_mariadb(&self) -> bool;
}

impl Catalog for MySql {
    fn table(
        &self,
        schema: &str,
        name: &str,
    ) -> impl Future<Output = Result<Option<Arc<Entry>>, BackendError>> + Send {
        MySql::table(self, schema, name)
    }

    fn is_mariadb(&self) -> bool {
        MySql::is_mariadb(self)
    }
}
