//! Recovery from an error. As on the server, the client's messages are skipped from the error to the next Sync.
//!
//! An error may also arise while no statement runs that could report it. It is then *deferred* to the client's next message.
//!
//! The server's transaction is *poisoned* if the proxy has made it fail on purpose. Most methods of `Recovery` are named after
//! the event that they record.

/// What remains to be done about the error.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Skipping {
    /// The error has kept a COMMIT from running. Unlike a skipped statement, that must still end the transaction.
    refuses_commit: bool,
    /// The proxy has made the server's transaction fail, and has sent no Sync since.
    poisoned: bool,
}

/// An error that waits for the client's next message.
struct Deferred {
    /// The ErrorResponse.
    response: Vec<u8>,
    /// The error is reported even if that message is a Sync.
    at_sync: bool,
}

/// The session's state after an error. Both fields are `None` while there is none.
#[derive(Default)]
pub(crate) struct Recovery {
    skipping: Option<Skipping>,
    deferred: Option<Deferred>,
}

impl Recovery {
    pub(crate) fn is_skipping(&self) -> bool {
        self.skipping.is_some()
    }

    /// Whether the server waits for a Sync because the proxy has made its transaction fail.
    pub(crate) fn is_poisoned(&self) -> bool {
        self.skipping.is_some_and(|skipping| skipping.poisoned)
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    /// A message has failed.
    pub(crate) fn failed(&mut self) {
        self.skipping.get_or_insert_default();
    }

    /// A check that precedes the commit has failed.
    pub(crate) fn commit_refused(&mut self) {
        self.skipping.get_or_insert_default().refuses_commit = true;
    }

    /// The proxy has made the server's transaction fail.
    pub(crate) fn poisoned(&mut self) {
        self.skipping.get_or_insert_default().poisoned = true;
    }

    /// The proxy has queued a Sync. The client's messages are still skipped until its own.
    pub(crate) fn sync_sent(&mut self) {
        self.skipping.iter_mut().for_each(|skipping| skipping.poisoned = false);
    }

    /// The client's COMMIT was skipped. Returns whether the transaction must end anyway.
    pub(crate) fn commit_skipped(&mut self) -> bool {
        self.skipping.as_mut().is_some_and(|skipping| std::mem::take(&mut skipping.refuses_commit))
    }

    /// The client's Sync has been answered, or the proxy has undone an error of its own.
    pub(crate) fn resumed(&mut self) {
        self.skipping = None;
    }

    /// The implicit transaction has failed after the client got its last ReadyForQuery. The client's next message gets
    /// `response`. Such a transaction outlasts a ReadyForQuery if the client has sent a simple Query after Executes, without a
    /// Sync between them.
    ///
    /// `at_sync` says that a Sync gets the error too. It is set if the proxy has rolled back the local transaction, because its
    /// global one is rolling back. It is not set for an error of the server, which would itself have answered a lone Sync with
    /// success.
    pub(crate) fn deferred(&mut self, response: Vec<u8>, at_sync: bool) {
        self.deferred = Some(Deferred { response, at_sync });
    }

    /// A message has arrived. Returns the deferred error if this message gets it. `is_known`: whether the statement of a Bind exists.
    pub(crate) fn message_received(&mut self, tag: u8, is_known: impl FnOnce() -> bool) -> Option<Vec<u8>> {
        // Parse, Bind, Describe, Execute, Query and FunctionCall get the error. A Sync gets it only with `at_sync`.
        let gets_it = |deferred: &mut Deferred| {
            matches!(tag, b'P' | b'B' | b'D' | b'E' | b'Q' | b'F') || tag == b'S' && deferred.at_sync
        };
        let Deferred { response, at_sync } = self.deferred.take_if(gets_it)?;

        // An error of the server (no `at_sync`) is dropped at the Bind of an unknown statement. The server answers that with an
        // error of its own, which also ends the transaction.
        let gets_other_error = tag == b'B' && !at_sync && !is_known();
        if gets_other_error { None } else { Some(response) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_leads_to_its_state() {
        let skipping = |refuses_commit, poisoned| Some(Skipping { refuses_commit, poisoned });
        let events: [(fn(&mut Recovery), _); 7] = [
            (Recovery::sync_sent, None),
            (Recovery::failed, skipping(false, false)),
            (Recovery::commit_refused, skipping(true, false)),
            (Recovery::poisoned, skipping(true, true)),
            (Recovery::sync_sent, skipping(true, false)),
            (|recovery| assert!(recovery.commit_skipped()), skipping(false, false)),
            (Recovery::resumed, None),
        ];
        let mut recovery = Recovery::default();
        for (step, (event, expected)) in events.into_iter().enumerate() {
            event(&mut recovery);
            assert_eq!(recovery.skipping, expected, "step {step}");
        }
    }

    #[test]
    fn a_deferred_error_goes_to_the_next_statement() {
        for (tag, at_sync, is_reported, stays) in [
            (b'Q', false, true, false),
            (b'S', false, false, true),
            (b'S', true, true, false),
            (b'C', true, false, true),
            (b'B', false, false, false),
            (b'B', true, true, false),
        ] {
            let mut recovery = Recovery::default();
            recovery.deferred(Vec::new(), at_sync);
            let reported = recovery.message_received(tag, || false);
            assert_eq!(
                (reported.is_some(), recovery.has_deferred()),
                (is_reported, stays),
                "{}",
                tag as char
            );
        }
    }
}
