//! Which writes to a table can be protected, from the catalog alone.

use super::{cascades::unfollowable, given::conflicts_unknown, watch::Effect};
use crate::backend::{BackendError, Entry, MySql};
use std::{collections::HashSet, sync::Arc};

/// For INSERT, UPDATE and DELETE: why some or all such statements are refused, with the fix. None: it is protected.
#[expect(dead_code, reason = "for `atone check`")]
pub async fn protection(mysql: &MySql, entry: &Arc<Entry>) -> Result<[Option<String>; 3], BackendError> {
    let table = match entry.protectable() {
        Ok(table) => table,
        Err(why) => return Ok([(); 3].map(|()| Some(why.clone()))),
    };
    let columns = table.columns.iter().map(|column| column.name.to_lowercase()).collect();
    let update = cascade_refusal(mysql, entry, Effect { deletes: false, columns }).await?;
    let delete = cascade_refusal(mysql, entry, Effect { deletes: true, ..Effect::default() }).await?;
    Ok([conflicts_unknown(table), update, delete])
}

/// The first table, at any depth, that such a write would reach and that cannot be protected.
async fn cascade_refusal(
    mysql: &MySql,
    entry: &Arc<Entry>,
    effect: Effect,
) -> Result<Option<String>, BackendError> {
    let (mut open, mut seen) = (vec![(entry.clone(), effect)], HashSet::new());
    while let Some((entry, effect)) = open.pop() {
        let (Ok(table), true) = (&entry.table, seen.insert((entry.name.clone(), effect.clone()))) else {
            continue;
        };
        for (key, passed_on) in effect.cascades(&entry) {
            let child = mysql.table(&key.child.0, &key.child.1).await?;
            if let Some(why) = unfollowable(table, key, child.as_deref()) {
                return Ok(Some(why));
            }
            open.extend(child.map(|child| (child, passed_on)));
        }
    }
    Ok(None)
}
