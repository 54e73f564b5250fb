//! Tracks the client messages that await a reply, while a session is only relayed.
//!
//! A message is known by its tag byte:
//!
//! * From the client: `Q` Query, `F` FunctionCall, `S` Sync, `P` Parse, `B` Bind, `D` Describe, `E` Execute, `C` Close, `c`
//!   CopyDone and `f` CopyFail.
//! * From the server: `1`, `2` and `3` complete a Parse, Bind and Close. The others are `T` RowDescription, `n` NoData, `C`
//!   CommandComplete, `I` EmptyQueryResponse, `s` PortalSuspended, `E` ErrorResponse, `V` FunctionCallResponse, `G`
//!   CopyInResponse, `W` CopyBothResponse and `Z` ReadyForQuery.

use std::collections::VecDeque;

/// Unanswered messages, oldest first. Only those needed to find statement boundaries are kept.
#[derive(Debug, Default)]
pub struct Pending {
    /// Their tags.
    sent: VecDeque<u8>,
    /// The server is in COPY FROM mode and ignores Sync.
    copying: bool,
    /// After an error, the server discards messages until a Sync that has not been sent yet.
    skipping: bool,
}

impl Pending {
    /// Whether every message has been answered.
    pub fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }

    /// Whether the client must send COPY data.
    pub fn copying(&self) -> bool {
        self.copying
    }

    /// Whether the last unanswered message ends an implicit local transaction, as a Sync, a Query and a FunctionCall do.
    pub fn ends_with_sync(&self) -> bool {
        self.sent.back().is_some_and(|tag| matches!(tag, b'Q' | b'F' | b'S'))
    }

    /// Whether the server discards messages until the next Sync.
    pub fn skipping(&self) -> bool {
        self.skipping
    }

    /// Stops waiting for the client's Sync after an error. Returns whether the server is discarding messages. If so, the caller
    /// must send that Sync and read its reply.
    pub fn give_up(&mut self) -> bool {
        std::mem::take(&mut self.skipping)
    }

    /// The number of unanswered Parse and Close messages, which create or remove a prepared statement or a portal. After an
    /// error, the decrease of this number tells the caller how many of them the server will not carry out.
    pub fn naming(&self) -> usize {
        self.sent.iter().filter(|tag| matches!(**tag, b'P' | b'C')).count()
    }

    /// The number of ReadyForQuery messages that are outstanding.
    pub fn readies(&self) -> usize {
        self.sent.iter().filter(|tag| matches!(**tag, b'Q' | b'F' | b'S')).count()
    }

    /// Records a message that the client has sent.
    pub fn sent(&mut self, tag: u8) {
        self.skipping &= tag != b'S';
        match tag {
            // The server ignores the messages of these two arms, so no reply is awaited.
            _ if self.skipping => {}
            b'S' if self.copying => {}
            b'Q' | b'F' | b'S' | b'P' | b'B' | b'D' | b'E' | b'C' => self.sent.push_back(tag),
            b'c' | b'f' if self.copying => self.copying = false,
            // The server ignores it if the COPY has already failed and been answered.
            b'c' | b'f' if self.sent.is_empty() => {}
            // The COPY has not begun yet. `copy_in` or a ReadyForQuery removes this entry.
            b'c' | b'f' => self.sent.push_back(tag),
            _ => {}
        }
    }

    /// Removes what a message of the server completes.
    pub fn answered(&mut self, tag: u8) {
        match tag {
            b'1' => self.pop(b'P'),
            b'2' => self.pop(b'B'),
            b'3' => self.pop(b'C'),
            // Describe of a statement gets two replies. The second completes it.
            b'T' | b'n' => self.pop(b'D'),
            b'C' | b'I' | b's' => self.pop(b'E'),
            b'E' => {
                // If no message is left, the Sync that ends the skipping has not been sent yet.
                self.skip_to_sync();
                self.skipping = self.sent.is_empty();
            }
            b'V' => {}
            b'G' | b'W' => self.copy_in(),
            b'Z' => {
                // A server that is ready discards nothing. `skipping` may still be set here, by an error that has answered no
                // message of the client.
                self.skipping = false;

                // ReadyForQuery completes everything up to the oldest Query, FunctionCall or Sync.
                while let Some(tag) = self.sent.pop_front() {
                    if matches!(tag, b'Q' | b'F' | b'S') {
                        break;
                    }
                }
                // A CopyDone or CopyFail that follows belongs to a COPY that has failed, and gets no reply.
                while self.sent.front().is_some_and(|tag| matches!(tag, b'c' | b'f')) {
                    self.sent.pop_front();
                }
            }
            _ => {}
        }
    }

    /// Removes the oldest message if it has this tag. The replies inside a Query leave the Query in place.
    fn pop(&mut self, tag: u8) {
        if self.sent.front() == Some(&tag) {
            self.sent.pop_front();
        }
    }

    /// Removes the messages that an error makes the server skip. In the extended protocol, that is everything up to
    /// the next Sync.
    fn skip_to_sync(&mut self) {
        self.copying = false;

        // The server then skips a Query too. An error of a Query itself skips nothing.
        let is_extended = self.sent.front().is_some_and(|tag| b"PBDEC".contains(tag));
        let ends_skip: &[u8] = if is_extended { b"S" } else { b"QFS" };
        while self.sent.front().is_some_and(|tag| !ends_skip.contains(tag)) {
            self.sent.pop_front();
        }
    }

    /// The server has begun a COPY FROM. The oldest message is its Query or Execute, and the client may have sent the
    /// end of the rows already.
    fn copy_in(&mut self) {
        if self.sent.front() == Some(&b'Q') {
            // Remove the end of the rows, which gets no reply of its own.
            let ended = self.sent.iter().position(|t| matches!(t, b'c' | b'f'));
            if let Some(at) = ended {
                self.sent.remove(at);
            }
            self.copying = ended.is_none();
            return;
        }

        // In the extended protocol, the server also ignores each Sync between the Execute and the end of the rows.
        let ended = self.sent.iter().position(|t| matches!(t, b'c' | b'f'));
        let until = ended.unwrap_or(self.sent.len());
        let kept: VecDeque<u8> = self
            .sent
            .iter()
            .enumerate()
            .filter(|(at, tag)| *at == 0 || *at > until || !matches!(tag, b'S' | b'c' | b'f'))
            .map(|(_, tag)| *tag)
            .collect();
        self.sent = kept;
        self.copying = ended.is_none();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(said: &str) -> Pending {
        let mut pending = Pending::default();
        for word in said.split(' ') {
            let (who, tag) = word.split_at(1);
            let tag = tag.as_bytes()[0];
            if who == ">" { pending.sent(tag) } else { pending.answered(tag) }
        }
        pending
    }

    #[test]
    fn a_query_behind_a_failed_message_expects_no_reply() {
        assert!(after(">B >E >Q >S <2 <E <Z").is_empty() && after(">P >F >Q <E").skipping());
        assert_eq!(after(">Q >Q <E <Z").readies(), 1);
    }

    /// COPY messages sent after its error get no reply.
    #[test]
    fn copy_done_after_an_error_expects_no_reply() {
        for said in [
            ">Q <G >d <E <Z >c",
            ">Q <G >d <E >c <Z",
            ">Q >d >c <G <E <Z",
            ">Q <E <Z >d >c",
            ">Q >c <E <Z",
            ">P >B >E >S <1 <2 <G >d <E >c >S <Z",
        ] {
            assert!(after(said).is_empty(), "{said}: {:?}", after(said));
        }
        assert!(!after(">Q <G >d <E >c <Z >Q").is_empty());
        assert!(after(">P >B >E <1 <2 <E >P >B >E").is_empty() && after(">P <E").skipping());
        assert!(!after(">P <E >P >S").is_empty() && !after(">P <E >S <Z").skipping());
        assert!(!after(">P >D <1 <n <E <Z").skipping());
        assert!(!after(">P >S <E").skipping() && !after(">Q <E").skipping());
        assert!(after(">Q <G >d").copying());
        assert!(after(">Q <G >d >c <C <Z").is_empty());
    }
}
