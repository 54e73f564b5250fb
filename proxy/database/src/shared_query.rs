//! A query whose result concurrent callers share, so that at most one runs at a time. It serves the server's views of lock waits,
//! which are slowest when the server is busiest, and the list of enlisted tables.

use std::time::Duration;
use tokio::{sync::Mutex, time::Instant};

/// After a query, the next one waits this many times as long as it took, up to [`MAX_PAUSE`].
const BACKOFF: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Runs one query at a time.
#[derive(Default)]
pub(crate) struct SharedQuery<T>(Mutex<Option<Run<T>>>);

struct Run<T> {
    begun: Instant,
    /// The earliest start of the next query.
    next: Instant,
    /// `None` if the query has failed.
    result: Option<T>,
}

impl<T: Clone> SharedQuery<T> {
    /// The result of a query that began after this call.
    pub(crate) async fn run<E>(&self, query: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let requested = Instant::now();
        let mut last = self.0.lock().await;
        match &*last {
            Some(Run { begun, result: Some(result), .. }) if *begun > requested => return Ok(result.clone()),
            Some(run) => tokio::time::sleep_until(run.next).await,
            None => {}
        }
        let begun = Instant::now();
        let result = query.await;
        let next = Instant::now() + MAX_PAUSE.min(begun.elapsed() * BACKOFF);
        *last = Some(Run { begun, next, result: result.as_ref().ok().cloned() });
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn callers_that_arrive_during_a_query_share_the_next() {
        let (shared, runs) = (SharedQuery::default(), std::cell::Cell::new(0));
        let query = async || {
            tokio::task::yield_now().await;
            Ok::<_, ()>(runs.replace(runs.get() + 1))
        };
        let results = futures_util::future::join_all((0..4).map(|_| shared.run(query()))).await;
        assert_eq!(results, [Ok(0), Ok(1), Ok(1), Ok(1)]);
    }
}
