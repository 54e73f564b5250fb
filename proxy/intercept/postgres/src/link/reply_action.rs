//! The reply that each message to the server expects, and what the proxy does with it.
//!
//! The proxy sends its own messages among the client's, so it queues an `Expected` and a `ReplyAction` with each. To *forward* a
//! reply is to give it to the client, and to *keep* it is to hand it to the proxy's own code.
//!
//! A *rewritten* statement is a write or locking read with *extra columns*, from which the proxy captures its rows. The *buffered
//! reply* is that of a read which must pass a check before the client gets it.

/// The expected reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// ParseComplete.
    Parse,
    /// BindComplete.
    Bind,
    /// CloseComplete.
    Close,
    /// ParameterDescription, then as for a portal.
    DescribeStatement,
    /// RowDescription or NoData.
    DescribePortal,
    /// Rows, then CommandComplete, EmptyQueryResponse or PortalSuspended.
    Execute,
    /// EmptyQueryResponse and ReadyForQuery, for the empty Query of `Pipeline::query_nothing`. That Query makes the following
    /// Sync end the batch as it would without the proxy's own messages.
    Nothing,
    /// ReadyForQuery.
    Sync,
}

impl Expected {
    /// Whether the reply ends with ReadyForQuery.
    pub(crate) fn awaits_ready(self) -> bool {
        matches!(self, Self::Nothing | Self::Sync)
    }

    /// Whether a message with this tag, which is its type byte, ends the reply. The variants above name those messages in the
    /// same order.
    pub(crate) fn ends(self, tag: u8) -> bool {
        match self {
            Self::Parse => tag == b'1',
            Self::Bind => tag == b'2',
            Self::Close => tag == b'3',
            // Its ParameterDescription turns it into `DescribePortal` (`Pipeline::run`).
            Self::DescribeStatement => false,
            Self::DescribePortal => matches!(tag, b'T' | b'n'),
            Self::Execute => matches!(tag, b'C' | b'I' | b's'),
            Self::Nothing | Self::Sync => tag == b'Z',
        }
    }
}

/// What to do with a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyAction {
    /// Forward it.
    Pass,
    /// Forward it without notices.
    PassWithoutNotices,
    /// Drop it.
    Drop,
    /// Drop it, but forward an error.
    DropUnlessError,
    /// Drop it, but forward errors and notices. The client's own text is being parsed or planned.
    DropExceptDiagnostics,
    /// Drop it, but forward an error as the reply to the client's COMMIT.
    Commits,
    /// Forward a RowDescription, but not NoData.
    DropNoData,
    /// Like `DropNoData`, but the RowDescription is forwarded only once the statement has produced a result. That imitates a
    /// simple Query, in which the server describes the rows of a write only after it has run. A write that fails there gives an
    /// error without a RowDescription.
    Withhold,
    /// Forward the RowDescription of a rewritten statement without the extra columns, or NoData for a write that has no others.
    DescribeRewritten {
        /// The number of tables of a locking read, or 0 for a write.
        reads: usize,
    },
    /// Keep the description of a statement for the proxy, but forward an error.
    KeepDescription,
    /// Give the client a ParseComplete in place of a statement's description, and forward an error. The proxy has sent that
    /// Describe instead of the client's Parse (`super::withheld_parse`).
    AnswerParse,
    /// Keep its rows for the proxy.
    Keep,
    /// Keep only this many of the last values of its rows. The others are the client's own, and may be large.
    KeepLast(usize),
    /// Keep the row of the query that the proxy queues before a read. Its first value is the session's `atone.isolation`. If that
    /// is a valid level other than `read_committed`, the read needs no check, so the `Hold` behind it acts as `Pass`.
    Gate,
    /// Make it the buffered reply, which the client gets only once the read is checked.
    Hold,
    /// Keep its rows for the proxy, together with the buffered reply.
    KeepWithHeld,
    /// Keep the extra columns of a rewritten statement's rows, and forward the client's own.
    Capture {
        /// The index of the statement among the pipeline's captured ones.
        write: usize,
        /// The row limit of this Execute, or 0 for all rows.
        limit: usize,
        /// The number of tables of a locking read, or 0 for a write.
        reads: usize,
    },
}

impl ReplyAction {
    /// Whether the client gets the notices that come with it.
    pub(crate) fn forwards_notices(self) -> bool {
        matches!(self, Self::Pass | Self::DropExceptDiagnostics | Self::Capture { .. })
    }

    /// Whether this is the Execute of a COMMIT or SET CONSTRAINTS that the proxy runs for the client.
    pub(crate) fn runs_deferred_triggers(self, expected: Expected) -> bool {
        expected == Expected::Execute && matches!(self, Self::Commits | Self::DropUnlessError)
    }

    /// Whether the client sees nothing of it, not even an error.
    pub(crate) fn is_ours(self) -> bool {
        matches!(self, Self::Drop | Self::Keep | Self::KeepLast(_) | Self::Gate | Self::KeepWithHeld)
    }
}
