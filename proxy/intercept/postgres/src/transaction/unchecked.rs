//! Local writes that run without a lock check. A transaction that has one cannot join a global transaction any more.
//!
//! The *relay* forwards a client's messages ahead of their replies. So each write is stored with the number of ReadyForQuery
//! messages that still belong to earlier statements. For example, a client pipelines two queries, of which the second writes. The
//! write gets the number 1. The first ReadyForQuery lowers that to 0, and the second one is the write's own.
//!
//! A write is *admitted* if it may skip the check because no global transaction has used its tables lately. Its admission is an
//! `Unchecked`, a guard that must live until the server has finished the write. The first global write to those
//! tables waits for it.

use atone_proxy_isolation::enlistment::Unchecked;

#[derive(Default)]
pub(crate) struct UncheckedWrites {
    /// For the last such write of the open local transaction: the number of ReadyForQuery messages that precede its own.
    latest: Option<usize>,
    /// The admissions of the writes that the server may still be running, each with that number.
    admitted: Vec<(Unchecked, usize)>,
}

impl UncheckedWrites {
    /// Whether the open local transaction may have an unchecked write.
    pub(crate) fn any(&self) -> bool {
        self.latest.is_some()
    }

    /// Records a possible write, sent while `earlier` ReadyForQuery messages were outstanding. `admitted` is its admission, or
    /// `None` if it runs unchecked for another reason, such as a session whose writes are never checked.
    pub(crate) fn sent(&mut self, admitted: Option<Unchecked>, earlier: usize) {
        self.latest = Some(earlier);
        self.admitted.extend(admitted.map(|admitted| (admitted, earlier)));
    }

    /// Counts a ReadyForQuery that has arrived in the relay. `is_idle`: it reports that no transaction is open.
    pub(crate) fn ready(&mut self, is_idle: bool) {
        // The write is forgotten only if its own ReadyForQuery, or a later one, shows that its transaction has ended.
        self.latest = match self.latest {
            Some(0) if is_idle => None,
            Some(earlier) => Some(earlier.saturating_sub(1)),
            None => None,
        };

        // An admission ends with its write's own ReadyForQuery, even if the transaction stays open.
        self.admitted.retain(|(_, earlier)| *earlier > 0);
        for (_, earlier) in &mut self.admitted {
            *earlier -= 1;
        }
    }

    /// Drops all admissions, because the server has finished everything that it was sent.
    pub(crate) fn synchronized(&mut self) {
        self.admitted.clear();
    }

    pub(crate) fn transaction_ended(&mut self) {
        self.latest = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_statements_reply_does_not_end_the_writing_transaction() {
        let mut writes = UncheckedWrites::default();
        writes.sent(None, 1);
        for (is_idle, remains) in [(true, true), (false, true), (true, false)] {
            writes.ready(is_idle);
            assert_eq!(writes.any(), remains);
        }
    }
}
