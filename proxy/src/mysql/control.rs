//! Control statements on MySQL, which the proxy executes itself.

use super::Command;
use crate::wire::mysql::command;
use atone_undo_log::{
    Unsupported,
    control::{Argument, Control, Function},
    mysql::{
        analyze::{Class, classify, split},
        sql::{SqlMode, identifier},
    },
};

/// The format of the reply.
pub enum Reply<'a> {
    /// Text rows, for COM_QUERY.
    Text(&'a Command),
    /// Binary rows, for COM_STMT_EXECUTE.
    Binary(&'a Command),
}

/// Parses a control statement. `None`: the SQL contains none. One among other statements is an error, since
/// it would go unnoticed.
pub fn read(text: &[u8], mode: SqlMode) -> Option<Result<Control, Unsupported>> {
    let parts = split(text, mode).ok()?;
    let ours = |part: &[u8]| match classify(part, mode) {
        Class::Control(control) => Some(Ok(control)),
        Class::Unsupported(what @ Unsupported::Control(_)) => Some(Err(what)),
        _ => None,
    };
    match parts.as_slice() {
        [] => None,
        [one] => ours(&text[one.clone()]),
        many => many.iter().find_map(|part| ours(&text[part.clone()])).map(|_| {
            Err(Unsupported::control("an atone function or SET of the xid in a multi-statement query"))
        }),
    }
}

/// The placeholder that is prepared on the server instead: it has the same number of parameters and one
/// column.
pub fn prepared(control: &Control, command: &Command) -> Command {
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
