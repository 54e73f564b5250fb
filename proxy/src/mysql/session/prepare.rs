//! COM_STMT_PREPARE. The proxy keeps the text under the id that the server assigns, and routes each execution by it.

use super::{read_committed::Reads, tags::carried_by};
use crate::{
    mysql::{
        link::{Command, End, Link, without_outer_comments},
        statement::Mentions,
        transaction::Transaction,
    },
    txn::ClientError,
    wire::mysql::command,
};
use atone_undo_log::{
    control::{Argument, Control, Function},
    mysql::sql::identifier,
};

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
    let instead = control.as_ref().map(|control| placeholder(control, command));
    let relayed = link.relay(instead.as_ref().unwrap_or(command)).await?;
    if let Some(code) = relayed.outcome.error {
        tx.check_after_error(link, code).await?;
    }
    if let Some(prepared) = relayed.outcome.prepared {
        // Statements that differ only in their tags share one analysis.
        let text =
            if carried.tags.is_empty() { text } else { without_outer_comments(text, link.settings.mode()) };
        link.statements.prepared(prepared, &text, (control, carried, link.settings.epochs()));
    }
    Ok(())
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
