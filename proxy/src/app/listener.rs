//! The listener of one database: accepts connections and runs a session task for each.

use crate::{metrics::sessions::SessionCounter, mysql, postgres, tasks};
use atone_protocol::socket;
use std::{sync::Arc, time::Duration};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

/// The protocol that a listener speaks.
pub enum Frontend {
    MySql(Arc<mysql::Frontend>),
    Postgres(postgres::Frontend),
}

/// Accepts the clients of one database.
pub struct Listener {
    pub frontend: Frontend,
    /// Counts the sessions of the whole proxy.
    pub all_sessions: Arc<SessionCounter>,
    /// Counts the sessions of this database.
    pub sessions: Arc<SessionCounter>,
}

impl Listener {
    /// Accepts clients until `stop`. Sessions then end as soon as they are between local transactions.
    pub async fn serve(self, socket: Arc<TcpListener>, stop: CancellationToken) {
        let this = Arc::new(self);
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok((client, _)) => {
                    let (this, stop) = (this.clone(), stop.clone());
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
