//! Sends the session's queue to the server, alone or with queries of the proxy.
//!
//! Stages only queue messages, so that a statement and the proxy's queries around it cost one round trip. A stage that needs a result,
//! or must know that the earlier statements have succeeded, calls [`send`]. Afterwards it calls `Link::proceed`: once a message has
//! failed, the client has its error and nothing more may be queued before the Sync.

mod counting;
mod sending;
mod side_query;

pub(crate) use counting::{
    begin_counting, begin_counting_in, check_before, check_counters, count_planning, count_what_is_deferred,
    expects_counts, lacks_baseline, proves_read, queue_counts, rely_on_counts,
};
pub(crate) use sending::{abandon, exchange, query_after_queue, report, send, send_last, send_statements};
pub(crate) use side_query::{
    Extent, Place, bind_aside, read_settings, recurring_query, side_query, side_query_keeping,
};
