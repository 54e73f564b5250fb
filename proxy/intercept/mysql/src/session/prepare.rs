//! COM_STMT_PREPARE. The proxy keeps the text under the id that the server assigns, and routes each execution by it.
//! Texts that differ only in their tags share one statement.
//!
//! A statement that is shared in this way has the text without its tags. Each of the client's texts gets a *handle*, a statement
//! id of the proxy (`crate::link::handles`). `Carried` is what a text's comments carry, such as its tag. `Comments` is the part
//! of that which a handle keeps.

use super::{read_committed::Reads, tags::carried_by};
use crate::{
    error,
    link::{ColumnSource, Command, End, Link, edit_statuses_of, with_pinned_counts},
    plan::{Mentions, Plan, Scope, Sql},
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, tag::Comments};
use atone_proxy_io::wire::{
    mysql::{
        capability::{AUTOCOMMIT, IN_TRANS},
        command,
        reply::Expect,
    },
    text::may_carry_xid,
};
use atone_sql::{
    carrier::Carried,
    control::{Argument, Control, Function},
    mysql::sql::identifier,
};
use bytes::Bytes;
use std::time::Instant;

/// Handles a COM_STMT_PREPARE, and replies.
pub(crate) async fn prepare(
    link: &mut Link,
    tx: &mut Transaction,
    reads: &mut Reads,
    command: &Command,
) -> Result<(), End> {
    // Copy the text: a slice would keep the whole read buffer alive.
    let mut sql = link.read_sql(Bytes::copy_from_slice(&command.payload[1..]));
    let carried = carried_by(link, &mut sql).await?;

    // Remember the newest xid that the client has sent, and whether the text names `@atone_isolation`.
    tx.binding.tag_history.text_arrived(&carried);
    reads.note_mention(&sql.plan);
    let control = match control_of(&sql) {
        Ok(control) => control,
        Err(failure) => {
            // On MariaDB the id -1 names the last prepared statement. After this refusal it must name none.
            link.statements.refused();
            return link.fail(&failure).await;
        }
    };

    // What the server prepares depends on the text:
    //
    // | The text | The server gets |
    // |---|---|
    // | Can be shared, which a control statement never can | `untagged`: the edited text without the comments around it |
    // | Is a control statement | `instead`: a placeholder |
    // | Needs an edit | `instead`: the edited text |
    // | Any other | The client's `command` |
    //
    // `sql` follows the edits. `comments` is `None` if the text cannot get a handle, and so cannot be shared.
    let comments = Comments::of(sql.text(), &carried).filter(|_| link.statements.has_room_for_handle());

    let mut instead = control.as_ref().map(|control| placeholder(control, command));

    // A text has up to two edits. The end of its xid is *masked*, because the server logs statements, and whoever has a
    // whole xid can join the transaction. Calls of ROW_COUNT() and FOUND_ROWS() are *pinned*: they read user variables instead,
    // because the proxy's own queries overwrite the server's values.
    let masked = sql.masked_text(&carried.tags);
    let is_masked = masked.is_some();
    if let Some(masked) = masked.map(Bytes::from) {
        sql = sql.with_other_comments(masked.clone()).unwrap_or_else(|| link.read_sql(masked));
    }
    if let Some(pinned) = with_pinned_counts(&sql) {
        instead = instead.or_else(|| Some(preparing(&pinned)));
        sql = link.read_sql(pinned.into());
    } else if is_masked {
        instead = instead.or_else(|| Some(preparing(sql.text())));
    }

    // Texts that differ only in the tags around them share one statement. `body` leaves those comments out. A text that may still
    // have an xid without them is not shared.
    let untagged = sql.text().slice(sql.body());
    match comments.filter(|_| sql.plan.is_one_statement() && !may_carry_xid(&untagged)) {
        Some(comments) => prepare_shared(link, tx, untagged, &sql.plan, comments).await,
        None => relay(link, tx, instead.as_ref().unwrap_or(command), sql, control, carried).await.map(drop),
    }
}

/// The parsed call, if the text is a *control statement*: a call of one of Atone's functions, such as `SELECT atone_begin()`. It
/// fails if the text addresses Atone in another way, as by naming the schema `atone`.
fn control_of(sql: &Sql) -> Result<Option<Control>, ClientError> {
    match sql.plan.mentions() {
        Some(Mentions { invalid_value: Some(why), .. }) => Err(ClientError::invalid_value(why)),
        Some(Mentions { control: Some(control), .. }) => {
            let call = control.as_ref().map_err(Clone::clone).and_then(|control| sql.call(control));
            call.map(Some).map_err(|what| ClientError::unsupported(&what))
        }
        Some(Mentions { names_schema: true, .. }) => Err(error::reserved_schema()),
        Some(_) | None => Ok(None),
    }
}

/// What the columns of a statement's result depend on. A stored reply to its PREPARE is repeated only while that is unchanged.
async fn column_source(link: &Link, plan: &Plan) -> ColumnSource {
    let generation = link.mysql.catalog.generation();
    let unknown = || ColumnSource::Unknown { at: Instant::now(), generation };
    let (Some(settings), Some(names)) = (link.settings.current(), plan.tables_read()) else {
        return unknown();
    };
    let planner = link.frontend.planner(settings, Scope::Global);
    let mut tables = Vec::with_capacity(names.len());
    for name in names {
        match planner.entry(name).await {
            Ok(entry) if !entry.is_view() => tables.push(entry),
            // With an unknown source, the server is asked again after the next schema change, which advances `generation`, or
            // within a second.
            Ok(_) | Err(_) => return unknown(),
        }
    }
    ColumnSource::Tables(tables)
}

/// A COM_STMT_PREPARE for this text.
fn preparing(text: &[u8]) -> Command {
    Command::new([&[command::STMT_PREPARE], text].concat())
}

/// Has the server prepare a statement, relays the reply, and records the statement. Returns its id, or `None` if the server
/// refuses it.
async fn relay(
    link: &mut Link,
    tx: &mut Transaction,
    command: &Command,
    sql: Sql,
    control: Option<Control>,
    carried: Carried,
) -> Result<Option<u32>, End> {
    let relayed = link.relay(command).await?;

    // Find out whether the error has rolled the local transaction back.
    if let Some(code) = relayed.outcome.error {
        tx.check_after_error(link, code).await?;
    }
    let Some((id, params)) = relayed.outcome.prepared else { return Ok(None) };
    // After a billion statements the server's ids reach the range of the handles. The session ends, because an id would be
    // ambiguous.
    if link.statements.is_handle(id) {
        return Err(End::Done);
    }
    link.statements.prepared(id, params, sql, control, carried, link.settings.epochs());
    Ok(Some(id))
}

/// Replies with a new handle. The server prepares the text only if it has no statement that means the same.
async fn prepare_shared(
    link: &mut Link,
    tx: &mut Transaction,
    text: Bytes,
    plan: &Plan,
    comments: Comments,
) -> Result<(), End> {
    let source = column_source(link, plan).await;
    let mut found = link.statements.find_shared(&text, comments, &source);

    // `then` has the *epochs* at which the shared statement was prepared: counters of possible changes to the session's settings.
    // If they have advanced, the statement serves only if its text still means the same.
    if let Some((_, then)) = found.filter(|(_, then)| *then != link.settings.epochs()) {
        let now = link.settings().await?;
        found = found.filter(|_| link.settings.means_the_same(&text, then, &now));
    }
    let id = match found {
        Some((id, _)) => id,
        None => {
            // Buffer the server's reply. An error goes to the client as it is. A success is stored, and the client gets it with
            // the handle as the statement's id.
            link.client.hold();
            let sql = link.read_sql(text.clone());
            let prepared = relay(link, tx, &preparing(&text), sql, None, Carried::default()).await;
            let reply = link.client.release();
            let Some(id) = prepared? else { return Ok(link.client.write(&reply).await?) };
            link.statements.share(id, &text, reply, comments, source);
            id
        }
    };
    let mut reply = link.statements.add_handle(id, comments).ok_or(End::Done)?;

    // The reply may be a stored one, so it gets the session's current status flags.
    let lasting = IN_TRANS | AUTOCOMMIT;
    let now = link.state.lasting_status();
    edit_statuses_of(Expect::Prepared, &mut reply, link.server.capabilities(), |then| {
        (then & !lasting) | (now & lasting)
    });
    Ok(link.client.write(&reply).await?)
}

/// The placeholder that is prepared on the server for a control statement: it has the same number of parameters and one column.
/// The proxy answers each execution itself. But the client needs a statement id and a description in the reply to its prepare,
/// and the placeholder makes the server supply those. `SET @atone_xid` needs none, because the server runs that too.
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
