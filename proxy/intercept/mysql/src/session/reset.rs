//! COM_RESET_CONNECTION and COM_CHANGE_USER. Both functions return whether the server has reset the session. The caller then
//! resets the proxy's own state.

use crate::{
    error,
    handshake::{AuthExchange, AuthOutcome, legs},
    link::{Command, End, Link, QueryResult, ServerConnection},
    transaction::Transaction,
};
use atone_proxy_branch::Binding;
use atone_proxy_io::{
    net::route::Origin,
    wire::mysql::{auth::Method, capability, greeting, scan},
};

/// What COM_CHANGE_USER needs from the handshake.
pub(crate) struct Authenticated {
    /// Where the client's connection comes from.
    pub origin: Origin,
    /// The authentication plugin of the last exchange, with the server's nonce.
    pub method: Method,
}

/// Relays a COM_RESET_CONNECTION. Returns whether the server has reset the session.
pub(crate) async fn reset_connection(
    link: &mut Link,
    tx: &mut Transaction,
    command: &Command,
) -> Result<bool, End> {
    // Turn multi-statements off again if only the proxy has turned them on.
    link.server.give_back_multi_statements().await?;

    // The reset rolls back any open transaction, so a global commit need no longer wait for it.
    tx.binding.open_branch.roll_back(&mut link.client);
    let was_reset = tx.relay(link, command).await?;

    // Any session setting may have changed, so the proxy must query them again.
    if was_reset {
        link.settings.note_effect(scan::Effect::Everything, Some(&command.payload));
    }
    Ok(was_reset)
}

/// Relays a COM_CHANGE_USER with its authentication. Returns whether the server has reset the session, which MariaDB does even if
/// it refuses the new account. `last` is the previous authentication, and is updated.
pub(crate) async fn change_user(
    link: &mut Link,
    binding: &Binding,
    last: &mut Authenticated,
    command: &Command,
) -> Result<bool, End> {
    // Refuse `atone` as the default schema, because it is reserved for the proxy. User, password and schema are separated by NUL
    // bytes.
    let schema = |w: &[u8]| w.eq_ignore_ascii_case(b"\0atone\0");
    if command.payload.windows(7).any(schema) {
        return link.fail(&error::reserved_schema()).await.map(|()| false);
    }

    // The command already carries its plugin's response. Some plugins send the password in a form that is not safe or not usable
    // if only one of the two connections (`legs`) is secure.
    let plugin = greeting::plugin_of_change_user(&command.payload).unwrap_or_default();
    let method = Method::new(plugin, last.method.nonce());
    if !method.first_may_pass(legs(&link.frontend, &link.client, &link.server.packets)) {
        return link.fail(&error::cleartext_password_refused()).await.map(|()| false);
    }
    last.method = method;
    link.server.give_back_multi_statements().await?;

    // The command has the sequence id 0, so the next packet in either direction has 1. The user name follows the command byte.
    let exchange = AuthExchange {
        frontend: &link.frontend,
        origin: last.origin,
        capabilities: link.server.capabilities(),
        client: &mut link.client,
        to_client: 1,
        database: &mut link.server.packets,
        to_database: 1,

        method: &mut last.method,
    };
    match Box::pin(exchange.run(&command.frames, &command.payload[1..])).await? {
        // Note the server's status flags, and show the new account to operators.
        AuthOutcome::Accepted(status) => {
            link.state.server_replied(status);
            binding.activity().set_account(&command.payload[1..]);
        }
        AuthOutcome::Refused => link.state.server_replied(status_when_refused(&mut link.server).await?),
        AuthOutcome::Failed => return Err(End::Done),
    }

    // The proxy must query the settings again. It may normally *predict* them from the former ones, to save a round trip. Those
    // say nothing about the new session, so they are forgotten too.
    link.settings.forget();
    link.settings.note_effect(scan::Effect::Everything, None);
    Ok(true)
}

/// The server's status flags after a failed COM_CHANGE_USER. ERR packets carry none, so a ping asks for them. MariaDB keeps the
/// old account with a reset session. MySQL disconnects, and the session then ends, as it does if a transaction is still open.
async fn status_when_refused(server: &mut ServerConnection) -> Result<u16, End> {
    match server.ping().await {
        Ok(QueryResult::Ok(ok, _)) if ok.status & capability::IN_TRANS == 0 => Ok(ok.status),
        _ => Err(End::Done),
    }
}
