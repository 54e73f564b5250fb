//! The proxy's memory budget, `memory_mib`: one limit for statements, buffered results, row images and caches.
//!
//! Whatever holds the large data of a statement or transaction has a [`Charge`], which it raises as the data grows. If the budget
//! has no room, the caches shrink first. If that is not enough, the charge is refused, and its statement fails.
//!
//! A charge counts in whole MiB, rounded down. So a small statement is never refused, and does not even touch a shared counter.
//!
//! An undo must never be refused. It waits for its *turn* among the other large undos instead (`undo_turn`), and then *forces*
//! its charge, which may take the total above the limit (`undo_charge`).

use atone_protocol::metrics::Counter;
use std::sync::{
    Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicUsize, Ordering::Relaxed},
};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};

const MIB: usize = 1 << 20;
/// A cache of at most this size does not shrink, so that small statements keep their plans and row images.
const SMALL_CACHE: usize = 2 * MIB;
/// Row images are held up to three times: before and after the change, and in the encoded undo record.
const COPIES_OF_IMAGES: usize = 3;
/// An undo holds its record encoded and decoded, the statements that restore its rows, and the rows that it reads before and after.
const COPIES_OF_RECORD: usize = 6;
/// A statement's text is held as it has arrived, in its plan, and in the proxy's own queries and rewritten form.
const COPIES_OF_TEXT: usize = 4;
/// The memory for the keys and locks of one row.
const BYTES_PER_ROW: usize = 1 << 10;

/// The budget of this process.
pub static BUDGET: LazyLock<Budget> = LazyLock::new(|| Budget::new(usize::MAX));

/// The budget is divided into this many equal parts, which the undos that run at once must share. With a budget of 1,024 MiB a
/// part is 1 MiB, so the undo of a record of 10 MiB takes 60 parts.
const UNDO_SHARES: usize = 1 << 10;
/// How long an undo waits for the memory of running statements.
const STATEMENTS_END_WITHIN: Duration = Duration::from_secs(2);
static FREE_UNDO_SHARES: Semaphore = Semaphore::const_new(UNDO_SHARES);

/// Waits until the running undos leave room for one whose record has this size. The room is taken until the result is dropped. An
/// undo is never refused, so one that exceeds the budget runs alone. A small one does not wait.
pub async fn undo_turn(record_bytes: usize) -> Option<SemaphorePermit<'static>> {
    let bytes = record_bytes.saturating_mul(COPIES_OF_RECORD);
    if bytes < MIB {
        return None;
    }
    let shares = bytes.div_ceil((BUDGET.limit() / UNDO_SHARES).max(1)).min(UNDO_SHARES);
    FREE_UNDO_SHARES.acquire_many(shares as u32).await.ok()
}

/// Charges an undo that has its turn. The total may then exceed the limit, so that further large statements are refused. In that
/// case this waits a moment for the statements under way to end.
pub async fn undo_charge(record_bytes: usize) -> Charge {
    let charge = Charge::forced(record_bytes.saturating_mul(COPIES_OF_RECORD).min(BUDGET.limit()));
    let began = Instant::now();
    while charge.bytes > 0 && BUDGET.charged() > BUDGET.limit() && began.elapsed() < STATEMENTS_END_WITHIN {
        tokio::time::sleep(STATEMENTS_END_WITHIN / 100).await;
    }
    charge
}

/// A cache that gives memory back on request.
pub trait Cache: Send + Sync {
    /// The estimated size of its entries.
    fn bytes(&self) -> usize;
    /// Evicts entries until at most this size is left.
    fn shrink_to(&self, bytes: usize);
}

/// A limit, and what counts towards it.
pub struct Budget {
    limit: AtomicUsize,
    charged: AtomicUsize,
    caches: Mutex<Vec<Weak<dyn Cache>>>,
    /// The charges that were refused.
    pub refusals: Counter,
}

/// The budget has no room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exhausted;

/// Why a buffer has dropped its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overflow {
    /// They have exceeded the buffer's own limit.
    Limit,
    /// The memory budget has had no room for them.
    Budget,
}

impl Budget {
    fn new(limit: usize) -> Self {
        Self {
            limit: limit.into(),
            charged: 0.into(),
            caches: Mutex::default(),
            refusals: Counter::default(),
        }
    }

    pub fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, Relaxed);
    }

    pub fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// The sum of all charges.
    pub fn charged(&self) -> usize {
        self.charged.load(Relaxed)
    }

    /// The size of all caches.
    pub fn cached(&self) -> usize {
        self.live_caches().iter().map(|cache| cache.bytes()).sum()
    }

    /// Counts a cache for as long as it exists.
    pub fn add_cache(&self, cache: Weak<dyn Cache>) {
        self.caches().push(cache);
    }

    fn caches(&self) -> MutexGuard<'_, Vec<Weak<dyn Cache>>> {
        self.caches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn live_caches(&self) -> Vec<Arc<dyn Cache>> {
        let mut caches = self.caches();
        caches.retain(|cache| cache.strong_count() > 0);
        caches.iter().filter_map(Weak::upgrade).collect()
    }

    /// Shrinks the caches, the largest first, until they fit beside the charges. False if that is not enough.
    pub fn shrink_caches(&self) -> bool {
        let mut caches = Vec::from_iter(self.live_caches().into_iter().map(|cache| (cache.bytes(), cache)));
        let used = self.charged() + caches.iter().map(|(bytes, _)| bytes).sum::<usize>();
        let mut excess = used.saturating_sub(self.limit());
        caches.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
        for (bytes, cache) in caches {
            if excess == 0 || bytes <= SMALL_CACHE {
                break;
            }
            cache.shrink_to(bytes.saturating_sub(excess).max(SMALL_CACHE));
            excess = excess.saturating_sub(bytes.saturating_sub(cache.bytes()));
        }
        excess == 0
    }
}

/// A part of the budget. Dropping it gives that part back.
pub struct Charge {
    budget: &'static Budget,
    /// A multiple of [`MIB`].
    bytes: usize,
    was_refused: bool,
}

impl Default for Charge {
    fn default() -> Self {
        Self::of(&BUDGET)
    }
}

impl std::fmt::Debug for Charge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} MiB", self.bytes / MIB)
    }
}

impl Charge {
    fn of(budget: &'static Budget) -> Self {
        Self { budget, bytes: 0, was_refused: false }
    }

    /// Raises the charge to this size, if the budget has room. It never lowers it.
    #[inline]
    pub fn raise_to(&mut self, bytes: usize) -> Result<(), Exhausted> {
        // `bytes / MIB * MIB` rounds down to whole MiB.
        if bytes < self.bytes + MIB { Ok(()) } else { self.try_to_add(bytes / MIB * MIB - self.bytes) }
    }

    fn try_to_add(&mut self, more: usize) -> Result<(), Exhausted> {
        self.budget.charged.fetch_add(more, Relaxed);
        // The caches are not emptied for a charge that would not fit anyway.
        if self.budget.charged() <= self.budget.limit() && self.budget.shrink_caches() {
            self.bytes += more;
            return Ok(());
        }
        self.budget.charged.fetch_sub(more, Relaxed);
        self.budget.refusals.inc();
        self.was_refused = true;
        Err(Exhausted)
    }

    /// Like [`Self::raise_to`], for data that must not be refused, such as that of an undo. The total may then exceed the limit,
    /// and further charges of large statements are refused.
    #[inline]
    pub fn force_to(&mut self, bytes: usize) {
        if bytes >= self.bytes + MIB {
            let more = bytes / MIB * MIB - self.bytes;
            self.bytes += more;
            self.budget.charged.fetch_add(more, Relaxed);
            self.budget.shrink_caches();
        }
    }

    /// The charge for data that exists already. See [`Self::force_to`].
    pub fn forced(bytes: usize) -> Self {
        let mut charge = Self::default();
        charge.force_to(bytes);
        charge
    }

    /// Lowers the charge to this size. It never raises it.
    pub fn lower_to(&mut self, bytes: usize) {
        if let freed @ 1.. = self.bytes.saturating_sub(bytes / MIB * MIB) {
            self.bytes -= freed;
            self.budget.charged.fetch_sub(freed, Relaxed);
        }
    }

    /// Whether it could not be raised, since it was last released.
    pub fn was_refused(&self) -> bool {
        self.was_refused
    }

    /// Gives the whole charge back, because its data is gone.
    #[inline]
    pub fn release(&mut self) {
        self.was_refused = false;
        if self.bytes > 0 {
            self.budget.charged.fetch_sub(std::mem::take(&mut self.bytes), Relaxed);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release();
    }
}

/// Makes room in the buffer of a result. A large one grows in one big step: doubling would leave copies of it in memory for a moment,
/// whereas pages that are never written take none.
#[inline]
pub fn reserve(buffer: &mut Vec<u8>, more: usize) {
    // A little more than the 64 MiB up to which a result is buffered, so that one step suffices.
    const LARGE_STEP: usize = 68 * MIB;
    if buffer.len() > MIB && buffer.capacity() - buffer.len() < more {
        buffer.reserve(more.max(LARGE_STEP));
    }
}

/// The memory that a statement of this size needs if it is analysed. One below a MiB is free.
pub fn for_text(bytes: usize) -> usize {
    if bytes < MIB { 0 } else { bytes * COPIES_OF_TEXT }
}

/// The memory that the commit or the undo of so many rows needs, if their images have these `bytes`.
pub fn for_images(rows: usize, bytes: usize) -> usize {
    rows * BYTES_PER_ROW + bytes * COPIES_OF_IMAGES
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Cache for AtomicUsize {
        fn bytes(&self) -> usize {
            self.load(Relaxed)
        }

        fn shrink_to(&self, bytes: usize) {
            self.fetch_min(bytes, Relaxed);
        }
    }

    fn budget(mib: usize) -> &'static Budget {
        Box::leak(Box::new(Budget::new(mib * MIB)))
    }

    #[test]
    fn caches_shrink_before_a_charge_is_refused() {
        let budget = budget(100);
        let caches: [Arc<dyn Cache>; 2] = [60, 30].map(|mib| Arc::new(AtomicUsize::new(mib * MIB)) as _);
        caches.iter().for_each(|cache| budget.add_cache(Arc::downgrade(cache)));
        let sizes = || caches.each_ref().map(|cache| cache.bytes() / MIB);
        let mut charge = Charge::of(budget);

        assert_eq!((charge.raise_to(10 * MIB), sizes()), (Ok(()), [60, 30]));
        assert_eq!((charge.raise_to(200 * MIB), sizes()), (Err(Exhausted), [60, 30]));
        assert_eq!((charge.raise_to(50 * MIB), sizes()), (Ok(()), [20, 30]));
        assert_eq!((charge.raise_to(97 * MIB), sizes()), (Err(Exhausted), [2, 2]));
        assert_eq!((budget.charged() / MIB, budget.refusals.get()), (50, 2));
        drop(charge);
        assert_eq!(budget.charged(), 0);
    }

    #[test]
    fn small_statements_and_undos_are_never_refused() {
        let budget = budget(16);
        let mut undo = Charge::of(budget);
        undo.force_to(160 * MIB);
        let mut statement = Charge::of(budget);
        assert_eq!(statement.raise_to(MIB - 1), Ok(()));
        assert_eq!(statement.raise_to(MIB), Err(Exhausted));
        undo.release();
        assert_eq!(statement.raise_to(16 * MIB), Ok(()));
    }
}
