//! Starts and ends the binding of one local transaction, and applies the database's write rules, around each
//! statement.

use super::Session;
use crate::{
    mysql::{
        Command, Connection, End, Statement,
        capture::plan::Planner,
        global::GlobalState,
        isolation::reach::calls_writers,
        reserve::release_if_ended,
        statement::{
            read_kind::may_lock,
            role::{Role, role_of},
        },
        tags::requires_xid,
    },
    txn::{Branch, ClientError, control::ControlError, tag},
    wire::mysql::command,
};
use atone_undo_log::mysql::analyze::sole_target;

/// What the open local transaction has done before it joins.
#[derive(Default)]
pub struct Joining {
    /// It has run a statement that may have written.
    pub written: bool,
    /// The running statement writes only a table in `exclude_tables`.
    pub excluded_write: bool,
}

impl Session {
    /// Joins the statement's local transaction if a tag calls for it. `Err`: the statement must not run.
    pub(super) async fn before_statement(
        &mut self,
        statement: &Statement,
        command: &Command,
    ) -> Result<Result<Role, ClientError>, End> {
        self.joining.excluded_write = false;
        let rules = &self.conn.resource.rules;
        let concerned = self.tags.xid != Ok(None)
            || self.global.binding.is_local()
            || !rules.excluded().is_empty()
            || !self.global.binding.is_bound() && (rules.may_require_xid() || !self.conn.state.autocommits());
        let runs =
            matches!(command.code(), command::QUERY | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
        if !concerned || !runs {
            return Ok(Ok(Role::Neutral));
        }
        let text = &statement.text;
        let mut role = match self.conn.text_of(command) {
            Some(_) => role_of(statement, self.conn.settings.mode()),
            None if self.conn.statements.has_oversized => Role::Write,
            None => Role::Neutral,
        };

        if role == Role::Write && writes_excluded_table(&mut self.conn, text).await? {
            (role, self.joining.excluded_write) = (Role::Neutral, true);
        }
        let tag = match self.tags.xid.clone() {
            // Nothing may keep a client from rolling back.
            _ if role == Role::Rollback => return Ok(Ok(role)),
            Err(failure) => return Ok(Err(failure)),
            // Its tag belongs to the transaction that it begins.
            Ok(_) if role == Role::Begin => return Ok(Ok(role)),
            Ok(tag) => tag,
        };
        let joins = tag.is_some() || self.global.binding.joined().is_some();
        let unbound = !self.global.binding.is_bound();
        let checks_calls =
            unbound && role == Role::Read && (joins || self.conn.resource.rules.may_require_xid());
        let writes = role == Role::Write || checks_calls && read_may_write(&mut self.conn, text).await?;
        if !joins {
            if writes && requires_xid(&mut self.conn).await? {
                return Ok(Err(ClientError::xid_required(None)));
            }
            self.joining.written |= role >= Role::Other;
            return Ok(Ok(role));
        }
        // A read under `read_committed` must know which uncommitted rows are its own transaction's.
        let enters =
            writes || role == Role::Other || role == Role::Read && (self.reads.enabled || may_lock(text));
        let requires_xid = unbound && enters && requires_xid(&mut self.conn).await?;
        match tag::follow(self, tag, enters, requires_xid).await {
            Ok(()) => {
                self.joining.written |= role >= Role::Other && !self.global.binding.is_bound();
                Ok(Ok(role))
            }
            Err(ControlError::Refused(failure)) => Ok(Err(failure)),
            Err(ControlError::End(end)) => Err(end),
        }
    }

    /// Ends the binding of a local transaction that has ended.
    pub(super) fn after_statement(&mut self, role: Role) {
        let ends = matches!(role, Role::Begin | Role::Commit | Role::Rollback);
        if ends {
            self.conn.reservations.release();
        }
        release_if_ended(&mut self.conn, &self.global);
        let continues = self.global.branch.is_some() || self.conn.state.in_transaction();
        let writes = self.global.branch.as_ref().is_some_and(Branch::has_writes);
        self.global.binding.open_branch.after_statement(continues, writes, &mut self.conn.client);
        // A killed ROLLBACK leaves the branch open, and an aborted transaction lasts until the client ends it.
        if self.global.branch.is_some() || self.conn.state.aborted.is_some() {
            return;
        }
        if ends || self.conn.state.autocommits() {
            self.joining.written = false;
            self.global.binding.end_local_transaction();
        }
        if !self.conn.state.in_transaction() {
            // Without autocommit, a pool may take this connection back without a COMMIT or ROLLBACK.
            self.global.binding.forget_tag();
            self.joining.written &= role != Role::Other;
        } else if let (true, Ok(Some(xid)), None) = (ends, &self.tags.xid, self.global.binding.joined()) {
            self.global.binding.record_tag(*xid);
        }
    }
}

async fn read_may_write(conn: &mut Connection, text: &[u8]) -> Result<bool, End> {
    let may_call = text.contains(&b'(') || conn.frontend.mysql.catalog.had_writing_views();
    Ok(may_call && calls_writers(conn, text).await?)
}

/// Whether a write changes one excluded table, and no other by a trigger, cascade or function.
async fn writes_excluded_table(conn: &mut Connection, text: &[u8]) -> Result<bool, End> {
    let listed = |listed: &String| {
        let name = listed.split_once('.').map_or(listed.as_str(), |(_, name)| name);
        crate::wire::text::mentions(text, name.as_bytes())
    };
    if conn.state.aborted.is_some() || !conn.resource.rules.excluded().iter().any(listed) {
        return Ok(false);
    }
    let (settings, mysql) = (conn.settings().await?, conn.frontend.mysql.clone());
    let target = sole_target(text, settings.mode).filter(|_| settings.readable(text));
    let Some(target) = target else { return Ok(false) };
    let Some(schema) = target.schema.as_ref().or(settings.schema.as_ref()) else { return Ok(false) };
    let Ok(Some(entry)) = mysql.table(schema, &target.name).await else { return Ok(false) };
    let planner = Planner::new(&mysql, &settings);
    Ok(conn.resource.rules.excludes(&entry.name)
        && entry.triggers.is_empty()
        && entry.cascades.is_empty()
        && planner.refuse_writers(text).await.is_ok())
}

/// Relays a write to an excluded table.
pub async fn relay_excluded(
    conn: &mut Connection,
    global: &mut GlobalState,
    command: Command,
) -> Result<(), End> {
    let payload = command.payload.clone();
    let executes = command.code() == command::STMT_EXECUTE;
    if executes {
        conn.statements.note_types(&payload, conn.server.has_attributes());
    }
    global.relay(conn, command).await?;
    if executes {
        conn.statements.forget_long_data(&payload);
    }
    Ok(())
}
