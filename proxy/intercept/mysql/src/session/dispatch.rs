//! The way of one command, from its arrival to `drive`, which runs and repeats its statement. The steps here happen once, however
//! often the statement runs.
//!
//! Several steps report to the *write log*, which records what becomes of the session's writes. `self.reads` has the session's
//! state for `read_committed`.
//!
//! `binding.joined()` is the xid that the session is bound to, or that its local transaction is tagged with. `binding.reads_as()`
//! is the xid whose undecided changes its reads may see. That is the same xid, except that it is `None` if the xid comes from a
//! tag and its transaction has rolled back.

use super::{
    Session,
    halt::Halt,
    prepare::prepare,
    read_committed::plan_check,
    reset::{change_user, reset_connection},
    snapshot,
    xa::follow_xa,
};
use crate::{
    error,
    global::own_writes,
    link::{Command, End, Link, pin_row_counts, reply_from_diagnostics},
    plan::{Role, Scope, Sql},
    reserve::await_ddl,
    sql_prepare::read_arguments,
    statement::{Body, Statement},
    transaction::Reading,
};
use atone_proxy_io::boxed::boxed;
use atone_proxy_io::wire::mysql::{command, packet, reply::OkPacket, scan::Effect};
use atone_proxy_isolation::kept_snapshot::KeptSnapshot;
use std::hash::Hash;

impl Session {
    /// Runs a command and sends its reply. `sql` is what it runs, if the proxy has that.
    pub(super) async fn dispatch(&mut self, mut command: Command, sql: Option<Sql>) -> Result<(), End> {
        if command.code() == command::STMT_CLOSE {
            // This has no reply, and preserves the diagnostics.
            return self.link.close_statement(&command).await;
        }
        let body = self.body_of(&command, sql.is_some());
        let mut sql = sql.unwrap_or_else(|| self.link.frontend.plans.empty());
        self.link.command_received(&command, &sql.plan);

        // A *deferred BEGIN* is one that the proxy has answered itself, since XA START may have to replace it. Only a statement
        // with an xid can do that, so any other command sends the BEGIN now. `self.tags` has the xid that came with this command.
        let has_xid = matches!(self.tags.xid, Ok(Some(_))) || self.tx.binding.joined().is_some();
        if !has_xid || !command.runs_sql() || sql.plan.may_be_multi_statement() {
            self.link.send_deferred_begin().await?;
        }

        // Handle the commands that run no statement.
        match command.code() {
            command::QUIT => {
                self.tx.binding.owners.client_quit();
                self.link.server.send(&command).await?;
                return Err(End::Done);
            }
            command::RESET_CONNECTION | command::CHANGE_USER => return Box::pin(self.reset(&command)).await,
            command::STMT_PREPARE => {
                return Box::pin(prepare(&mut self.link, &mut self.tx, &mut self.reads, &command)).await;
            }
            command::INIT_DB => {
                // A new default schema changes how statements are read. The schema `atone` is the proxy's own, and closed to
                // clients.
                self.link.settings.note_effect(Effect::Reading, Some(&command.payload));
                if command.payload[1..].eq_ignore_ascii_case(b"atone") {
                    return self.link.fail(&error::reserved_schema()).await;
                }
            }
            _ => {}
        }

        // Keep the proxy's own queries from showing in the warnings and counts that the statement may ask for. The proxy either
        // answers from what it has saved, or puts variables in place of `ROW_COUNT()` and `FOUND_ROWS()`.
        if reply_from_diagnostics(&mut self.link, &command, &sql).await? {
            return Ok(());
        }
        pin_row_counts(&mut self.link, &mut command, &mut sql).await?;

        // For the SQL command EXECUTE, learn the values of its USING variables.
        read_arguments(&mut self.link, &sql.plan).await?;

        // `execution` is `Some` for a COM_STMT_EXECUTE, which gets any parameter types that the server has missed.
        let execution = self.link.begin_execution(&mut command);

        // Report the statement.
        let mut statement = Statement { command, body, sql };
        self.tx.binding.activity().set_running(statement.sql.plan.clone());
        self.announce(&statement);

        // After Atone has failed a read, its global transaction cannot commit until the read is repeated. The write log checks
        // whether this statement is that repetition, with the same values.
        self.tx.binding.write_log.before_run(|| values_of(&mut self.link, &statement));

        // Bind its transaction, and run it.
        match self.before_statement(&statement).await {
            Ok(role) => self.run_bound(&mut statement, role).await?,
            Err(stop) => self.link.stop(stop).await?,
        }

        // Clean up after the command.
        self.tx.binding.write_log.after_run();
        let command = &statement.command;
        if let Some(execution) = execution {
            self.link.end_execution(execution, command).await?;
        } else if command.code() == command::STMT_BULK_EXECUTE && self.tx.scope() == Scope::Local {
            // The server has used up the long data of a bulk execution, as `end_execution` notes for a single one.
            self.link.statements.forget_long_data(&command.payload);
        }
        self.tx.binding.write_log.statement_ended();
        self.link.command_answered();
        Ok(())
    }

    /// Runs a statement whose binding is settled, and replies. Its `role` is what it means for the binding, such as a read, a BEGIN
    /// or a COMMIT.
    async fn run_bound(&mut self, statement: &mut Statement, role: Role) -> Result<(), End> {
        // `streaks` counts how often in a row rollbacks have made each statement fail. After too many, the statement
        // takes its *turn*, which closes its tables to new global transactions.
        let streaks = &self.link.resource.undecided.streaks;
        let needs_turn = self.link.turn.begin_statement(streaks, statement.sql.plan.clone());
        let turn = if needs_turn { Box::pin(self.take_turn()).await } else { Ok(()) };
        let routed = match turn {
            Ok(()) => self.before_route(statement).await,
            Err(stop) => Err(Halt::Stop(stop)),
        };
        match routed {
            Ok(reading) => self.run_statement(statement, role, reading).await?,
            Err(Halt::Split(parts)) => self.run_multi_statement(statement, &parts).await?,
            Err(Halt::Stop(stop)) => self.link.stop(stop).await?,
        }
        self.link.turn.end_statement(&self.link.resource.undecided.streaks);
        self.after_statement(role);
        Ok(())
    }

    /// Drives a statement, and follows what it does to the snapshot. `reading` is what `read_committed` must check.
    async fn run_statement(
        &mut self,
        statement: &mut Statement,
        role: Role,
        reading: Option<Box<Reading>>,
    ) -> Result<(), End> {
        let plan = statement.plan();

        // At REPEATABLE READ, the transaction's snapshot may hold an undecided change (`may_hide`), which later reads replace
        // with its before image. They must not do so for a row that the transaction has changed itself. The proxy knows the keys
        // of the rows that a write may change. If the count in the reply equals their number, it has changed each of them. With
        // RETURNING the reply has no count.
        let counts_changes = self.reads.are_checked()
            && plan.is_write()
            && plan.starts_with(&["UPDATE", "DELETE"])
            && !plan.says(b"RETURNING")
            && !self.link.state.autocommits()
            && self.tx.snapshot.may_hide(&self.link.resource.undecided, self.tx.binding.reads_as());
        if counts_changes {
            boxed(|| self.drive_counting_changes(statement, role, reading)).await?;
        } else {
            self.drive(statement, role, reading).await?;
        }
        if self.reads.are_checked() && statement.command.runs_sql() {
            snapshot::after_statement(&self.link, &mut self.tx, statement.plan());
        }
        Ok(())
    }

    /// Drives an UPDATE or DELETE with its reply held back, to learn from that how many rows it has changed.
    async fn drive_counting_changes(
        &mut self,
        statement: &mut Statement,
        role: Role,
        reading: Option<Box<Reading>>,
    ) -> Result<(), End> {
        // `recorded` counts the changes that the transaction had before, so that `after_write` can tell which are new.
        let recorded = self.tx.recorded();
        self.link.client.hold();
        let driven = self.drive(statement, role, reading).await;
        let reply = self.link.client.release();
        driven?;
        let changed = changed_rows(statement, &reply);
        snapshot::after_write(&mut self.tx, recorded, changed);
        Ok(self.link.client.write(&reply).await?)
    }

    /// What the proxy has of a command's SQL.
    fn body_of(&self, command: &Command, has_sql: bool) -> Body {
        let prepared = &self.link.statements;
        let control = if command.is_query() { None } else { prepared.control(&command.payload) };
        match control {
            Some(control) => Body::Control(control),
            None if has_sql => Body::Text,
            None if prepared.has_oversized() => Body::Oversized,
            None => Body::Missing,
        }
    }

    /// Reports a new statement to the write log, to the state for `read_committed`, and to the record of the transaction's
    /// tables.
    fn announce(&mut self, statement: &Statement) {
        let tagged_xid = match &self.tags.xid {
            Ok(Some(tag)) => Some(tag.xid),
            Ok(None) | Err(_) => None,
        };
        let xid = self.tx.binding.joined().or(tagged_xid);
        self.tx.binding.write_log.statement_begun(xid, statement.sql.plan.clone());
        if statement.command.is_query() {
            self.reads.note_arrival(statement.plan());
        }
        if statement.command.runs_sql() {
            self.tx.used.statement_begins(statement.plan(), self.link.state.in_transaction());
        }
    }

    /// The steps before the statement gets its route: waits for queued DDL, and begins or ends the XA transaction. Returns what
    /// `read_committed` must check.
    async fn before_route(&mut self, statement: &Statement) -> Result<Option<Box<Reading>>, Halt> {
        let Self { link, tx, .. } = self;
        let plan = statement.plan();
        if tx.binding.joined().is_some()
            && matches!(statement.command.code(), command::QUERY | command::STMT_EXECUTE)
        {
            let may_write = !plan.is_read();
            await_ddl(link, tx, plan, may_write).await?;
        }

        // With `mode = "xa"` or `"auto"`, a branch may be an XA transaction.
        if link.resource.backend.mode().may_prepare() {
            let written = self.may_have_written || !tx.writes.entries().is_empty();
            Box::pin(follow_xa(link, tx, statement, written)).await?;

            // A BEGIN that XA START has not replaced must go to the server now.
            link.send_deferred_begin().await?;

            // A prepared XA branch is invisible to other sessions, so a read may miss the writes of its own global transaction.
            if tx.binding.may_miss_own_writes() && statement.command.runs_sql() {
                Box::pin(own_writes::check_read(link, tx, statement)).await?;
            }
        }

        // Keep a *mark* from before the transaction's snapshot. That is a moment in the order in which this proxy learns of
        // branches and undos. `snapshot_follows` needs it for MariaDB's error about a row that has changed since the snapshot:
        // only an undo after the mark can be the cause.
        self.reads.note_mark(link, &mut tx.snapshot_mark).await;
        link.server.interrupts.snapshot_follows(&link.resource, tx.snapshot_mark);
        if !self.reads.are_checked() {
            // The session may still choose `read_committed` within this transaction.
            tx.snapshot = KeptSnapshot::unknown_since(tx.snapshot_mark);
            return Ok(None);
        }
        let reading = boxed(|| plan_check(link, &mut self.reads, tx.binding.reads_as(), statement)).await?;
        tx.isolation = self.reads.isolation().unwrap_or(link.resource.rules.isolation);
        if statement.command.runs_sql() {
            snapshot::before_statement(link, tx, plan, reading.is_some());
        }
        Ok(reading.map(Box::new))
    }

    /// COM_RESET_CONNECTION and COM_CHANGE_USER.
    async fn reset(&mut self, command: &Command) -> Result<(), End> {
        let link = &mut self.link;
        let tx = &mut self.tx;
        let was_reset = match command.code() {
            command::CHANGE_USER => change_user(link, &tx.binding, &mut self.authenticated, command).await?,
            _ => reset_connection(link, tx, command).await?,
        };
        if was_reset {
            tx.binding.unbind();
            tx.isolation = link.resource.rules.isolation;
            tx.branch = None;
            tx.writes = Default::default();
            tx.beginning = Default::default();
            self.may_have_written = false;
            link.session_reset();
        }
        Ok(())
    }
}

/// How many rows an UPDATE or DELETE has changed, according to its framed `reply`. `None` if that is no OK packet.
fn changed_rows(statement: &Statement, reply: &[u8]) -> Option<u64> {
    let payload = reply.get(packet::HEADER..)?;
    if payload.first() != Some(&0) {
        return None;
    }
    let ok = OkPacket::read(payload)?;

    // An UPDATE reports "Rows matched: 2  Changed: 1  Warnings: 0". The second number is that of the changed rows.
    if statement.plan().starts_with(&["UPDATE"]) { ok.info_number(1) } else { Some(ok.affected) }
}

/// The statement's text and parameters, which are equal for two runs with the same values. If the parameters cannot be decoded,
/// the raw command stands in for them.
fn values_of<'s>(link: &mut Link, statement: &'s Statement) -> impl Hash + use<'s> {
    let params = link.params_of(&statement.command).ok_or(&statement.command.payload);
    (&statement.sql.text()[statement.sql.body()], params)
}
