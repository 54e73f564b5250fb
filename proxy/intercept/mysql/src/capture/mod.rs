//! Row capture: runs a planned write, and finds the rows that it has changed.
//!
//! A write to one table whose rows are known in advance is captured directly: a locking read takes the before images, and the
//! after images are read once, at COMMIT. Only a write by key may read its after image at once (`by_key`). For any other write,
//! the rows that it may change are watched, and are compared before and after it. A local write needs only its keys, which
//! [`capture_keys`] reads in the round trip that runs it.
//!
//! | Module | Job |
//! |---|---|
//! | `direct`, `by_key`, `computed_keys`, `new_rows` | Direct capture, and the checks of the keys that it has assumed |
//! | `matching`, `inserted`, `keyless`, `cascades` | Capture by comparison |
//! | `watch`, `compare`, `probes`, `tally` | The watched rows, their differences, and the server's counts |
//! | `local_keys`, `batch`, `pipelined`, `trailing` | The keys of a local write, and the queries sent with a write |
//! | `steps`, `images`, `returning`, `altered`, `job`, `write_error` | What the methods share |

mod altered;
mod batch;
mod by_key;
mod cascades;
mod compare;
mod computed_keys;
mod direct;
mod images;
mod inserted;
mod job;
mod keyless;
mod local_keys;
mod matching;
mod new_rows;
mod pipelined;
mod probes;
mod returning;
mod steps;
mod tally;
mod trailing;
mod watch;
mod write_error;

use crate::{link::Link, plan::Method, transaction::Branch};
pub(crate) use altered::recapture;
use atone_sql::mysql::analyze::Verb;
pub(crate) use batch::{KeyedOutcome, Seen};
use computed_keys::abort_after_write;
pub(crate) use computed_keys::{resolved_keys, save_diagnostics};
use direct::capture_directly;
pub(crate) use images::{read_after_images, read_inserts};
use inserted::capture_inserted;
pub(crate) use job::{Attempt, Job, Ran};
pub(crate) use local_keys::capture_keys;
use matching::capture_matching;
pub(crate) use new_rows::confirm_new_rows;
pub(crate) use returning::{send_autocommit_reply, send_write_reply};
pub(crate) use trailing::Trailing;
pub(crate) use write_error::{WriteError, aborted, rows_of};

/// Runs the write, and adds its rows to `branch`.
pub(crate) async fn capture_and_run(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
) -> Result<Ran, WriteError> {
    let first = branch.changes.len();
    // Add the write's tables to the branch, so that the commit checks their definitions even if no row seems to have changed.
    // `targets` are those whose rows are found by comparison, and `table` is an index into the branch's list.
    for entry in job.plan.targets().iter().map(|target| &target.entry).chain([&job.plan.entry]) {
        let table = branch.table(entry);

        // If the plan assumes that the table has no further columns, the commit must fail after a concurrent ADD COLUMN.
        branch.specific.assumed_columns.extend(job.plan.assumes_columns().then_some(table));
    }

    // Note the session's time zone at this write. A table's expressions, such as those of generated columns, may depend on it.
    if !branch.specific.write_zones.contains(&job.settings.time_zone) {
        branch.specific.write_zones.push(job.settings.time_zone.clone());
    }
    if job.plan.write.verb == Verb::Update && !link.mysql.is_mariadb() {
        // On MySQL an UPDATE sets FOUND_ROWS() itself, so the old value need not be saved before the proxy's queries.
        link.server.found.will_be_replaced();
    }

    // `Direct` knows its rows in advance. `Matching` compares the rows that the condition matches, and `Given` those that have
    // the unique values of an INSERT. `ran` is the write's own result, and `compared` says whether the comparison afterwards has
    // succeeded.
    let (ran, compared) = match &job.plan.method {
        Method::Direct => (capture_directly(link, branch, job).await?, Ok(())),
        Method::Matching(targets) => Box::pin(capture_matching(link, branch, job, targets)).await?,
        Method::Given(given) => Box::pin(capture_inserted(link, branch, job, given)).await?,
    };

    // If the write only adds to declared counter columns, its changes from the index `first` on are marked, because their undo
    // subtracts and does not restore.
    if job.plan.is_counter_update {
        branch.note_counter_update(first);
    }

    // An error after the write aborts the transaction, because the written rows would otherwise stay uncaptured.
    compared.map(|()| ran).map_err(abort_after_write)
}
