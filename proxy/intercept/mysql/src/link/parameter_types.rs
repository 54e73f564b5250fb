//! Keeps the parameter types of one handle from affecting the executions of another (`super::handles`).
//!
//! Prepared statements that differ only in their tags share one statement on the server. The client gets a *handle* for each,
//! which is a statement id of the proxy. MySQL converts a parameter to the type that it had in an earlier execution. After a
//! number, for example, `'02134'` becomes 2134. So the shared statement is prepared again when another handle brings other types.
//!
//! Long data, a parameter's value that is sent ahead of its execution, would be lost with the old statement. So the decision is
//! already made when such data arrives. The types are not known then, and count as different.

use super::{
    command::{Command, End},
    connection::Link,
    substitute::prepare,
};
use atone_proxy_io::wire::mysql::{command, packet::HEADER};

/// The types of 65,535 parameters end within this many bytes of an execution.
const MAX_HEAD: usize = 256 << 10;

/// Prepares a shared statement again if the arriving command, of this `length`, needs that. Returns false if that has failed. The
/// caller then leaves the handle in the command, and the server rejects it as an unknown id.
pub(super) async fn separate_types(link: &mut Link, length: usize) -> Result<bool, End> {
    let code = link.client.arrived()[HEADER];
    // MariaDB takes the types of each execution as they come.
    if link.mysql.is_mariadb() || ![command::STMT_EXECUTE, command::STMT_SEND_LONG_DATA].contains(&code) {
        return Ok(true);
    }
    let head = HEADER..HEADER + length.min(MAX_HEAD);
    link.client.fill_to(head.end).await?;

    // With query attributes, an execution has another layout. `outdated_by` gives the server's id of the shared statement if
    // other handles have run it with other types.
    let attributes = link.server.has_attributes();
    if let Some(id) = link.statements.outdated_by(&link.client.arrived()[head.clone()], attributes)
        && !Box::pin(prepare_again(link, id)).await?
    {
        return Ok(false);
    }
    link.statements.note_handle_types(&link.client.arrived()[head], attributes);
    Ok(true)
}

/// Replaces a statement on the server. Returns false if the server refuses, or the text may mean something else by now.
async fn prepare_again(link: &mut Link, old: u32) -> Result<bool, End> {
    // This command closes the old statement at the end. Until then it serves to look that statement up by its id.
    let close = Command::new([&[command::STMT_CLOSE], &old.to_le_bytes()[..]].concat());
    let Some((sql, then)) = link.statements.sql(&close.payload).zip(link.statements.reading(&close.payload))
    else {
        return Ok(false);
    };
    let text = sql.text().clone();

    // `then` has the *epochs* at which the statement was prepared, which are counters of possible changes to the settings. If
    // they have moved on, the text must still mean the same under the present settings. `take_effect` brings them up to date with
    // the session's last statement.
    link.settings.take_effect();
    if then != link.settings.epochs() {
        let now = link.settings().await?;
        if !link.settings.means_the_same(&text, then, &now) {
            return Ok(false);
        }
    }
    let (_, Some(new)) = prepare(&mut link.server, &text).await? else { return Ok(false) };

    // Close the old statement. The proxy may have prepared a second form of it, with result columns of its own, which
    // `close_extended` closes. 0 is the sequence id of a command.
    link.close_extended(&close).await?;
    link.server.packets.send(&close.payload, 0).await?;
    link.statements.replace_shared(old, u32::from_le_bytes(new));
    Ok(true)
}
