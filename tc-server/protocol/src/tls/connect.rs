//! Connecting to a node, with or without TLS.

use super::{Peer, Tls, explain};
use crate::socket;
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::sync::Arc;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Uri};

/// A lazily connected channel to a node at `http://host:port`, encrypted if `tls` is given.
pub fn channel(endpoint: &Endpoint, tls: Option<Arc<Tls>>) -> Channel {
    let Some(tls) = tls else { return endpoint.connect_lazy() };
    let connect = move |uri: Uri| {
        let tls = Arc::clone(&tls);
        async move { connect(&tls, &uri).await.map(TokioIo::new) }
    };
    endpoint.connect_with_connector_lazy(tower::service_fn(connect))
}

async fn connect(tls: &Tls, uri: &Uri) -> Result<TlsStream<TcpStream>, String> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(|_| format!("invalid host name '{host}'"))?;
    let socket =
        TcpStream::connect((host, uri.port_u16().unwrap_or(443))).await.map_err(|e| e.to_string())?;
    socket::configure(&socket);
    let connector = TlsConnector::from(tls.for_nodes());
    let mut stream = connector.connect(name, socket).await.map_err(|error| explain(&error))?;
    let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    match shown.map(Peer::of_certificate) {
        Some(Ok(Peer::Node)) => {}
        Some(Ok(_)) | None => {
            return Err("the peer has no node certificate: create one with `atone certs node`".to_owned());
        }
        Some(Err(why)) => return Err(format!("the peer has no node certificate: {why}")),
    }
    // In TLS 1.3 a server rejects a client certificate only after the handshake. An HTTP/2 server sends
    // first, so wait for its first bytes here, where a rejection can be explained. They stay in the buffer.
    match stream.fill_buf().await {
        Ok([]) => Err("the peer closed the connection".to_owned()),
        Ok(_) => Ok(stream),
        Err(error) => Err(explain(&error)),
    }
}

/// Why a call failed: the innermost error, or the status message if the node itself sent the error.
pub fn reason(status: &tonic::Status) -> String {
    let mut innermost = status.source();
    while let Some(source) = innermost.and_then(Error::source) {
        innermost = Some(source);
    }
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}
