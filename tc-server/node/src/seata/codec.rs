//! Seata's wire format: frame version 1 with the default codec. Big-endian, and without I/O.
//!
//! Seata is another system for global transactions, whose clients can use this coordinator. A client acts as a *transaction
//! manager* (TM), which begins and decides transactions, or as a *resource manager* (RM), which registers and finishes branches.
//! A *resource* is usually a database. *Phase two* is the commit or rollback of a branch after the decision, which the
//! coordinator asks of an RM with a `Command`.
//!
//! A frame's head has 16 bytes: the magic number with the version (3), the frame's length (4), the head's length (2), the kind of
//! frame, the codec and the compressor (1 each), and the id (4). The body begins with the type of its message. A *merged* request
//! packs several requests into one frame.

/// The length of a frame's fixed head.
const HEAD: usize = 16;
const MAGIC: [u8; 3] = [0xda, 0xda, 1];
const DEFAULT_CODEC: u8 = 1;
const NO_COMPRESSION: u8 = 0;
/// Seata's own limit.
pub(crate) const MAX_FRAME: usize = 8 << 20;

/// The kinds of frame.
const REQUEST: u8 = 0;
const RESPONSE: u8 = 1;
const ONE_WAY: u8 = 2;
const PING: u8 = 3;
const PONG: u8 = 4;

/// The types of request. That of the response is one higher.
pub(crate) mod kind {
    pub(crate) const BEGIN: u16 = 1;
    pub(crate) const COMMIT_BRANCH: u16 = 3;
    pub(crate) const ROLL_BACK_BRANCH: u16 = 5;
    pub(crate) const COMMIT: u16 = 7;
    pub(crate) const ROLLBACK: u16 = 9;
    pub(crate) const REGISTER: u16 = 11;
    pub(crate) const REPORT: u16 = 13;
    pub(crate) const STATUS: u16 = 15;
    pub(crate) const SAGA_REPORT: u16 = 17;
    pub(crate) const LOCK_QUERY: u16 = 21;
    pub(crate) const MERGED: u16 = 59;
    pub(crate) const HELLO_TM: u16 = 101;
    pub(crate) const HELLO_RM: u16 = 103;
    pub(crate) const PURGE: u16 = 111;
    /// The response to some of the requests in a merged one.
    pub(crate) const BATCH: u16 = 121;
}

/// Why a frame cannot be read. The connection must close.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("not a Seata frame of version 1; set transport.protocol = seata in a client from 1.4 to 2.6")]
    Protocol,
    #[error("a frame of {0} bytes is too large")]
    TooLarge(usize),
    /// Holds the frame's id.
    #[error("unsupported codec; set transport.serialization = seata and transport.compressor = none")]
    Codec(u32),
    #[error("unsupported message type {0}")]
    Type(u16),
    #[error("malformed frame")]
    Malformed,
}

/// A frame from a client.
#[derive(Debug, PartialEq)]
pub(crate) struct Frame {
    pub id: u32,
    /// Its length on the wire.
    pub length: usize,
    pub message: Message,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Message {
    Ping,
    Hello(Hello),
    Request(Request),
    /// Several requests, with an id for each or for none.
    Merged(Vec<Request>, Vec<u32>),
    /// The response to phase two, as Seata's code for the branch's new status. Its error text is dropped, because it may quote a
    /// URL with its password, or rows.
    BranchStatus(u8),
}

/// The registration of a transaction manager (TM) or resource manager (RM).
#[derive(Debug, PartialEq)]
pub(crate) struct Hello {
    /// `kind::HELLO_TM` or `kind::HELLO_RM`.
    pub kind: u16,
    pub version: String,
    pub application: String,
    pub group: String,
    /// The resource ids of an RM, separated by commas.
    pub resources: String,
}

/// A client's request. The string of `Commit`, `Rollback` and `Status` is the xid.
///
/// `LockQuery` asks whether keys are free, and takes no lock. `Report` gives the outcome of a branch's local work. `SagaReport`
/// belongs to Seata's saga mode, and is read only to be refused.
#[derive(Debug, PartialEq)]
pub(crate) enum Request {
    Begin { timeout_ms: i32, name: String },
    Commit(String),
    Rollback(String),
    Status(String),
    SagaReport,
    Register(Branch),
    LockQuery(Branch),
    Report { xid: String, branch: u64, status: u8, data: String },
}

/// A branch that is registered, or whose keys are queried.
#[derive(Debug, PartialEq)]
pub(crate) struct Branch {
    pub xid: String,
    /// Seata's code for the branch's mode: 0 for AT (with an undo record), 1 for TCC (try, confirm, cancel) and 3 for XA.
    pub mode: u8,
    pub resource: String,
    /// The rows to lock, such as `stock:1,2`. See `names::lock_keys`.
    pub keys: String,
    /// The client's own data, which it gets back in phase two.
    pub data: String,
}

/// A failed request: Seata's error code, and a message.
pub(crate) type Failure = (u8, String);

pub(crate) enum Response {
    Begun(Result<String, Failure>),
    /// The type of the request, and the global status. Clients act on the status even after a failure.
    Status(u16, u8, Option<Failure>),
    Registered(Result<u64, Failure>),
    Reported(Result<(), Failure>),
    /// The answer to a lock query: whether no other transaction holds the keys.
    Free(Result<bool, Failure>),
}

/// A request to a client. `Finish` runs phase two of a branch, which is a commit or a rollback.
pub(crate) enum Command {
    Finish {
        commit: bool,
        xid: String,
        branch: u64,
        mode: u8,
        resource: String,
        data: String,
    },
    /// Deletes old undo records.
    Purge {
        resource: String,
        days: i16,
    },
}

type Decoded<T> = Result<T, DecodeError>;

/// Reads the first frame, which may have `limit` bytes. `None` if it is incomplete.
pub(crate) fn decode(bytes: &[u8], limit: usize) -> Decoded<Option<Frame>> {
    if bytes.iter().zip(MAGIC).any(|(byte, magic)| *byte != magic) {
        return Err(DecodeError::Protocol);
    }
    let Some(mut head) = bytes.get(MAGIC.len()..HEAD).map(FrameReader) else { return Ok(None) };
    let length = head.u32()? as usize;
    let head_length = usize::from(head.u16()?);
    let [frame_kind, codec, compression] = head.array()?;
    let id = head.u32()?;
    if length > limit {
        return Err(DecodeError::TooLarge(length));
    }
    if !(HEAD..=length).contains(&head_length) {
        return Err(DecodeError::Malformed);
    }
    let Some(mut body) = bytes.get(head_length..length).map(FrameReader) else { return Ok(None) };
    let message = match frame_kind {
        PING => Message::Ping,
        _ if codec != DEFAULT_CODEC || compression != NO_COMPRESSION => return Err(DecodeError::Codec(id)),
        REQUEST | ONE_WAY => body.message()?,
        RESPONSE => body.branch_status()?,
        _ => return Err(DecodeError::Malformed),
    };
    Ok(Some(Frame { id, length, message }))
}

/// The bytes of a frame that have not been read yet.
struct FrameReader<'a>(&'a [u8]);

impl FrameReader<'_> {
    fn array<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk().ok_or(DecodeError::Malformed)?;
        self.0 = rest;
        Ok(*first)
    }

    fn u8(&mut self) -> Decoded<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Decoded<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Decoded<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Decoded<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn utf8(&mut self, length: usize) -> Decoded<String> {
        let bytes = self.0.split_off(..length).ok_or(DecodeError::Malformed)?;
        String::from_utf8(bytes.to_vec()).map_err(|_| DecodeError::Malformed)
    }

    /// A string with a length of two bytes. That of `long_text` has four.
    fn text(&mut self) -> Decoded<String> {
        self.u16().and_then(|length| self.utf8(length.into()))
    }

    fn long_text(&mut self) -> Decoded<String> {
        self.u32().and_then(|length| self.utf8(length as usize))
    }

    fn message(&mut self) -> Decoded<Message> {
        Ok(match self.u16()? {
            kind @ (kind::HELLO_TM | kind::HELLO_RM) => {
                let version = self.text()?;
                let application = self.text()?;
                let group = self.text()?;
                let _extra = self.text()?;
                let resources = if kind == kind::HELLO_RM { self.long_text()? } else { String::new() };
                Message::Hello(Hello { kind, version, application, group, resources })
            }
            kind::MERGED => {
                let _length = self.u32()?;
                let count = self.u16()?;
                let requests = (0..count).map(|_| self.u16().and_then(|kind| self.request(kind)));
                let requests = requests.collect::<Decoded<_>>()?;

                // Some clients append an id for each request.
                let id_count = if self.0.is_empty() { 0 } else { count };
                let ids = (0..id_count).map(|_| self.u32()).collect::<Decoded<_>>()?;
                Message::Merged(requests, ids)
            }
            kind => Message::Request(self.request(kind)?),
        })
    }

    fn request(&mut self, kind: u16) -> Decoded<Request> {
        Ok(match kind {
            kind::BEGIN => Request::Begin { timeout_ms: self.u32()?.cast_signed(), name: self.text()? },
            kind::COMMIT => Request::Commit(self.xid()?),
            kind::ROLLBACK => Request::Rollback(self.xid()?),
            kind::STATUS => Request::Status(self.xid()?),
            kind::SAGA_REPORT => {
                let _xid = self.xid()?;
                let _status = self.u8()?;
                Request::SagaReport
            }
            kind::REGISTER => Request::Register(self.branch()?),
            kind::LOCK_QUERY => Request::LockQuery(self.branch()?),
            kind::REPORT => {
                let xid = self.text()?;
                let branch = self.u64()?;
                let status = self.u8()?;
                let _resource = self.text()?;
                let data = self.long_text()?;
                let _mode = self.u8()?;
                Request::Report { xid, branch, status, data }
            }
            other => return Err(DecodeError::Type(other)),
        })
    }

    fn xid(&mut self) -> Decoded<String> {
        let xid = self.text()?;
        let _extra = self.text()?;
        Ok(xid)
    }

    fn branch(&mut self) -> Decoded<Branch> {
        Ok(Branch {
            xid: self.text()?,
            mode: self.u8()?,
            resource: self.text()?,
            keys: self.long_text()?,
            data: self.long_text()?,
        })
    }

    /// Reads a client's response to phase two.
    fn branch_status(&mut self) -> Decoded<Message> {
        let kind = self.u16()?;
        let request_kind = kind.wrapping_sub(1);
        if !matches!(request_kind, kind::COMMIT_BRANCH | kind::ROLL_BACK_BRANCH) {
            return Err(DecodeError::Type(kind));
        }

        // The result 0 is a failure, and is followed by its message.
        if self.u8()? == 0 {
            self.text()?;
        }
        let _code = self.u8()?;
        let _xid = self.text()?;
        let _branch = self.u64()?;
        self.u8().map(Message::BranchStatus)
    }
}

/// Encoded frames that wait to be sent.
#[derive(Default)]
pub(crate) struct Writer(pub Vec<u8>);

impl Writer {
    fn put(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    fn u16(&mut self, number: u16) -> &mut Self {
        self.put(&number.to_be_bytes())
    }

    fn text(&mut self, text: &str) -> &mut Self {
        let length = text.len().min(i16::MAX as usize);
        self.u16(length as u16).put(&text.as_bytes()[..length])
    }

    /// Writes a length in four bytes, and then the content. The length is that of the content plus `extra`.
    fn sized(&mut self, extra: usize, content: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        // Leave room for the length, which is known only once the content is written.
        self.put(&[0; 4]);
        let start = self.0.len();
        content(self);
        let length = self.0.len() - start + extra;
        self.0[start - 4..start].copy_from_slice(&(length as u32).to_be_bytes());
        self
    }

    fn frame(&mut self, kind: u8, id: u32, body: impl FnOnce(&mut Self) -> &mut Self) {
        // The frame's length includes the magic number and its own four bytes.
        self.put(&MAGIC).sized(MAGIC.len() + 4, |out| {
            body(out.u16(HEAD as u16).put(&[kind, DEFAULT_CODEC, NO_COMPRESSION]).put(&id.to_be_bytes()))
        });
    }

    /// Writes the start of a response: its type, 1 for success or 0 with a message, and the error code.
    fn result(&mut self, request: u16, failure: Option<&Failure>) -> &mut Self {
        match failure {
            None => self.u16(request + 1).put(&[1, 0]),
            Some((code, message)) => self.u16(request + 1).put(&[0]).text(message).put(&[*code]),
        }
    }

    fn body(&mut self, response: &Response) -> &mut Self {
        match response {
            Response::Begun(xid) => {
                self.result(kind::BEGIN, xid.as_ref().err()).text(xid.as_deref().unwrap_or_default()).text("")
            }
            Response::Status(request, status, failure) => {
                self.result(*request, failure.as_ref()).put(&[*status])
            }
            Response::Registered(id) => {
                self.result(kind::REGISTER, id.as_ref().err()).put(&id.as_ref().unwrap_or(&0).to_be_bytes())
            }
            Response::Reported(result) => self.result(kind::REPORT, result.as_ref().err()),
            Response::Free(free) => {
                self.result(kind::LOCK_QUERY, free.as_ref().err()).u16((*free == Ok(true)).into())
            }
        }
    }

    pub(crate) fn pong(&mut self, id: u32) {
        self.frame(PONG, id, |out| out);
    }

    /// Answers a hello. A refusal has no message field, so its reason takes the place of the version, which clients log.
    pub(crate) fn hello(&mut self, id: u32, kind: u16, version: Result<&str, &str>) {
        let (Ok(text) | Err(text)) = version;
        self.frame(RESPONSE, id, |out| out.u16(kind + 1).put(&[version.is_ok().into()]).text(text));
    }

    pub(crate) fn response(&mut self, id: u32, response: &Response) {
        self.frame(RESPONSE, id, |out| out.body(response));
    }

    /// Answers all requests of a merged one, in their order.
    pub(crate) fn merged(&mut self, id: u32, responses: &[Response]) {
        self.frame(RESPONSE, id, |out| {
            out.u16(kind::MERGED + 1)
                .sized(0, |out| responses.iter().fold(out.u16(responses.len() as u16), Self::body))
        });
    }

    /// Answers one request of a merged one. `id` is that of the frame, and `part` that of the single request.
    pub(crate) fn part(&mut self, id: u32, part: u32, response: &Response) {
        self.frame(RESPONSE, id, |out| {
            out.u16(kind::BATCH).sized(0, |out| out.u16(1).body(response).put(&part.to_be_bytes()))
        });
    }

    pub(crate) fn command(&mut self, id: u32, command: &Command) {
        match command {
            Command::Finish { commit, xid, branch, mode, resource, data } => self.frame(REQUEST, id, |out| {
                out.u16(if *commit { kind::COMMIT_BRANCH } else { kind::ROLL_BACK_BRANCH });
                out.text(xid).put(&branch.to_be_bytes()).put(&[*mode]).text(resource);
                out.sized(0, |out| out.put(data.as_bytes()))
            }),
            Command::Purge { resource, days } => {
                self.frame(ONE_WAY, id, |out| {
                    // The 0 is the mode AT, and `days` is the age up to which records are kept.
                    out.u16(kind::PURGE).put(&[0]).text(resource).put(&days.to_be_bytes())
                });
            }
        }
    }
}
