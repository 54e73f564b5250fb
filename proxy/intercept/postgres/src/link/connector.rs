//! Opens the server connections of PostgreSQL sessions.

use atone_proxy_config::SslMode;
use atone_proxy_io::{
    net::{Packets, route::Upstream},
    wire::postgres::startup::TLS_REQUEST,
};
use std::io;

/// Connects, with TLS if `sslmode` calls for it.
pub(crate) async fn connect(server: &Upstream) -> io::Result<Packets> {
    let mut database = server.connect().await?;
    if server.mode == SslMode::Disable {
        return Ok(database);
    }
    database.write(&TLS_REQUEST).await?;
    database.fill_to(1).await?;
    match database.take(1)[0] {
        b'S' => server.start_tls(database).await,
        // The server does not offer TLS. `uses_tls` fails if `sslmode` requires it.
        b'N' => server.uses_tls(false).map(|_| database),
        // An error such as too many connections. If TLS is optional, connect again without it: the server repeats the error after
        // the startup packet, where it is handled like any other. The other modes allow no plain connection.
        _ if server.mode == SslMode::Prefer => server.connect().await,
        _ => Err(io::Error::other("the server answered the TLS request with an error")),
    }
}
