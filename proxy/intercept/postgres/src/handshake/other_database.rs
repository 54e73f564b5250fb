//! A login to another database of the server than the one that the listener protects.
//!
//! Such a session is relayed without any check, as test runners and migration tools need. But if a proxy serves that database
//! too, the session would bypass its global locks and read its undecided rows. So the login is refused if that database has the
//! schema `atone`.

use super::startup::MESSAGE_LIMIT;
use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_io::{net::Packets, wire::postgres::row};
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::io;

const HAS_SCHEMA: &str = "SELECT pg_catalog.to_regnamespace('atone') IS NOT NULL";

/// Whether the session's database may have the schema `atone`. It is true if the query fails. Call it after the first
/// ReadyForQuery. ParameterStatus messages (`S`) are forwarded to the client.
pub(super) async fn is_protected(database: &mut Packets, client: &mut Packets) -> io::Result<bool> {
    let mut query = BytesMut::new();
    frontend::query(HAS_SCHEMA, &mut query)?;
    database.write(&query).await?;
    let mut lacks_schema = false;
    loop {
        let message = database.message(MESSAGE_LIMIT).await?;
        match message.tag {
            b'D' => lacks_schema = row(message.body()).is_some_and(|values| values == [Some(&b"f"[..])]),
            b'S' => client.write(&message.frame).await?,
            b'Z' => return Ok(!lacks_schema),
            _ => {}
        }
    }
}

pub(super) fn wrong_listener(wanted: &str, protected: &str) -> ClientError {
    let message = format!(
        "this listener protects the database '{protected}', but '{wanted}' has the schema atone, so its global locks would not be \
         checked here. Connect to a listener whose [[database]] names '{wanted}'. If no proxy serves it, drop that schema over a \
         direct connection"
    );
    ClientError::new(ErrorKind::Authentication, message)
}
