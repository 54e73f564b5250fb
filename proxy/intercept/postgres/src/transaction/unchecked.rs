//! Local writes that run without a lock check. A transaction that has one cannot join a global transaction any more.
//!
//! The relay forwards messages ahead of their replies. So each write is stored with the number of ReadyForQuery messages that still
//! belong to earlier statements.
//!
//! A write is *admitted* if it may skip the check because no global transaction has used its tables lately.

use atone_proxy_isolation::enlistment::Unchecked;

#[derive(Default)]
pub(crate) struct UncheckedWrites {
    /// For the last such write of the open local transaction: the number of ReadyForQuery messages that precede its own.
    latest: Option<usize>,
    /// The admissions of the writes that the server may still be running, each with that number.
    admitted: Vec<(Unchecked, usize)>,
}

impl UncheckedWrites {
    /// Whether the open local transaction may have one.
    pub(crate) fn any(&self) -> bool {
        self.latest.is_some()
    }

    /// Records a possible write, sent while `earlier` ReadyForQuery messages were outstanding.
    pub(crate) fn sent(&mut self, admitted: Option<Unchecked>, earlier: usize) {
        self.latest = Some(earlier);
        self.admitted.extend(admitted.map(|admitted| (admitted, earlier)));
    }

    /// A ReadyForQuery has arrived in the relay.
    pub(crate) fn ready(&mut self, is_idle: bool) {
        self.latest =
            self.latest.filter(|earlier| *earlier > 0 || !is_idle).map(|earlier| earlier.saturating_sub(1));
        self.admitted.retain_mut(|(_, earlier)| earlier.checked_sub(1).map(|left| *earlier = left).is_some());
    }

    /// The server has finished everything that it was sent.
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
