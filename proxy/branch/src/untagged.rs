//! Counts a write without an xid for `atone coverage`, if global transactions use its table at that time.
//!
//! That report shows operators the writes that may have lost their tag, and so would not be undone. The table is checked at the
//! time of the write, and not only for the report. For example, an installer fills tables before any global transaction has used
//! them. Those writes have lost no tag, and must not appear later, when the tables are in use.

use crate::resource::Resource;
use atone_protocol::enlistment::enlisted_name;
use atone_proxy_io::{activity::Activity, tasks, write_counts::Counted};
use atone_sql::shape::Shape;
use std::sync::Arc;

/// Counts the write if its table is *enlisted*, which means that a global transaction has used it in the last hour. `shape` is
/// the statement without its values.
pub(crate) fn count_untagged(resource: &Arc<Resource>, activity: &Activity, shape: &Arc<Shape>) {
    let counts = resource.backend.write_counts();
    match resource.enlistment.has(&shape.table).or_else(|| counts.was_enlisted(&shape.table)) {
        // The answer comes from this proxy's list of the enlisted tables, which is complete while it has a lease from the
        // coordinator. Or it comes from a recent read of `atone.enlisted`.
        Some(true) => count(resource, &activity.account(), shape),
        Some(false) => {}
        None => {
            // A proxy without a lease does not know the enlisted tables. The write does not wait for the answer.
            let asking = count_if_recorded(resource.clone(), activity.account().to_string(), shape.clone());
            tasks::spawn("count an untagged write", asking);
        }
    }
}

/// Looks the table up in the database's own record of the enlisted tables.
async fn count_if_recorded(resource: Arc<Resource>, account: String, shape: Arc<Shape>) {
    let counts = resource.backend.write_counts();
    match resource.backend.enlisted_tables().await {
        Ok(tables) => {
            counts.enlisted_tables_read(tables.iter().map(|table| enlisted_name(table)).collect());
            if counts.was_enlisted(&shape.table) != Some(false) {
                count(&resource, &account, &shape);
            }
        }
        // The write may have lost its tag. The coordinator lists it if the table is enlisted when an operator asks. The metric
        // has no such later check, so it is left as it is.
        Err(_) => counts.count(&account, &shape, Counted::Untagged),
    }
}

fn count(resource: &Resource, account: &str, shape: &Shape) {
    resource.backend.metrics().untagged_writes.inc();
    resource.backend.write_counts().count(account, shape, Counted::Untagged);
}
