//! COM_RESET_CONNECTION and COM_CHANGE_USER. The proxy resets its session state once the server has reset its
//! own.

use super::{
    Command, Connection, End, QueryResult, ServerConnection,
    auth::{AuthExchange, AuthOutcome, legs},
    global::GlobalState,
};
use crate::{
    txn::{Binding, ClientError},
    wire::mysql::{auth::Method, capability, command, greeting, packet, scan},
};

/// Returns whether the server has reset the session.
pub async fn reset_connection(
    conn: &mut Connection,
    global: &mut GlobalState,
    command: Command,
) -> Result<bool, End> {
    conn.server.give_back_multi_statements().await?;
    global.binding.open_branch.roll_back(&mut conn.client);
    let payload = command.payload.clone();
    let relayed = global.relay(conn, command).await?;
    if relayed.outcome.error.is_none() {
        conn.settings.note_effect(scan::Effect::Everything, Some(&payload));
    }
    Ok(relayed.outcome.error.is_none())
}

/// Returns whether the server has reset the session.
pub async fn change_user(conn: &mut Connection, binding: &Binding, command: Command) -> Result<bool, End> {
    // User, password and schema are separated by NUL bytes.
    let schema = |w: &[u8]| w.eq_ignore_ascii_case(b"\0atone\0");
    if command.payload.windows(7).any(schema) {
        return conn.fail(&ClientError::reserved_schema()).await.map(|()| false);
    }
    let plugin = greeting::plugin_of_change_user(&command.payload).unwrap_or_default();
    let method = Method::new(plugin, conn.server.auth_method.nonce());
    if !method.first_may_pass(legs(&conn.frontend, &conn.client, &conn.server.packets)) {
        return conn.fail(&ClientError::cleartext_password_refused()).await.map(|()| false);
    }
    conn.server.auth_method = method;
    conn.server.give_back_multi_statements().await?;
    let exchange = AuthExchange {
        frontend: &conn.frontend,
        origin: conn.origin,
        client: &mut conn.client,
        to_client: 1,
        database: &mut conn.server.packets,
        to_database: 1,
        capabilities: conn.server.capabilities,
        method: &mut conn.server.auth_method,
    };
    match Box::pin(exchange.run(&command.frames, &command.payload[1..])).await? {
        AuthOutcome::Accepted(status) => {
            conn.state.status = status;
            binding.activity().set_account(&command.payload[1..]);
        }
        AuthOutcome::Refused => conn.state.status = status_when_refused(&mut conn.server).await?,
        AuthOutcome::Failed => return Err(End::Done),
    }

    conn.settings.forget();
    conn.settings.note_effect(scan::Effect::Everything, None);
    Ok(true)
}

/// After a failed COM_CHANGE_USER, MariaDB keeps the old account with a reset session, and MySQL
/// disconnects. ERR packets carry no status flags.
async fn status_when_refused(server: &mut ServerConnection) -> Result<u16, End> {
    let ping = packet::frames(&[command::PING], 0).0;
    match server.run_raw(&ping).await {
        Ok(QueryResult::Ok(ok, _)) if ok.status & capability::IN_TRANS == 0 => Ok(ok.status),
        _ => Err(End::Done),
    }
}
