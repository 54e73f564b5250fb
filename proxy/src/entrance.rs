//! Where clients of one database come in: a listener, and a session for each who signs in.

use crate::{
    app::Resource,
    config::Dialect,
    metrics::Metrics,
    postgres,
    session::{Door, SIGN_IN_LIMIT, Session},
    tasks,
};
use atone_protocol::socket;
use std::{sync::Arc, time::Duration};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;

/// How long a database may take to accept a connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// Where clients of one database come in.
pub struct Entrance {
    /// The database.
    pub resource: Arc<Resource>,
    /// For clients that want TLS.
    pub acceptor: Option<TlsAcceptor>,
    /// PostgreSQL: what clients may cancel.
    pub cancels: Arc<postgres::Cancels>,
    /// For databases that have TLS.
    pub connector: TlsConnector,
    /// All sessions of this proxy.
    pub metrics: Arc<Metrics>,
    /// Those of this database.
    pub sessions: Arc<Metrics>,
}

impl Entrance {
    /// Lets clients in until it is to end; sessions end between local transactions then.
    pub async fn serve(self, listener: Arc<TcpListener>, stop: CancellationToken) {
        let this = Arc::new(self);
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((socket, _)) => {
                    let (this, stop) = (this.clone(), stop.clone());
                    tasks::spawn("session", async move { Box::pin(this.session(socket, stop)).await });
                }
                Err(error) => {
                    // Out of file descriptors, most likely: existing sessions go on, new ones wait.
                    tracing::error!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    async fn session(&self, socket: TcpStream, stop: CancellationToken) {
        socket::set(&socket);
        match self.resource.backend.account().dialect {
            Dialect::MySql => self.mysql(socket, stop).await,
            Dialect::Postgres => self.postgres(socket, stop).await,
        }
    }

    async fn postgres(&self, socket: TcpStream, stop: CancellationToken) {
        let name = self.resource.backend.name();
        let database = self.resource.backend.database();
        let door = postgres::Door { acceptor: self.acceptor.as_ref(), cancels: &self.cancels, database };
        match tokio::time::timeout(SIGN_IN_LIMIT, Box::pin(door.sign_in(socket))).await {
            Ok(Ok(Some(c))) => {
                let _counted = (self.metrics.session(), self.sessions.session());
                let session = postgres::Session::new(self.resource.clone(), &self.cancels, c);
                Box::pin(session.run(stop)).await;
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => tracing::debug!(resource = %name, %error, "a client did not sign in"),
            Err(_) => tracing::debug!(resource = %name, "a client took too long to sign in"),
        }
    }

    async fn mysql(&self, socket: TcpStream, stop: CancellationToken) {
        let Some(mysql) = self.resource.backend.mysql().cloned() else { return };
        let name = self.resource.backend.name();
        let account = self.resource.backend.account();
        let connect = TcpStream::connect((account.host.as_str(), account.port));
        let database = match tokio::time::timeout(CONNECT_LIMIT, connect).await {
            Ok(Ok(database)) => database,
            Ok(Err(error)) => return refuse_absent(socket, name, &error.to_string()).await,
            Err(_) => return refuse_absent(socket, name, "no answer").await,
        };
        socket::set(&database);
        let door = Door {
            acceptor: self.acceptor.as_ref(),
            connector: &self.connector,
            key: &self.resource.password_key,
            host: &account.host,
        };
        match tokio::time::timeout(SIGN_IN_LIMIT, door.sign_in(socket, database)).await {
            Ok(Ok(Some(c))) => {
                let _counted = (self.metrics.session(), self.sessions.session());
                Box::pin(Session::new(self.resource.clone(), mysql, c).run(stop)).await;
            }
            // The server counts handshakes that are broken off, and shuts us out after a hundred (max_connect_errors); a look signs in,
            // after which it begins anew.
            Ok(Ok(None)) => self.resource.backend.doubt(),
            Ok(Err(error)) => {
                tracing::debug!(resource = %name, %error, "a client did not sign in");
                self.resource.backend.doubt();
            }
            Err(_) => {
                tracing::debug!(resource = %name, "a client took too long to sign in");
                self.resource.backend.doubt();
            }
        }
    }
}

/// The client is told in its protocol that the database is not there.
async fn refuse_absent(socket: TcpStream, name: &str, why: &str) {
    let message = format!("atone: database '{name}' cannot be reached: {why}");
    tracing::warn!(resource = %name, why, "database cannot be reached");
    let mut client = crate::net::Packets::new(crate::net::Stream::Plain(socket));
    // Before the greeting an error has no SQLSTATE.
    let mut payload = vec![0xff];
    payload.extend(2003_u16.to_le_bytes());
    payload.extend(message.as_bytes());
    let _ = client.send(&payload, 0).await;
    client.close().await;
}
