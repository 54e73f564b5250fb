//! An authenticated connection to a broker. It has one request at a time, so a cancelled request only costs its connection.

use super::codec::{Reader, Writer};
use super::messages::{self, Api, Metadata, Produced};
use super::sasl::{Login, Scram};
use futures_util::FutureExt;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

/// Quotas can name it.
const CLIENT_ID: &str = "atone";
const MAX_RESPONSE: u32 = 16 << 20;

/// How connections are opened.
pub struct Connector {
    pub tls: Option<TlsConnector>,
    pub login: Option<Login>,
}

pub struct Connection {
    stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    correlation_id: i32,
    produce: Api,
}

fn malformed() -> io::Error {
    io::Error::other("the answer is not in Kafka's protocol; check the port and the key tls")
}

impl Connector {
    pub async fn connect(&self, address: &str) -> io::Result<Connection> {
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_matches(['[', ']']);
        let tcp = TcpStream::connect((host, port.parse::<u16>().map_err(io::Error::other)?)).await?;
        tcp.set_nodelay(true)?;
        let stream = match &self.tls {
            Some(tls) => {
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                Either::Right(Box::new(Box::pin(tls.connect(name, tcp)).await?))
            }
            None => Either::Left(tcp),
        };
        let mut connection = Connection { stream, correlation_id: 0, produce: Api::PRODUCE };
        let produce = connection.request(Api::VERSIONS, &[], messages::read_produce_version).await?;
        connection.produce = produce.map_err(io::Error::other)?;
        if let Some(login) = &self.login {
            connection.authenticate(login).await?;
        }
        Ok(connection)
    }
}

impl Connection {
    pub async fn metadata(&mut self, topic: &str, create: bool) -> io::Result<Metadata> {
        self.request(Api::METADATA, &messages::metadata(topic, create), messages::read_metadata).await
    }

    pub async fn produce(&mut self, request: &[u8]) -> io::Result<Produced> {
        let api = self.produce;
        self.request(api, request, |response| messages::read_produced(response, api.version)).await
    }

    /// A broker sends nothing on an idle connection, except to close it.
    pub fn is_open(&mut self) -> bool {
        self.stream.read(&mut [0]).now_or_never().is_none()
    }

    async fn authenticate(&mut self, login: &Login) -> io::Result<()> {
        let handshake = messages::sasl_handshake(login.mechanism.name());
        let accepted = self.request(Api::SASL_HANDSHAKE, &handshake, messages::read_sasl_handshake).await?;
        accepted.map_err(io::Error::other)?;
        let Some(scram) = Scram::new(login) else { return self.sasl_step(&login.plain()).await.map(drop) };
        let challenge = self.sasl_step(&scram.first()).await?;
        let (proof, expected) = scram.last(&challenge).ok_or_else(malformed)?;
        match self.sasl_step(&proof).await?.split(',').next() == Some(&expected) {
            true => Ok(()),
            false => Err(io::Error::other("authentication failed: the broker's SCRAM signature is wrong")),
        }
    }

    async fn sasl_step(&mut self, token: &str) -> io::Result<String> {
        let request = messages::sasl_authenticate(token);
        let answer = self.request(Api::SASL_AUTHENTICATE, &request, messages::read_sasl_authenticate).await?;
        answer.map_err(io::Error::other)
    }

    async fn request<T>(
        &mut self,
        api: Api,
        body: &[u8],
        read: impl FnOnce(&mut Reader) -> Option<T>,
    ) -> io::Result<T> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header =
            Writer::default().i16(api.key).i16(api.version).i32(self.correlation_id).string(CLIENT_ID);
        self.stream.write_all(&Writer::default().bytes(&header.raw(body).0).0).await?;
        self.stream.flush().await?;
        let length = self.stream.read_u32().await.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the broker has closed the connection"),
            _ => error,
        })?;
        let mut frame = vec![0; Some(length).filter(|n| *n <= MAX_RESPONSE).ok_or_else(malformed)? as usize];
        self.stream.read_exact(&mut frame).await?;
        let mut response = Reader(&frame);
        let is_ours = response.i32() == Some(self.correlation_id);
        is_ours.then(|| read(&mut response)).flatten().ok_or_else(malformed)
    }
}
