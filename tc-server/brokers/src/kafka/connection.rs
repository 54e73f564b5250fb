//! An authenticated connection to a Kafka broker, over which the coordinator delivers applications' messages.
//!
//! It has one request at a time. A cancelled request leaves the connection unusable, but affects no other request.

use super::messages::{self, Metadata, Produced, text};
use super::producers::Producer;
use super::sasl::Login;
use futures_util::FutureExt;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, RequestHeader,
    ResponseHeader, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse,
};
use kafka_protocol::protocol::{Decodable, Encodable};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

/// The client id in each request. Quotas can name it.
const CLIENT_ID: &str = "atone";
/// The first version of Metadata that can keep a broker from creating the topic.
const METADATA_VERSION: i16 = 4;
const MAX_RESPONSE: u32 = 16 << 20;
/// The pause while a broker fetches a block of producer ids. The repetitions end when the caller's attempt to deliver the message
/// times out.
const LOADING_PAUSE: Duration = Duration::from_millis(50);

/// How connections are opened.
pub(crate) struct Connector {
    pub tls: Option<TlsConnector>,
    pub login: Option<Login>,
}

pub(crate) struct Connection {
    stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    correlation_id: i32,
    produce_version: i16,
    /// The broker gives this account producer ids, as far as is known. With such an id, it drops a record that is sent twice.
    is_idempotent: bool,
}

fn malformed() -> io::Error {
    io::Error::other("the answer is not in Kafka's protocol; check the port and the key tls")
}

impl Connector {
    /// Connects to `host:port`, asks which API versions the broker supports, and logs in if a login is configured.
    pub(crate) async fn connect(&self, address: &str) -> io::Result<Connection> {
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
        let mut connection =
            Connection { stream, correlation_id: 0, produce_version: 0, is_idempotent: false };
        let versions = connection.request((ApiKey::ApiVersions, 0), ApiVersionsRequest::default()).await?;
        connection.produce_version = messages::produce_version(&versions).map_err(io::Error::other)?;
        connection.is_idempotent =
            versions.api_keys.iter().any(|api| api.api_key == ApiKey::InitProducerId as i16);
        if let Some(login) = &self.login {
            connection.authenticate(login).await?;
        }
        Ok(connection)
    }
}

impl Connection {
    /// Asks for the brokers and the leaders of the topic's partitions. With `create`, a broker that has
    /// `auto.create.topics.enable` creates the topic.
    pub(crate) async fn metadata(&mut self, topic: &str, create: bool) -> io::Result<Metadata> {
        Metadata::of(
            self.request((ApiKey::Metadata, METADATA_VERSION), Metadata::request(topic, create)).await?,
        )
        .ok_or_else(malformed)
    }

    /// Asks for a producer id. `None` if the broker has none to give: before Kafka 2.8 that needs the right IDEMPOTENT_WRITE.
    pub(crate) async fn new_producer(&mut self) -> io::Result<Option<Producer>> {
        while self.is_idempotent {
            let request = InitProducerIdRequest::default().with_transactional_id(None);
            let answer: InitProducerIdResponse = self.request((ApiKey::InitProducerId, 0), request).await?;
            match ResponseError::try_from_code(answer.error_code) {
                None => return Ok(Some(Producer::new(answer.producer_id.0, answer.producer_epoch))),
                Some(ResponseError::CoordinatorLoadInProgress) => tokio::time::sleep(LOADING_PAUSE).await,
                Some(ResponseError::ClusterAuthorizationFailed) => self.is_idempotent = false,
                Some(error) => {
                    return Err(io::Error::other(format!("Kafka answered {error} for a producer id")));
                }
            }
        }
        Ok(None)
    }

    pub(crate) async fn produce(&mut self, request: ProduceRequest) -> io::Result<Produced> {
        Produced::of(self.request((ApiKey::Produce, self.produce_version), request).await?)
            .ok_or_else(malformed)
    }

    /// Whether an idle connection is still usable. A broker sends nothing on it, except to close it.
    pub(crate) fn is_open(&mut self) -> bool {
        self.stream.read(&mut [0]).now_or_never().is_none()
    }

    async fn authenticate(&mut self, login: &Login) -> io::Result<()> {
        let request = SaslHandshakeRequest::default().with_mechanism(text(login.mechanism));
        let accepted: SaslHandshakeResponse = self.request((ApiKey::SaslHandshake, 1), request).await?;
        if let Some(error) = ResponseError::try_from_code(accepted.error_code) {
            let offered = accepted.mechanisms;
            return Err(io::Error::other(format!(
                "authentication failed with {error}; the broker offers {offered:?}"
            )));
        }
        let mut session = login.start()?;
        let mut challenge = None;
        loop {
            let mut token = Vec::new();
            let state = session.step(challenge.as_deref(), &mut token);
            let state = state.map_err(|error| io::Error::other(format!("authentication failed: {error}")))?;
            if state.has_sent_message() {
                challenge = Some(self.sasl_step(token).await?);
            }
            if state.is_finished() {
                return Ok(());
            }
        }
    }

    /// Sends one SASL token, and returns the broker's.
    async fn sasl_step(&mut self, token: Vec<u8>) -> io::Result<Vec<u8>> {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
        let answer: SaslAuthenticateResponse = self.request((ApiKey::SaslAuthenticate, 0), request).await?;
        let reason = answer.error_message.as_deref().unwrap_or_default();
        match ResponseError::try_from_code(answer.error_code) {
            None => Ok(answer.auth_bytes.to_vec()),
            Some(ResponseError::SaslAuthenticationFailed) => {
                Err(io::Error::other(format!("the login is refused: {reason:.200}")))
            }
            Some(error) => Err(io::Error::other(format!("Kafka answered {error}: {reason:.200}"))),
        }
    }

    /// Sends one request in this version of its API, and reads the response. Each frame begins with its length in four bytes.
    async fn request<A: Decodable>(
        &mut self,
        (api, version): (ApiKey, i16),
        request: impl Encodable,
    ) -> io::Result<A> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(api as i16)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some(text(CLIENT_ID)));
        let mut frame = Vec::new();
        header.encode(&mut frame, api.request_header_version(version)).map_err(io::Error::other)?;
        request.encode(&mut frame, version).map_err(io::Error::other)?;
        self.stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat()).await?;
        self.stream.flush().await?;
        let length = self.stream.read_u32().await.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the broker has closed the connection"),
            _ => error,
        })?;
        let mut frame = vec![0; Some(length).filter(|n| *n <= MAX_RESPONSE).ok_or_else(malformed)? as usize];
        self.stream.read_exact(&mut frame).await?;
        let response = &mut &frame[..];
        let header = ResponseHeader::decode(response, api.response_header_version(version)).ok();
        let ours = header.filter(|header| header.correlation_id == self.correlation_id);
        ours.and_then(|_| A::decode(response, version).ok()).ok_or_else(malformed)
    }
}
