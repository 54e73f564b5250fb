//! COM_STMT_PREPARE. The proxy keeps the text under the id that the server assigns, and routes each execution by it.
//! Texts that differ only in their tags share one statement.

use super::{read_committed::Reads, tags::carried_by};
use crate::{
    mysql::{
        link::{Command, End, Link, edit_statuses_of, with_pinned_counts, without_outer_comments},
        statement::Mentions,
        transaction::Transaction,
    },
    txn::{ClientError, tag::Comments},
    wire::{
        mysql::{
            capability::{AUTOCOMMIT, IN_TRANS},
            command,
            reply::Expect,
        },
        text::may_carry_xid,
    },
};
use atone_undo_log::{
    carrier::Carried,
    control::{Argument, Control, Function},
    mysql::sql::identifier,
};
use bytes::Bytes;

pub async fn prepare(
    link: &mut Link,
    tx: &mut Transaction,
    reads: &mut Reads,
    command: &Command,
) -> Result<(), End> {
    let (text, mut control) = (command.payload.slice(1..), None);
    let carried = carried_by(link, &text).await?;
    if carried.names_atone {
        reads.note_mention(&text);
        let checked = match Mentions::of(&text, link.settings.mode()) {
            Mentions { invalid_value: Some(why), .. } => Err(ClientError::invalid_value(&why)),
            Mentions { control: None, names_schema: true, .. } => Err(ClientError::reserved_schema()),
            Mentions { control, .. } => control.transpose().map_err(|what| ClientError::unsupported(&what)),
        };
        match checked {
            Ok(found) => control = found,
            Err(failure) => {
                link.statements.refused();
                return link.fail(&failure).await;
            }
        }
    }
    let comments = Comments::of(&text, &carried).filter(|_| link.statements.has_room_for_handle());
    let pinned = with_pinned_counts(&text, link.settings.mode());
    let instead = control
        .as_ref()
        .map(|control| placeholder(control, command))
        .or_else(|| Some(preparing(pinned.as_ref()?)));
    let mut text = pinned.map_or(text, Bytes::from);
    if !carried.tags.is_empty() {
        // Statements that differ only in their tags also share one analysis.
        text = without_outer_comments(text, link.settings.mode());
    }
    match comments.filter(|_| !may_carry_xid(&text)) {
        Some(comments) => prepare_shared(link, tx, &text, comments).await,
        None => {
            relay(link, tx, instead.as_ref().unwrap_or(command), (&text, control, carried)).await.map(drop)
        }
    }
}

fn preparing(text: &[u8]) -> Command {
    Command::new([&[command::STMT_PREPARE], text].concat())
}

/// Has the server prepare a statement, and returns its id.
async fn relay(
    link: &mut Link,
    tx: &mut Transaction,
    command: &Command,
    (text, control, carried): (&[u8], Option<Control>, Carried),
) -> Result<Option<u32>, End> {
    let relayed = link.relay(command).await?;
    if let Some(code) = relayed.outcome.error {
        tx.check_after_error(link, code).await?;
    }
    let Some(prepared @ (id, _)) = relayed.outcome.prepared else { return Ok(None) };
    // After a billion statements the server's ids reach the handles.
    if link.statements.is_handle(id) {
        return Err(End::Done);
    }
    link.statements.prepared(prepared, text, (control, carried, link.settings.epochs()));
    Ok(Some(id))
}

/// Replies with a new handle. The server prepares the text only if it has no statement that means the same.
async fn prepare_shared(
    link: &mut Link,
    tx: &mut Transaction,
    text: &[u8],
    comments: Comments,
) -> Result<(), End> {
    let mut found = link.statements.find_shared(text, comments);
    if let Some((_, then)) = found.filter(|(_, then)| *then != link.settings.epochs()) {
        let now = link.settings().await?;
        found = found.filter(|_| link.settings.means_the_same(text, then, &now));
    }
    let id = match found {
        Some((id, _)) => id,
        None => {
            link.client.hold();
            let prepared = relay(link, tx, &preparing(text), (text, None, Carried::default())).await;
            let reply = link.client.release();
            let Some(id) = prepared? else { return Ok(link.client.write(&reply).await?) };
            link.statements.share(id, text, reply, comments);
            id
        }
    };
    let mut reply = link.statements.add_handle(id, comments).ok_or(End::Done)?;
    let (lasting, now) = (IN_TRANS | AUTOCOMMIT, link.state.lasting_status());
    edit_statuses_of(Expect::Prepared, &mut reply, link.server.capabilities(), |then| {
        then & !lasting | now & lasting
    });
    Ok(link.client.write(&reply).await?)
}

/// The placeholder that is prepared on the server for a control statement: it has the same number of parameters and one
/// column.
fn placeholder(control: &Control, command: &Command) -> Command {
    if control.function == Function::SetXid {
        return command.clone();
    }
    let params = control.arguments.iter().filter(|a| matches!(a, Argument::Param(_))).count();
    let list = ", ?".repeat(params);
    let mut payload = vec![command::STMT_PREPARE];
    payload.extend(
        format!("SELECT CAST(CONCAT(''{list}) AS CHAR(64)) AS {}", identifier(control.column_name()))
            .into_bytes(),
    );
    Command::new(payload)
}
