//! Passes KILL QUERY on to a statement that waits in a proxy. See [`atone_proxy_isolation::cancels`].
//!
//! A statement that waits for a global lock may not be running on the server at all, so the server's KILL QUERY would miss it.
//! The proxy that relays the KILL tells its own sessions, and the other proxies through the coordinator.

use crate::{
    link::{Command, End, Link},
    plan::Sql,
    transaction::Transaction,
};
use atone_protocol::CancelledSession;

/// The connection of a statement `KILL [HARD | SOFT] QUERY id`, as drivers and clients write it.
pub(crate) fn killed_connection(sql: &Sql) -> Option<u64> {
    connection_in(sql.text().get(sql.body())?)
}

fn connection_in(text: &[u8]) -> Option<u64> {
    if !text.get(..4)?.eq_ignore_ascii_case(b"KILL") {
        return None;
    }
    let words: Vec<_> = std::str::from_utf8(text).ok()?.split_ascii_whitespace().collect();
    let ([_, query, id] | [_, _, query, id]) = words[..] else { return None };
    query.eq_ignore_ascii_case("QUERY").then(|| id.parse().ok())?
}

/// Relays a KILL QUERY for the connection `session` to the server. The proxies are told only if the server has accepted it, so
/// the server checks the client's right.
pub(crate) async fn relay_kill(
    link: &mut Link,
    tx: &mut Transaction,
    command: &Command,
    session: u64,
) -> Result<(), End> {
    if tx.relay(link, command).await? {
        let resource = &link.resource;
        resource.monitor.cancels.cancel(session);
        resource
            .coordinator
            .report_cancel(CancelledSession { resource: resource.backend.name().to_owned(), session });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::connection_in;

    #[test]
    fn only_kill_query_with_a_connection_id_is_a_cancel_request() {
        assert_eq!(connection_in(b"KILL QUERY 17"), Some(17));
        assert_eq!(connection_in(b"kill soft\nquery 17"), Some(17));
        // These end a connection, or name a query by MariaDB's id.
        for other in ["KILL 17", "KILL CONNECTION 17", "KILL QUERY ID 17", "KILL QUERY USER app"] {
            assert_eq!(connection_in(other.as_bytes()), None, "{other}");
        }
    }
}
