//! Checks whether a duplicate-key or foreign-key error depends on an undecided row. See [`atone_proxy_isolation::duplicates`] and
//! [`atone_proxy_isolation::missing_parents`].
//!
//! For example, an INSERT fails because an undecided branch has inserted the same key. If that branch is undone, the error was
//! wrong. So the client gets the error only once the branch has committed.

use crate::{catalog::backend_of, link::Link, transaction::Transaction};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_io::wire::postgres::Fault;
use atone_proxy_isolation::duplicates::Duplicate;
use atone_proxy_isolation::missing_parents::MissingParent;

/// The SQLSTATEs `unique_violation` and `exclusion_violation`.
const DUPLICATES: [&str; 2] = ["23505", "23P01"];

/// The SQLSTATE `foreign_key_violation`.
const NO_PARENT: &str = "23503";

/// Waits for the holder of the row that has caused the server's error, the `fault`. `Ok` means that the client gets that error.
/// `Err` has another error, which the client gets in its place.
///
/// `since` is a moment from before the statement, which shows whether a branch was undone meanwhile.
pub(crate) async fn check_key_error(
    link: &mut Link,
    txn: &mut Transaction,
    fault: &Fault,
    since: Moment,
) -> Result<(), ClientError> {
    let resource = link.resource.clone();
    let lacks_parent = fault.state == NO_PARENT;
    let is_key_error = lacks_parent || DUPLICATES.contains(&fault.state.as_str());
    if !is_key_error || fault.table.is_empty() {
        return Ok(());
    }
    let entry = backend_of(&resource).entry_named(&fault.schema, &fault.table).await;
    let entry = entry.map_err(|error| ClientError::backend(&error))?;

    // An unprotected table, such as an excluded one, has no undecided rows and so no undecided duplicate. The parent of its row
    // may still be undecided.
    let Some(entry) = entry.filter(|entry| lacks_parent || !entry.is_unprotected(&resource.rules)) else {
        return Ok(());
    };

    // The detail has the key, as in `Key (id)=(7) already exists`. Without the right to read the key, the client gets no detail.
    let value = Some(fault.detail.as_str()).filter(|detail| detail.contains(")=("));
    let xid = txn.binding.xid();
    let finding = if lacks_parent {
        MissingParent::new(&entry, value).find(&resource.undecided, xid, since).await
    } else {
        let duplicate =
            Duplicate::new(&entry, |index| index == fault.constraint, value, txn.reservations.expected());
        let Some(duplicate) = duplicate else { return Ok(()) };
        duplicate.find(&resource.undecided, xid, since).await
    };
    let wait = link.lock_wait();
    let Err(error) = Box::pin(txn.lock_check(link).await_writers(finding, wait)).await else { return Ok(()) };

    // An autocommit statement runs again, unless the session must not wait.
    if !wait.is_zero() {
        txn.binding.retry.note_miss(&error);
    }
    Err(ClientError::miss(xid, &error))
}
