//! The listener of one database: accepts connections and runs a session task for each.

use crate::{
    backend::Finding,
    config::{Config, Database},
    metrics::sessions::SessionCounter,
    mysql,
    net::{password_key::PasswordKey, tls},
    postgres,
    resource::Resource,
    tasks,
};
use atone_protocol::socket;
use std::{sync::Arc, time::Duration};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;

/// What the listeners of all databases share.
pub struct Listeners {
    own: Option<Arc<tls::Own>>,
    /// TLS for MySQL clients and for PostgreSQL clients.
    acceptors: (Option<TlsAcceptor>, Option<TlsAcceptor>),
    connector: TlsConnector,
    password_key: Arc<PasswordKey>,
    all_sessions: Arc<SessionCounter>,
}

impl Listeners {
    /// `all_sessions` counts the sessions of the whole proxy.
    pub fn new(config: &Config, all_sessions: Arc<SessionCounter>) -> Result<Self, String> {
        let own = config.tls.as_ref().map(|files| tls::Own::load(&files.certificate, &files.key));
        let own = own.transpose()?.map(Arc::new);
        let acceptor = |protocols: &[&[u8]]| own.clone().map(|own| tls::acceptor(own, protocols)).transpose();
        // PostgreSQL clients may start with a direct TLS handshake, which requires ALPN.
        let acceptors = (acceptor(&[])?, acceptor(&[b"postgresql"])?);
        let connector = tls::connector().map_err(|e| e.to_string())?;
        Ok(Self { own, acceptors, connector, password_key: Arc::default(), all_sessions })
    }

    /// The `doctor` check of the certificate for clients.
    pub fn examine(config: &Config) -> Finding {
        match config.tls.as_ref().map(|own| tls::Own::load(&own.certificate, &own.key)) {
            Some(Ok(_)) => Finding::Pass("[tls]: clients are offered TLS".into()),
            Some(Err(error)) => Finding::Fail(error),
            None => Finding::Note("[tls]: clients are not offered TLS".into()),
        }
    }

    /// Reads the certificate for clients again.
    pub fn renew_certificate(&self) -> Result<(), String> {
        self.own.as_deref().map_or(Ok(()), tls::Own::renew)
    }

    /// The listener of a database. After `stop`, its sessions end as soon as they are between local transactions.
    pub fn add(
        &self,
        _config: &Database,
        resource: Arc<Resource>,
        sessions: Arc<SessionCounter>,
        stop: CancellationToken,
    ) -> Arc<Listener> {
        let ((mysql_tls, postgres_tls), connector) = (self.acceptors.clone(), self.connector.clone());
        let frontend = match resource.backend.mysql().cloned() {
            Some(backend) => {
                let key = self.password_key.clone();
                Frontend::MySql(Arc::new(mysql::Frontend::new(resource, backend, key, mysql_tls, connector)))
            }
            None => Frontend::Postgres(postgres::Frontend::new(resource, postgres_tls, connector)),
        };
        Arc::new(Listener { frontend, all_sessions: self.all_sessions.clone(), sessions, stop })
    }
}

/// The protocol that a listener speaks.
enum Frontend {
    MySql(Arc<mysql::Frontend>),
    Postgres(postgres::Frontend),
}

/// Accepts the clients of one database.
pub struct Listener {
    frontend: Frontend,
    /// Counts the sessions of the whole proxy.
    all_sessions: Arc<SessionCounter>,
    /// Counts the sessions of this database.
    sessions: Arc<SessionCounter>,
    stop: CancellationToken,
}

impl Listener {
    /// Accepts clients until it is stopped.
    pub async fn serve(self: Arc<Self>, socket: Arc<TcpListener>) {
        let stop = self.stop.clone();
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok((client, _)) => {
                    let (this, stop) = (self.clone(), stop.clone());
                    tasks::spawn("session", async move { Box::pin(this.session(client, stop)).await });
                }
                Err(error) => {
                    // Usually out of file descriptors. Open sessions continue, and new ones wait.
                    tracing::error!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    async fn session(&self, client: TcpStream, stop: CancellationToken) {
        socket::configure(&client);
        let count = || (self.all_sessions.session(), self.sessions.session());
        match &self.frontend {
            Frontend::MySql(frontend) => {
                let Some(session) = frontend.accept(client).await else { return };
                let _counted = count();
                Box::pin(session.run(stop)).await;
            }
            Frontend::Postgres(frontend) => {
                let Some(session) = frontend.accept(client).await else { return };
                let _counted = count();
                Box::pin(session.run(stop)).await;
            }
        }
    }
}
