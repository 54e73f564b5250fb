//! Runs the two halves of a long range of seeds at once. That pays for schedules that mostly wait, for an election or a timeout.

use std::ops::Range;

/// Fewer seeds are not worth a second set of servers.
const MIN_SEEDS: u64 = 200;

/// Returns the result of each half, or the one result of a short range. Each half gets a thread, because the fixtures block.
pub(crate) fn run<T: Send>(seeds: Range<u64>, check: impl AsyncFn(Range<u64>) -> T + Sync) -> Vec<T> {
    let count = seeds.end - seeds.start;
    let middle = seeds.start + count / 2;
    let parts = if count < MIN_SEEDS { vec![seeds] } else { vec![seeds.start..middle, middle..seeds.end] };
    let run_part = |part| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime starts").block_on(check(part))
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(parts.into_iter().map(|part| scope.spawn(|| run_part(part))));
        threads.into_iter().map(|thread| thread.join().expect("the schedules run to their end")).collect()
    })
}
