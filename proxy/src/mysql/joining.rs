//! Starts and ends the binding of one local transaction, and applies the database's write rules, around each
//! statement.

use super::{
    Command, End, Session,
    capture::plan::Planner,
    isolation::{
        local_writes::kind::{self, Kind},
        locking_reads::may_lock,
    },
    multi_statement::may_be_multi_statement,
};
use crate::{
    txn::{Branch, ClientError, control::ControlError, tag},
    wire::mysql::{capability::QUERY_ATTRIBUTES, command},
};
use atone_undo_log::mysql::{
    analyze::{Class, classify, sole_target, split},
    sql::SqlMode,
};

/// What the open local transaction has done before it joins.
#[derive(Default)]
pub struct Joining {
    /// It has run a statement that may have written.
    pub written: bool,
    /// The running statement writes only a table in `exclude_tables`.
    pub excluded_write: bool,
}

/// What a statement means for the binding. A multi-statement has the greatest of its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// It touches no protected row.
    Neutral,
    /// A read or SET. It may lock, or call a function that writes.
    Read,
    Begin,
    Commit,
    Rollback,
    /// DDL and anything else that a global transaction refuses.
    Other,
    Write,
}

fn activity(text: &[u8], mode: SqlMode) -> Activity {
    if kind::writes(text) {
        return Activity::Write;
    }
    if may_be_multi_statement(text) {
        let Ok(parts) = split(text, mode) else { return Activity::Write };
        if parts.len() > 1 && !kind::defines_routine(text, mode) {
            let most = parts.into_iter().map(|part| activity(&text[part], mode)).max();
            return most
                .filter(|most| *most <= Activity::Read || *most == Activity::Write)
                .unwrap_or(Activity::Other);
        }
        if parts.len() > 1 {
            return if kind::goes_on(text, mode) { Activity::Write } else { Activity::Other };
        }
    }
    if kind::is_read(text) {
        return Activity::Read;
    }
    match classify(text, mode) {
        Class::Read | Class::Set => Activity::Read,
        Class::Begin => Activity::Begin,
        Class::Commit(_) => Activity::Commit,
        Class::Rollback(_) => Activity::Rollback,
        Class::Write => Activity::Write,
        Class::Unsupported(_) if matches!(kind::kind(text, mode), Kind::Write | Kind::Unparsed) => {
            Activity::Write
        }
        Class::Unsupported(_) => Activity::Other,
        Class::Empty
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Autocommit(_)
        | Class::Use
        | Class::Control(_) => Activity::Neutral,
    }
}

impl Session {
    /// Joins the statement's local transaction if a tag calls for it. `Err`: the statement must not run.
    pub async fn before_statement(
        &mut self,
        command: &Command,
    ) -> Result<Result<Activity, ClientError>, End> {
        self.joining.excluded_write = false;
        let rules = &self.resource.rules;
        let concerned = self.tags.xid != Ok(None)
            || self.binding.is_local()
            || !rules.excluded().is_empty()
            || !self.binding.is_bound() && (rules.may_require_xid() || !self.state.autocommits());
        let runs =
            matches!(command.code(), command::QUERY | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
        if !concerned || !runs {
            return Ok(Ok(Activity::Neutral));
        }
        let text = self.text_of(command);
        let mut activity = match &text {
            Some(text) => activity(text, self.settings.mode()),
            None if self.statements.has_oversized => Activity::Write,
            None => Activity::Neutral,
        };
        let text = text.unwrap_or_default();
        if activity == Activity::Write && self.writes_excluded_table(&text).await? {
            (activity, self.joining.excluded_write) = (Activity::Neutral, true);
        }
        let tag = match self.tags.xid.clone() {
            // Nothing may keep a client from rolling back.
            _ if activity == Activity::Rollback => return Ok(Ok(activity)),
            Err(failure) => return Ok(Err(failure)),
            // Its tag belongs to the transaction that it begins.
            Ok(_) if activity == Activity::Begin => return Ok(Ok(activity)),
            Ok(tag) => tag,
        };
        let joins = tag.or(self.binding.joined()).is_some();
        let unbound = !self.binding.is_bound();
        let checks_calls =
            unbound && activity == Activity::Read && (joins || self.resource.rules.may_require_xid());
        let writes = activity == Activity::Write || checks_calls && self.read_may_write(&text).await?;
        if !joins {
            if writes && self.requires_xid().await? {
                return Ok(Err(ClientError::xid_required(None)));
            }
            self.joining.written |= activity >= Activity::Other;
            return Ok(Ok(activity));
        }
        // A read under `read_committed` must know which uncommitted rows are its own transaction's.
        let enters = writes
            || activity == Activity::Other
            || activity == Activity::Read && (self.reads.enabled || may_lock(&text));
        match tag::follow(self, tag, enters).await {
            Ok(()) => Ok(Ok(activity)),
            Err(ControlError::Refused(failure)) => Ok(Err(failure)),
            Err(ControlError::End(end)) => Err(end),
        }
    }

    /// Ends the binding of a local transaction that has ended.
    pub fn after_statement(&mut self, activity: Activity) {
        let ends = matches!(activity, Activity::Begin | Activity::Commit | Activity::Rollback);
        let continues = self.branch.is_some() || self.state.in_transaction();
        let writes = self.branch.as_ref().is_some_and(Branch::has_writes);
        self.binding.open_branch.after_statement(continues, writes, &mut self.client);
        // A killed ROLLBACK leaves the branch open, and an aborted transaction lasts until the client ends it.
        if self.branch.is_some() || self.state.aborted.is_some() {
            return;
        }
        if ends || self.state.autocommits() {
            self.joining.written = false;
            self.binding.end_local_transaction();
        }
        if !self.state.in_transaction() {
            // Without autocommit, a pool may take this connection back without a COMMIT or ROLLBACK.
            self.binding.forget_tag();
            self.joining.written &= activity != Activity::Other;
        } else if let (true, Ok(Some(xid)), None) = (ends, &self.tags.xid, self.binding.joined()) {
            self.binding.record_tag(*xid);
        }
    }

    /// Whether the session's account needs an xid to write.
    pub async fn requires_xid(&mut self) -> Result<bool, End> {
        if !self.resource.rules.may_require_xid() {
            return Ok(false);
        }
        let (settings, rules) = (self.settings().await?, &self.resource.rules);
        let user = settings.account.rsplit_once('@').map_or("", |(user, _)| user);
        Ok(rules.requires_xid(user) || rules.requires_xid(&settings.account))
    }

    async fn read_may_write(&mut self, text: &[u8]) -> Result<bool, End> {
        let may_call = text.contains(&b'(') || self.frontend.mysql.catalog.had_writing_views();
        Ok(may_call && self.calls_writers(text).await?)
    }

    /// Whether a write changes one excluded table, and no other by a trigger, cascade or function.
    async fn writes_excluded_table(&mut self, text: &[u8]) -> Result<bool, End> {
        let listed = |listed: &String| {
            let name = listed.split_once('.').map_or(listed.as_str(), |(_, name)| name);
            crate::wire::text::mentions(text, name.as_bytes())
        };
        if self.state.aborted.is_some() || !self.resource.rules.excluded().iter().any(listed) {
            return Ok(false);
        }
        let (settings, mysql) = (self.settings().await?, self.frontend.mysql.clone());
        let target = sole_target(text, settings.mode).filter(|_| settings.readable(text));
        let Some(target) = target else { return Ok(false) };
        let Some(schema) = target.schema.as_ref().or(settings.schema.as_ref()) else { return Ok(false) };
        let Ok(Some(entry)) = mysql.table(schema, &target.name).await else { return Ok(false) };
        let planner = Planner { mysql: &mysql, settings: &settings, keys_only_mode: None };
        Ok(self.resource.rules.excludes(&entry.name)
            && entry.triggers.is_empty()
            && entry.cascades.is_empty()
            && planner.refuse_writers(text).await.is_ok())
    }

    /// Relays a write to an excluded table.
    pub async fn relay_excluded(&mut self, command: Command) -> Result<(), End> {
        let payload = command.payload.clone();
        let executes = command.code() == command::STMT_EXECUTE;
        if executes {
            self.statements.note_types(&payload, self.server.capabilities & QUERY_ATTRIBUTES != 0);
        }
        self.relay(command).await?;
        if executes {
            self.statements.forget_long_data(&payload);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_multi_statement_has_the_activity_of_its_strongest_part() {
        for (sql, expected) in [
            ("SELECT ';'", Activity::Read),
            ("SET @a = 1; SELECT 1", Activity::Read),
            ("SELECT 1; DELETE FROM t", Activity::Write),
            ("COMMIT; BEGIN", Activity::Other),
            ("/*atone_xid='x'*/ COMMIT; /* end */", Activity::Commit),
            ("CALL p()", Activity::Write),
            ("CREATE TABLE t (a INT)", Activity::Other),
            ("CREATE PROCEDURE p() BEGIN DELETE FROM t; DELETE FROM u; END", Activity::Other),
            ("SAVEPOINT a", Activity::Neutral),
        ] {
            assert_eq!(activity(sql.as_bytes(), SqlMode::default()), expected, "{sql}");
        }
    }
}
