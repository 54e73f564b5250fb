//! A raw PostgreSQL client. It authenticates, sends exactly what it is given, and returns every message unchanged.
//! After [`Raw::begin_global`], it adds a tag to each statement.

use super::message::{self, Message};
use crate::form::Form;
use crate::{Context, Failure, Result, wait};
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// Version 3.0 of the protocol.
const PROTOCOL: u32 = 3 << 16;
const CANCEL: [u8; 4] = 80_877_102_u32.to_be_bytes();

/// An authenticated connection.
pub struct Raw {
    port: u16,
    reader: BufReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
    /// The process id and secret key for a cancel request.
    key: Vec<u8>,
    /// Output that is buffered until the next receive. `None`: output is sent at once.
    gathered: Option<Vec<u8>>,
    /// The tag of its statements.
    xid: Option<String>,
    /// The messages from AuthenticationOk to the first ReadyForQuery.
    pub greeting: Vec<Message>,
}

impl Raw {
    /// Authenticates by password, without TLS. `parameters` go into the startup packet.
    pub async fn connect(
        port: u16,
        user: (&str, &str),
        database: &str,
        parameters: &[(&str, &str)],
    ) -> Result<Self> {
        Self::connect_by(PROTOCOL, port, user, database, parameters).await
    }

    /// Like `connect`, with this protocol version.
    pub async fn connect_by(
        protocol: u32,
        port: u16,
        user: (&str, &str),
        database: &str,
        parameters: &[(&str, &str)],
    ) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.or_fail(format!("port {port}"))?;
        stream.set_nodelay(true).or_fail("a socket")?;
        let (reader, writer) = stream.into_split();
        let reader = BufReader::new(reader);
        let mut raw =
            Self { port, reader, writer, key: Vec::new(), gathered: None, xid: None, greeting: Vec::new() };
        let mut startup = protocol.to_be_bytes().to_vec();
        startup.extend(message::texts(&["user", user.0, "database", database]));
        parameters.iter().for_each(|(name, value)| startup.extend(message::texts(&[name, value])));
        startup.push(0);
        raw.send(&message::first(&startup)).await?;
        raw.authenticate(user.1).await?;
        let rest = raw.until(b'Z').await?;
        raw.greeting.extend(rest);
        let key = raw.greeting.iter().find(|message| message.kind == b'K');
        raw.key = key.or_fail("no BackendKeyData came")?.body.clone();
        Ok(raw)
    }

    async fn authenticate(&mut self, password: &str) -> Result<()> {
        let mut scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
        loop {
            let message = self.receive().await?;
            if message.kind == b'E' {
                return Err(Failure::new(format!("authentication: {message}")));
            }
            if message.kind == b'v' {
                // NegotiateProtocolVersion: the version and options that the server does not support.
                self.greeting.push(message);
                continue;
            }
            let (code, rest) = message.body.split_first_chunk::<4>().or_fail("a short message")?;
            match (message.kind, u32::from_be_bytes(*code)) {
                (b'R', 0) => return Ok(()),
                (b'R', 10) => {
                    let first = scram.message();
                    let length = u32::try_from(first.len()).or_fail("SCRAM")?.to_be_bytes();
                    let body = [&message::texts(&[SCRAM_SHA_256])[..], &length, first].concat();
                    self.send(&message::message(b'p', &body)).await?;
                }
                (b'R', 11) => {
                    scram.update(rest).or_fail("SCRAM")?;
                    let answer = message::message(b'p', scram.message());
                    self.send(&answer).await?;
                }
                (b'R', 12) => scram.finish(rest).or_fail("SCRAM")?,
                _ => return Err(Failure::new(format!("authentication: {message}"))),
            }
        }
    }

    /// Buffers output until the next receive, and then sends it in one write, as drivers do.
    pub fn gathering(self) -> Self {
        Self { gathered: Some(Vec::new()), ..self }
    }

    /// Creates a global transaction without binding the session, and returns its xid.
    pub async fn begin_global(&mut self) -> Result<String> {
        self.xid = None;
        let xid = self.value(&Form::Tags.begin("", 600_000)).await?;
        self.xid = Some(xid.clone());
        Ok(xid)
    }

    /// Like [`Self::begin_global`], for a transaction that may commit after a failed write.
    pub async fn begin_global_not_strict(&mut self) -> Result<String> {
        self.xid = None;
        let xid = self.value(crate::form::CREATE_NOT_STRICT).await?;
        self.xid = Some(xid.clone());
        Ok(xid)
    }

    /// Commits the transaction of [`Self::begin_global`], and returns its status.
    pub async fn commit_global(&mut self) -> Result<String> {
        let xid = self.xid.take().or_fail("no global transaction has begun")?;
        self.value(&Form::Tags.decide(true, &xid)).await
    }

    /// Rolls the transaction of [`Self::begin_global`] back, and returns its final status.
    pub async fn roll_back_global(&mut self) -> Result<String> {
        let xid = self.xid.take().or_fail("no global transaction has begun")?;
        let deadline = wait::Deadline::new();
        loop {
            let status = self.value(&Form::Tags.decide(false, &xid)).await?;
            if status != "rolling_back" || deadline.is_over() {
                return Ok(status);
            }
        }
    }

    fn tagged(&self, sql: &str) -> String {
        match &self.xid {
            Some(xid) => Form::Tags.statement(sql, xid),
            None => sql.to_owned(),
        }
    }

    /// Sends a simple Query, without waiting for its response.
    pub async fn send_query(&mut self, sql: &str) -> Result<()> {
        self.write(&message::message(b'Q', &message::texts(&[&self.tagged(sql)]))).await
    }

    /// Sends bytes. They get no tag, so this fails after [`Self::begin_global`].
    pub async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        if self.xid.is_some() {
            return Err(Failure::new("raw bytes would run outside the global transaction"));
        }
        self.write(bytes).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if let Some(gathered) = &mut self.gathered {
            gathered.extend(bytes);
            return Ok(());
        }
        self.writer.write_all(bytes).await.or_fail("sending")
    }

    /// The server's next message. Fails after `wait::TIMEOUT`.
    pub async fn receive(&mut self) -> Result<Message> {
        tokio::time::timeout(wait::TIMEOUT, self.read()).await.or_fail("no message came")?
    }

    async fn read(&mut self) -> Result<Message> {
        if let Some(gathered) = self.gathered.as_mut().map(std::mem::take) {
            self.writer.write_all(&gathered).await.or_fail("sending")?;
        }
        let mut header = [0; 5];
        self.reader.read_exact(&mut header).await.or_fail("receiving")?;
        let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]);
        let length = usize::try_from(length).or_fail("a length")?.checked_sub(4).or_fail("a length")?;
        let mut body = vec![0; length];
        self.reader.read_exact(&mut body).await.or_fail("receiving")?;
        Ok(Message { kind: header[0], body })
    }

    /// All messages up to one of this kind.
    pub async fn until(&mut self, kind: u8) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        loop {
            let message = match self.receive().await {
                Ok(message) => message,
                Err(error) => {
                    let seen = message::line(&messages);
                    return Err(Failure::new(format!(
                        "waiting for {:?}: {error}, after: {seen}",
                        char::from(kind)
                    )));
                }
            };
            let last = message.kind == kind;
            messages.push(message);
            if last {
                return Ok(messages);
            }
        }
    }

    /// Sends a simple Query and returns the whole response.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Message>> {
        self.send_query(sql).await?;
        self.until(b'Z').await
    }

    /// Runs a statement without parameters as drivers do: Parse and Describe, then Bind and Execute with this result
    /// format.
    pub async fn prepared(&mut self, sql: &str, format: i16) -> Result<Vec<Message>> {
        let sync = message::message(b'S', b"");
        let prepare =
            [message::parse("", &self.tagged(sql), &[]), message::name(b'D', b'S', ""), sync.clone()]
                .concat();
        self.write(&prepare).await?;
        let mut answers = self.until(b'Z').await?;
        if !answers.iter().any(|answer| answer.kind == b'E') {
            let run = [message::bind("", "", &[], &[format]), message::execute("", 0), sync].concat();
            self.write(&run).await?;
            answers.extend(self.until(b'Z').await?);
        }
        Ok(answers)
    }

    /// The only value of the only row that a statement returns. A server error becomes a failure. A rollback of the
    /// session's own transaction is repeated until its status is final.
    pub async fn one(&mut self, sql: &str) -> Result<String> {
        if sql != "SELECT atone_rollback()" {
            return self.value(sql).await;
        }
        let xid = self.value("SELECT atone_xid()").await.unwrap_or_default();
        let mut answer = self.value(sql).await?;
        let deadline = wait::Deadline::new();
        while answer == "rolling_back" && !deadline.is_over() {
            answer = self.value(&format!("SELECT atone_rollback('{xid}')")).await?;
        }
        Ok(answer)
    }

    async fn value(&mut self, sql: &str) -> Result<String> {
        let answers = self.query(sql).await?;
        let row = answers.iter().find(|answer| answer.kind == b'D');
        let value = row.and_then(|row| row.texts().into_iter().next());
        value.or_fail(format!("{sql} answered {}", message::line(&answers)))
    }

    /// Sends a cancel request for this session on another connection.
    pub async fn cancel(&self) -> Result<()> {
        let mut other = TcpStream::connect(("127.0.0.1", self.port)).await.or_fail("a cancel request")?;
        let request = message::first(&[&CANCEL[..], &self.key].concat());
        other.write_all(&request).await.or_fail("a cancel request")?;
        // The server closes the connection without a reply.
        let mut rest = Vec::new();
        other.read_to_end(&mut rest).await.or_fail("a cancel request").map(drop)
    }

    /// Waits until the server closes the connection, and returns the messages before that.
    pub async fn closed(&mut self) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        while let Ok(message) = self.receive().await {
            messages.push(message);
        }
        Ok(messages)
    }
}
