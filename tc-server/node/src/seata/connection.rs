//! The connection of one application that uses the client library of Seata, another transaction coordinator whose protocol Atone
//! also serves. Requests run concurrently in both directions, and are matched by id.
//!
//! The client begins with a *hello*, which registers it. It then sends requests, perhaps several *merged* into one frame. The
//! coordinator sends it *commands* through the `outbox`, an in-memory queue. Most commands are *tasks*, each of which is phase
//! two of one branch. The client answers a task with one byte, Seata's `BranchStatus`.

use super::clients::{Client, Outgoing};
use super::codec::{self, DecodeError, Frame, Hello, MAX_FRAME, Message, Request, Response, Writer, kind};
use super::relay::Seata;
use super::requests::Handler;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

/// The server release whose protocol this is.
const VERSION: &str = "2.0.0";
/// An idle client sends a ping every 5 s.
const MAX_SILENCE: Duration = Duration::from_secs(15);
/// The largest frame of a client that has not registered.
const MAX_HELLO: usize = 1 << 20;
/// With this many bytes in unanswered requests, or unsent, nothing more is read.
const MAX_BACKLOG: usize = 16 << 20;
/// The approximate memory of a running request, beyond its bytes.
const REQUEST_COST: usize = 8 << 10;
/// The most phase-two requests that a client has at a time.
const MAX_TASKS: usize = 1_024;
const BUFFER: usize = 16 << 10;

/// How responses are framed. Each variant holds the id of the request's frame.
enum Envelope {
    Single(u32),
    Merged(u32),
    /// One request of a merged frame, which is answered by itself. The second number is the request's own id.
    Part(u32, u32),
}

struct Connection<'a> {
    seata: &'a Seata,
    address: SocketAddr,
    /// The group of transactions that this client may see.
    tenant: &'a str,
    /// `None` until the first hello.
    client: Option<Arc<Client>>,
    outbox: mpsc::Sender<Outgoing>,
    /// The encoded frames that have not been sent yet.
    output: Writer,
    /// The running requests. Each also returns its part of `backlog`.
    requests: FuturesUnordered<BoxFuture<'a, (Envelope, Vec<Response>, usize)>>,
    /// The approximate memory of the running requests.
    backlog: usize,
    /// The phase-two requests that wait for the client's response, by frame id.
    tasks: BTreeMap<u32, oneshot::Sender<u8>>,
    /// The frame id of the coordinator's last command.
    last_id: u32,
}

/// Serves a client until it disconnects or falls silent. The error says why it was refused.
pub(crate) async fn serve(
    seata: &Seata,
    mut socket: TcpStream,
    address: SocketAddr,
    tenant: &str,
) -> Result<(), String> {
    atone_protocol::socket::configure(&socket);
    let (outbox, commands) = mpsc::channel(MAX_TASKS);
    let (output, requests, tasks) = Default::default();
    let mut connection = Connection {
        seata,
        address,
        tenant,
        client: None,
        outbox,
        output,
        requests,
        backlog: 0,
        tasks,
        last_id: 0,
    };
    let result = connection.run(&mut socket, commands).await;
    // The output may hold the reason for a refusal.
    let _ = socket.try_write(&connection.output.0);
    result
}

impl Connection<'_> {
    async fn run(
        &mut self,
        socket: &mut TcpStream,
        mut commands: mpsc::Receiver<Outgoing>,
    ) -> Result<(), String> {
        let (mut reader, mut writer) = socket.split();
        let mut input = Vec::with_capacity(BUFFER);
        let mut silence = std::pin::pin!(sleep(MAX_SILENCE));
        loop {
            // Make room: forget the tasks whose response nobody waits for any more.
            if self.tasks.len() >= MAX_TASKS {
                self.tasks.retain(|_, task| !task.is_closed());
            }
            let can_send = self.output.0.len() < MAX_BACKLOG;
            // The arms are tried in order. The ready responses and commands are therefore added to `output` first, and share one
            // write.
            tokio::select! {
                biased;
                Some((envelope, responses, cost)) = self.requests.next() => {
                    self.backlog -= cost;
                    self.respond(&envelope, &responses);
                }
                Some((command, reply)) = commands.recv(), if can_send && self.tasks.len() < MAX_TASKS => {
                    // A command without `reply` expects no response. A task is dropped if its caller has already given up.
                    if reply.as_ref().is_none_or(|reply| !reply.is_closed()) {
                        self.last_id = self.last_id.wrapping_add(1);
                        self.tasks.extend(reply.map(|reply| (self.last_id, reply)));
                        self.output.command(self.last_id, &command);
                    }
                }
                written = writer.write(&self.output.0), if !self.output.0.is_empty() => {
                    let Ok(count @ 1..) = written else { return Ok(()) };
                    consume(&mut self.output.0, count);
                }
                read = reader.read_buf(&mut input), if can_send && self.backlog < MAX_BACKLOG => {
                    let Ok(1..) = read else { return Ok(()) };
                    let count = self.receive(&input)?;
                    consume(&mut input, count);

                    // Only whole frames of a registered client count as a sign of life.
                    if count > 0 && self.client.is_some() {
                        silence.as_mut().reset(Instant::now() + MAX_SILENCE);
                    }
                }
                () = &mut silence => return Ok(()),
            }
        }
    }

    /// Handles the complete frames, and returns their length.
    fn receive(&mut self, input: &[u8]) -> Result<usize, String> {
        let mut used = 0;
        loop {
            match codec::decode(&input[used..], if self.client.is_some() { MAX_FRAME } else { MAX_HELLO }) {
                Ok(None) => return Ok(used),
                Ok(Some(frame)) => {
                    used += frame.length;
                    self.handle(frame)?;
                }
                Err(error) => {
                    // The client uses an unsupported serialization or compression, so its frame cannot be read. Tell it why, in
                    // the form of a refused hello. That fits, because a client's first frame is the hello of its transaction
                    // manager (`HELLO_TM`). Every client can read a reply in the default codec.
                    if let DecodeError::Codec(id) = error {
                        self.output.hello(id, kind::HELLO_TM, Err(&error.to_string()));
                    }
                    return Err(error.to_string());
                }
            }
        }
    }

    fn handle(&mut self, Frame { id, length, message }: Frame) -> Result<(), String> {
        match message {
            Message::Ping => self.output.pong(id),
            Message::Hello(hello) => {
                let result = self.register(&hello);
                self.output.hello(id, hello.kind, result.as_ref().map(|()| VERSION).map_err(String::as_str));
                result?;
            }
            Message::BranchStatus(status) => {
                // The task may have timed out.
                let _ = self.tasks.remove(&id).map(|task| task.send(status));
            }
            Message::Request(request) => self.start(Envelope::Single(id), vec![request], length)?,
            // Some clients give each merged request an id, and get each response by itself. The others get one response for all.
            Message::Merged(requests, ids) if ids.is_empty() => {
                self.start(Envelope::Merged(id), requests, length)?
            }
            Message::Merged(requests, ids) => {
                for (request, part) in requests.into_iter().zip(&ids) {
                    self.start(Envelope::Part(id, *part), vec![request], length / ids.len())?;
                }
            }
        }
        Ok(())
    }

    /// Handles a hello. The first one registers the client, and a further one adds *resources*, such as the databases on which it
    /// can finish branches.
    fn register(&mut self, hello: &Hello) -> Result<(), String> {
        let client = match &self.client {
            Some(client) => client,
            None => {
                let node = self.seata.node().ok_or("this node belongs to no cluster yet")?;
                let client =
                    Arc::new(Client::new(hello, node, self.address, self.tenant, self.outbox.clone())?);
                self.seata.clients.lock().insert(client.identity.connection, Arc::clone(&client));
                self.client.insert(client)
            }
        };
        hello
            .resources
            .split(',')
            .filter(|id| !id.is_empty())
            .try_for_each(|id| client.add_resource(id).map(drop))
    }

    /// Starts the requests whose responses share `envelope`. `bytes` is their size on the wire. An error closes the connection.
    fn start(&mut self, envelope: Envelope, requests: Vec<Request>, bytes: usize) -> Result<(), String> {
        let handler = Handler {
            seata: self.seata,
            client: self.client.clone().ok_or("it sent a request before it registered")?,
        };
        let cost = bytes + requests.len() * REQUEST_COST;
        self.backlog += cost;

        // Reading pauses at `MAX_BACKLOG`, but the frames that were already read can exceed it.
        if self.backlog > 4 * MAX_BACKLOG {
            return Err("it sent too many requests at once".to_owned());
        }
        self.requests.push(Box::pin(async move {
            (envelope, join_all(requests.into_iter().map(|request| handler.answer(request))).await, cost)
        }));
        Ok(())
    }

    fn respond(&mut self, envelope: &Envelope, responses: &[Response]) {
        match *envelope {
            Envelope::Single(id) => responses.iter().for_each(|response| self.output.response(id, response)),
            Envelope::Part(id, part) => {
                responses.iter().for_each(|response| self.output.part(id, part, response))
            }
            Envelope::Merged(id) => self.output.merged(id, responses),
        }
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        if let Some(client) = &self.client {
            self.seata.clients.lock().remove(&client.identity.connection);
        }
    }
}

/// Removes the start of a buffer, and frees the memory of a large frame.
fn consume(buffer: &mut Vec<u8>, count: usize) {
    buffer.drain(..count);
    if buffer.is_empty() {
        buffer.shrink_to(BUFFER);
    }
}
