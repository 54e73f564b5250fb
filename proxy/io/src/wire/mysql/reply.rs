//! Finds the end of a server's reply. The tracker inspects only frames that may end a part of it. Rows and
//! column definitions are counted, never decoded.
//!
//! A *frame* is one packet on the wire, with its header. A *payload* is one message, which takes several frames if it has 16 MiB
//! or more. A payload's first byte is its *tag*: 0x00 starts an OK, 0xff an ERR, 0xfe an EOF, and 0xfb a request for a file (LOAD
//! DATA LOCAL).
//!
//! A result set is the number of its columns, their definitions, an EOF, the rows, and another EOF. If the client has negotiated
//! `DEPRECATE_EOF`, the first EOF is missing, and the second is an OK with the tag 0xfe. The status flags at the end
//! of a result say whether another follows. The reply to COM_STMT_PREPARE is an OK, the definitions of the
//! parameters, and those of the columns.

use super::{
    capability::{CURSOR_EXISTS, DEPRECATE_EOF, MORE_RESULTS, OUT_PARAMS},
    changes,
    packet::{HEADER, MAX_PAYLOAD, PayloadReader, header},
};

/// What kind of reply a command has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// None at all.
    Nothing,
    /// OK, ERR, EOF, or one frame of anything (COM_STATISTICS).
    One,
    /// Results of a query: OK, ERR, LOCAL INFILE request, or columns and rows; perhaps several.
    Results,
    /// The reply to COM_STMT_PREPARE.
    Prepared,
    /// Rows of a cursor.
    Rows,
    /// Column definitions up to EOF.
    Fields,
}

/// The outcome of a reply.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Status flags of the last OK or EOF.
    pub status: Option<u16>,
    /// The last ERR's code.
    pub error: Option<u16>,
    /// The last transaction state that an OK has reported: the eight characters of `session_track_transaction_info`.
    pub transaction: Option<[u8; 8]>,
    /// COM_STMT_PREPARE: the statement's id and its number of parameters.
    pub prepared: Option<(u32, u16)>,
    /// At least one frame was seen.
    pub started: bool,
}

/// The tracker's progress, with the number of bytes that can be forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// More must be read.
    More(usize),
    /// The client must now send a file.
    File(usize),
    /// These bytes end the reply.
    End(usize),
    /// The bytes are not a reply of this kind.
    Malformed(&'static str),
}

/// The largest OK or ERR frame that is buffered. They hold only messages and session state.
const INSPECTED_FRAME_LIMIT: usize = 1 << 20;

/// What the tracker expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The first frame of a result: OK, ERR, a request for a file, or the number of columns.
    First,
    /// A reply of one frame.
    Single,
    /// The first frame of the reply to COM_STMT_PREPARE.
    PrepareOk,
    /// Definitions still to come, and what follows them.
    Definitions {
        left: u64,
        then: After,
    },
    /// The EOF after definitions, unless EOF is deprecated.
    DefinitionsEof {
        then: After,
    },
    Rows,
    /// The column definitions that answer COM_FIELD_LIST, up to an EOF.
    FieldList,
    End,
}

/// What follows a list of column or parameter definitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum After {
    Rows,
    /// COM_STMT_PREPARE: the definitions of the result's columns.
    Columns(u64),
    End,
}

/// Follows one reply.
#[derive(Debug)]
pub struct Tracker {
    state: State,
    deprecate_eof: bool,
    /// Remaining payload bytes of a frame that is forwarded without inspection.
    skip: usize,
    /// The next frame continues a payload.
    continued: bool,
    /// These rows are OUT parameters. MySQL does not flag that the procedure's OK follows them.
    out_params: bool,
    /// Rows so far.
    pub rows: u64,
    /// The offset of the last frame that began a payload, in the bytes of the last call of `advance`. After `Progress::End`, the
    /// caller can use it to hold back the final packet.
    pub last: usize,
    /// The offsets of status flags, in the bytes of the last call. With them the caller can change the flags before it forwards
    /// the bytes, for example to hide a transaction that the proxy has begun.
    pub statuses: Vec<usize>,
    /// What is known so far.
    pub outcome: Outcome,
}

impl Tracker {
    /// Starts tracking a reply. `capabilities` are the client's.
    pub fn new(expect: Expect, capabilities: u32) -> Self {
        let state = match expect {
            Expect::Nothing => State::End,
            Expect::One => State::Single,
            Expect::Results => State::First,
            Expect::Prepared => State::PrepareOk,
            Expect::Rows => State::Rows,
            Expect::Fields => State::FieldList,
        };
        let deprecate_eof = capabilities & DEPRECATE_EOF != 0;
        Self {
            state,
            deprecate_eof,
            skip: 0,
            continued: false,
            out_params: false,
            rows: 0,
            last: 0,
            statuses: Vec::new(),
            outcome: Outcome::default(),
        }
    }

    /// Scans the buffered bytes. The caller must consume the counted bytes before the next call.
    pub fn advance(&mut self, bytes: &[u8]) -> Progress {
        let mut at = 0;
        self.statuses.clear();
        loop {
            // Pass the rest of the current frame.
            let step = self.skip.min(bytes.len() - at);
            self.skip -= step;
            at += step;
            if self.skip > 0 {
                return Progress::More(at);
            }
            if self.state == State::End && !self.continued {
                return Progress::End(at);
            }
            if self.state == State::Rows && !self.continued {
                at = self.count_whole_rows(bytes, at);
            }

            // Look at the next frame. One that must be inspected has to arrive completely first.
            let Some((length, _)) = header(&bytes[at..]) else { return Progress::More(at) };
            if self.continued {
                self.continued = length == MAX_PAYLOAD;
                self.skip = HEADER + length;
                continue;
            }
            let body = &bytes[at + HEADER..];
            if length > 0 && body.is_empty() {
                return Progress::More(at);
            }
            let tag = body.first().copied().filter(|_| length > 0);
            if self.must_inspect(tag, length) {
                if length > INSPECTED_FRAME_LIMIT {
                    return Progress::Malformed("an OK or ERR packet over 1 MiB");
                }
                if body.len() < length {
                    return Progress::More(at);
                }
            }
            self.outcome.started = true;
            self.last = at;
            self.continued = length == MAX_PAYLOAD;
            match self.frame(tag, &body[..length.min(body.len())], length) {
                Ok(false) => self.skip = HEADER + length,
                Ok(true) => return Progress::File(at + HEADER + length),
                Err(why) => return Progress::Malformed(why),
            }
        }
    }

    /// Counts the rows from this offset on that have arrived whole, and that cannot be taken for an EOF or ERR because their
    /// first byte is below 0xfe. Returns their end. This is only a fast path: `advance` handles any other row.
    fn count_whole_rows(&mut self, bytes: &[u8], mut at: usize) -> usize {
        while let Some((length @ 1..MAX_PAYLOAD, _)) = header(&bytes[at..])
            && let Some([..0xfe, ..]) = bytes.get(at + HEADER..at + HEADER + length)
        {
            self.outcome.started = true;
            self.rows += 1;
            self.last = at;
            at += HEADER + length;
        }
        at
    }

    /// Resumes after the client has sent its file.
    pub fn file_sent(&mut self) {
        self.state = State::First;
    }

    /// Whether the tracker must read the payload of a frame with this tag and length, and not only count it.
    fn must_inspect(&self, tag: Option<u8>, length: usize) -> bool {
        match self.state {
            State::First | State::Single | State::PrepareOk | State::DefinitionsEof { .. } => true,
            State::Rows | State::FieldList => match tag {
                Some(0xff) => true,
                Some(0xfe) => self.ends_rows(length),
                _ => false,
            },
            State::Definitions { .. } | State::End => false,
        }
    }

    /// Whether a frame with the tag 0xfe ends the rows or definitions. An EOF has less than 9 bytes, and an OK in its place fits
    /// one frame. A row may begin with 0xfe too, but is then at least 16 MiB long.
    fn ends_rows(&self, length: usize) -> bool {
        if self.deprecate_eof && self.state == State::Rows { length < MAX_PAYLOAD } else { length < 9 }
    }

    /// Handles the first frame of a payload. True if the client must send a file.
    fn frame(&mut self, tag: Option<u8>, body: &[u8], length: usize) -> Result<bool, &'static str> {
        if tag == Some(0xff) && !matches!(self.state, State::Definitions { .. }) {
            let code = PayloadReader(&body[1..]).number(2).ok_or("an ERR packet without a code")?;
            self.outcome.error = Some(code as u16);
            self.state = State::End;
            return Ok(false);
        }
        match self.state {
            State::First => return self.first(tag, body),
            State::Single => {
                match tag {
                    Some(0x00) => self.ok(body)?,
                    Some(0xfe) if length < 9 => self.eof(body)?,
                    _ => {}
                }
                self.state = State::End;
            }
            State::PrepareOk => self.prepare_ok(body)?,
            State::Definitions { left: 1, then } => self.after_definitions(then),
            State::Definitions { left, then } => self.state = State::Definitions { left: left - 1, then },
            State::DefinitionsEof { then } => {
                self.eof(body)?;
                let cursor = self.outcome.status.is_some_and(|s| s & CURSOR_EXISTS != 0);
                self.out_params = self.outcome.status.is_some_and(|s| s & OUT_PARAMS != 0);
                match then {
                    // The rows of a cursor come only with COM_STMT_FETCH.
                    After::Rows if cursor => self.result_ended(),
                    then => self.follow(then),
                }
            }
            State::Rows if tag == Some(0xfe) && self.ends_rows(length) => {
                if self.deprecate_eof {
                    self.ok(body)?
                } else {
                    self.eof(body)?
                }
                self.result_ended();
            }
            State::FieldList if tag == Some(0xfe) && self.ends_rows(length) => {
                self.eof(body)?;
                self.state = State::End;
            }
            State::Rows => self.rows += 1,
            State::FieldList | State::End => {}
        }
        Ok(false)
    }

    /// Handles the first frame of a result, unless it is an ERR. True if the client must send a file.
    fn first(&mut self, tag: Option<u8>, body: &[u8]) -> Result<bool, &'static str> {
        match tag {
            Some(0x00) => {
                self.ok(body)?;
                self.result_ended();
            }
            Some(0xfb) => return Ok(true),
            _ => match PayloadReader(body).lenenc() {
                Some(columns @ 1..=65535) => {
                    self.state = State::Definitions { left: columns, then: After::Rows }
                }
                _ => return Err("a result set without a column count"),
            },
        }
        Ok(false)
    }

    /// Goes on to the next result if one follows, and otherwise ends the reply.
    fn result_ended(&mut self) {
        let said = self.outcome.status.is_some_and(|s| s & (MORE_RESULTS | OUT_PARAMS) != 0);
        let more = std::mem::take(&mut self.out_params) || said;
        self.state = if more { State::First } else { State::End };
    }

    fn prepare_ok(&mut self, body: &[u8]) -> Result<(), &'static str> {
        let mut reader = PayloadReader(body);
        let mut read = || Some((reader.byte()?, reader.number(4)?, reader.number(2)?, reader.number(2)?));
        let (_, id, columns, params) = read().ok_or("a truncated reply to COM_STMT_PREPARE")?;
        self.outcome.prepared = Some((id as u32, params as u16));
        self.state = State::End;
        if params > 0 {
            self.state = State::Definitions { left: params, then: After::Columns(columns) };
        } else {
            self.follow(After::Columns(columns));
        }
        Ok(())
    }

    fn after_definitions(&mut self, then: After) {
        if self.deprecate_eof { self.follow(then) } else { self.state = State::DefinitionsEof { then } }
    }

    /// Goes on to what follows a list of definitions.
    fn follow(&mut self, then: After) {
        self.state = match then {
            After::Rows => State::Rows,
            After::Columns(0) | After::End => State::End,
            After::Columns(left) => State::Definitions { left, then: After::End },
        };
    }

    fn ok(&mut self, body: &[u8]) -> Result<(), &'static str> {
        let ok = OkPacket::read(body).ok_or("a short OK packet")?;
        self.outcome.status = Some(ok.status);
        self.outcome.transaction = changes::transaction(body, &ok).or(self.outcome.transaction);
        self.statuses.push(self.last + HEADER + ok.status_at);
        Ok(())
    }

    fn eof(&mut self, body: &[u8]) -> Result<(), &'static str> {
        let mut reader = PayloadReader(body);

        // The tag and the warning count precede the status.
        let status = reader.take(3).and_then(|_| reader.number(2)).ok_or("a short EOF packet")?;
        self.outcome.status = Some(status as u16);
        self.statuses.push(self.last + HEADER + 3);
        Ok(())
    }
}

/// A parsed OK packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OkPacket {
    /// Rows written.
    pub affected: u64,
    /// The first generated AUTO_INCREMENT value.
    pub last_insert_id: u64,
    pub status: u16,
    /// The offset of the status flags in the payload.
    pub status_at: usize,
    pub warnings: u16,
    /// The human-readable part, `Rows matched: 1  Changed: 1  Warnings: 0`.
    pub info: Vec<u8>,
}

impl OkPacket {
    /// Reads an OK payload (also one tagged 0xfe).
    pub fn read(body: &[u8]) -> Option<Self> {
        let mut reader = PayloadReader(body);
        reader.byte()?;
        let affected = reader.lenenc()?;
        let last_insert_id = reader.lenenc()?;
        let status_at = body.len() - reader.0.len();
        let status = reader.number(2)? as u16;
        let warnings = reader.number(2)? as u16;
        // The manual says "rest of packet" for sessions without state tracking; servers send a length all the same.
        let rest = reader.0;
        let info = reader.lenenc_bytes().unwrap_or(rest);
        Some(Self { affected, last_insert_id, status, status_at, warnings, info: info.to_vec() })
    }

    /// The rows an UPDATE matched, changed or not.
    pub fn matched(&self) -> Option<u64> {
        self.info_number(0)
    }

    /// The number with this index among those in the info. The words between them depend on the server's language, so
    /// they are ignored.
    pub fn info_number(&self, at: usize) -> Option<u64> {
        let first = self.info.iter().position(u8::is_ascii_digit)?;
        let digits = self.info[first..]
            .split(|byte| !byte.is_ascii_digit())
            .filter(|digits| !digits.is_empty())
            .nth(at)?;
        std::str::from_utf8(digits).ok()?.parse().ok()
    }
}
