//! What a message to the server asks for, and what becomes of its answer.

/// What a message asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// ParseComplete.
    Parse,
    /// BindComplete.
    Bind,
    /// CloseComplete.
    Close,
    /// ParameterDescription, then as a portal.
    DescribeStatement,
    /// RowDescription or NoData.
    DescribePortal,
    /// Rows, and how it ended.
    Execute,
    /// Of a simple Query of ours: EmptyQueryResponse and ReadyForQuery.
    Nothing,
    /// ReadyForQuery.
    Sync,
}

impl Expected {
    /// Does ReadyForQuery end its answer?
    pub fn awaits_ready(self) -> bool {
        matches!(self, Self::Nothing | Self::Sync)
    }

    /// Does this message end its answer?
    pub fn ends(self, tag: u8) -> bool {
        match self {
            Self::Parse => tag == b'1',
            Self::Bind => tag == b'2',
            Self::Close => tag == b'3',
            Self::DescribeStatement => false,
            Self::DescribePortal => matches!(tag, b'T' | b'n'),
            Self::Execute => matches!(tag, b'C' | b'I' | b's'),
            Self::Nothing | Self::Sync => tag == b'Z',
        }
    }
}

/// What becomes of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplyAction {
    /// The client gets it.
    Pass,
    /// The client gets it, without notices.
    Silently,
    /// Nobody needs it.
    Drop,
    /// Nobody needs it, but an error is the client's.
    DropUnlessError,
    /// The same, and so are notices: the client's own text is parsed.
    DropUnlessSaid,
    /// The same, and an error is the answer to the client's COMMIT.
    Commits,
    /// The client gets a description of rows, but not that there are none.
    DropNoData,
    /// The same, once the statement has run.
    Withhold,
    /// Its rows are kept.
    Keep,
    /// The same; its first value says whether the next one is held back or passed.
    Gate,
    /// What the client gets if it turns out to be committed.
    Hold,
    /// Its rows are kept beside what is held back.
    Behind,
    /// The rows of a write with our columns: ours are kept, the client gets its own.
    Capture {
        /// Which write.
        write: usize,
        /// So many rows the client wants now; 0 is all.
        most: usize,
        /// It is a read that locks rows of so many tables; 0: a write.
        reads: usize,
    },
}

impl ReplyAction {
    /// Does the client hear the notices that come with it?
    pub fn forwards_notices(&self) -> bool {
        matches!(self, Self::Pass | Self::DropUnlessSaid | Self::Capture { .. })
    }

    /// Is it the answer to a question of ours, whatever it says?
    pub fn is_ours(&self) -> bool {
        matches!(self, Self::Drop | Self::Keep | Self::Gate | Self::Behind)
    }
}
