//! The limits on the long replies that logged reads keep: for each session, and by the proxy's memory budget.
//!
//! Cutting a reply is safe. Every row that meets the read's condition then counts as returned.

use super::{read::Read, saves::MEMORY};
use atone_proxy_io::{
    memory::{BUDGET, Cache},
    net::Recording,
};
use std::{
    collections::VecDeque,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak},
    time::Instant,
};

/// The most bytes of long replies that a session keeps.
const MAX_SESSION_BYTES: usize = 2 * Recording::LONG;

/// The long replies of all sessions.
static ALL: LazyLock<Arc<AllReplies>> = LazyLock::new(|| {
    let all = Arc::new(AllReplies::default());
    BUDGET.add_cache(Arc::<AllReplies>::downgrade(&all));
    all
});

/// A read of either dialect.
trait HasReply: Send + Sync {
    fn reply_length(&self) -> usize;
    fn cut(&self);
}

impl<S: Send + Sync> HasReply for Read<S> {
    fn reply_length(&self) -> usize {
        self.reply().map_or(0, |reply| reply.recorded().bytes().len())
    }

    fn cut(&self) {
        self.cut_reply(Recording::SHORT);
    }
}

/// Reads with long replies, oldest first, each with its time.
#[derive(Default)]
pub(super) struct LongReplies(VecDeque<(Weak<dyn HasReply>, Instant)>);

impl LongReplies {
    /// Adds a read of this session, if its reply is long.
    pub(super) fn add<S: Send + Sync + 'static>(&mut self, read: &Arc<Read<S>>) {
        if read.reply_length() <= Recording::SHORT {
            return;
        }
        let entry: (Weak<dyn HasReply>, _) = (Arc::<Read<S>>::downgrade(read), Instant::now());
        ALL.replies().0.push_back(entry.clone());
        self.0.push_back(entry);
        self.cut_to(MAX_SESSION_BYTES);
    }

    /// The size of the replies that are still long. It forgets the others.
    fn bytes(&mut self) -> usize {
        let mut bytes = 0;
        self.0.retain(|(read, time)| {
            let Some(read) = read.upgrade() else { return false };
            // An idle session does not drop its expired reads. An open transaction that still needs one has a further reference to it.
            if time.elapsed() > MEMORY && Arc::strong_count(&read) == 2 {
                read.cut();
            }
            let length = read.reply_length();
            bytes += if length > Recording::SHORT { length } else { 0 };
            length > Recording::SHORT
        });
        bytes
    }

    /// Cuts the oldest replies until the others have at most this size.
    fn cut_to(&mut self, limit: usize) {
        let mut bytes = self.bytes();
        while bytes > limit
            && let Some((oldest, _)) = self.0.pop_front()
        {
            if let Some(oldest) = oldest.upgrade() {
                bytes = bytes.saturating_sub(oldest.reply_length());
                oldest.cut();
            }
        }
    }
}

#[derive(Default)]
struct AllReplies(Mutex<LongReplies>);

impl AllReplies {
    fn replies(&self) -> MutexGuard<'_, LongReplies> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Cache for AllReplies {
    fn bytes(&self) -> usize {
        self.replies().bytes()
    }

    fn shrink_to(&self, bytes: usize) {
        self.replies().cut_to(bytes);
    }
}
