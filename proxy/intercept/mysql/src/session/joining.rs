//! Starts and ends the binding of one local transaction, and applies the database's write rules, around each
//! statement.
//!
//! The *binding* is the link between a session and an xid. A tag, such as `/*atone_xid='XID'*/`, binds one local transaction. The
//! write rules are `require_xid` and `exclude_tables`.
//!
//! A statement's `Role` says what it means for that binding. `Neutral` touches no protected row, and `Read` includes SET and
//! locking reads. Two roles may write: `Write`, and `Other`, which is DDL and whatever else a global transaction refuses.
//!
//! A tag takes effect in two steps. A statement that only reads just records it, so that the session has *joined* the xid. The
//! first statement that writes or locks *enters* the global transaction, and the session is then *bound*.
//!
//! The session's `tags` hold what the running command carries. Its `xid` is the tag, or the error for an invalid one. Its
//! `gateway_trace` is set if the statement belongs to a request that the *gateway*, the proxy's HTTP listener, runs in a global
//! transaction. The session's `may_have_written` says that the open local transaction may have written outside a global one, and
//! so cannot join any more.

use super::{
    Session,
    required_xid::{missing_xid, sole_table},
};
use crate::{
    link::{End, Link, Stop},
    plan::{Plan, Role, Scope, Sql},
    reach::calls_writers,
    replica::only_reads_on_replica,
    reserve::release_if_ended,
    statement::{Body, Statement},
    transaction::Branch,
};
use atone_proxy_branch::{lost_tags::check_untagged_write, tag};

impl Session {
    /// Joins the statement's local transaction to a global one if a tag calls for it, and returns the statement's role. After an
    /// error the statement must not run.
    pub(super) async fn before_statement(&mut self, statement: &Statement) -> Result<Role, Stop> {
        let plan = statement.plan();

        // Most statements have no tag and meet no rule, and end here.
        if !self.concerns_binding_or_rules(plan) || !statement.command.runs_sql() {
            return Ok(Role::Neutral);
        }

        let role = role_of(&mut self.link, statement).await?;
        let tag = match self.tags.xid.clone() {
            // Nothing may keep a client from rolling back.
            _ if role == Role::Rollback => return Ok(role),
            Err(failure) => return Err(failure.into()),
            // Its tag belongs to the transaction that it begins.
            Ok(_) if role == Role::Begin => return Ok(role),
            Ok(tag) => tag,
        };

        // Find out whether it writes. A read may do so through its functions, which are looked up only if that could make the
        // session enter a global transaction, or need an xid.
        let joins = tag.is_some() || self.tx.binding.joined().is_some();
        let unbound = !self.tx.binding.is_bound();
        let may_need_xid = self.link.resource.rules.may_require_xid() || self.tags.gateway_trace.is_some();
        let checks_calls = unbound && role == Role::Read && (joins || may_need_xid);
        let may_write =
            role == Role::Write || (checks_calls && read_may_write(&mut self.link, &statement.sql).await?);
        let writes = may_write && !stays_local_on_replica(&mut self.link, statement).await?;

        // Without an xid, refuse a write that needs one. A write in a gateway's trace needs the xid of that trace's transaction.
        if !joins {
            if writes && let Some(prefix) = self.tags.gateway_trace {
                Box::pin(check_untagged_write(&mut self.tx.binding, prefix)).await?;
            }
            if writes && let Some(failure) = missing_xid(&mut self.link, statement).await? {
                return Err(failure.into());
            }
            self.may_have_written |= matches!(role, Role::Write | Role::Other);
            return Ok(role);
        }

        // Follow the tag. Only a statement that writes or locks enters the global transaction.
        let enters = writes || role == Role::Other || (role == Role::Read && plan.may_lock());

        // A write under an xid that came only with a trace, and has committed already, may run as a local one. `requires_xid`
        // rules that out, because the write rules forbid this statement outside a global transaction.
        let requires_xid = unbound && enters && missing_xid(&mut self.link, statement).await?.is_some();
        let access = if enters { tag::Access::Enters } else { tag::Access::Reads };
        tag::follow(self, tag, access, requires_xid).await?;
        self.may_have_written |= matches!(role, Role::Write | Role::Other) && !self.tx.binding.is_bound();
        Ok(role)
    }

    /// Whether a statement may change the binding, or meet a write rule.
    fn concerns_binding_or_rules(&self, plan: &Plan) -> bool {
        let rules = &self.link.resource.rules;
        let carries_tag_or_trace = self.tags.xid != Ok(None) || self.tags.gateway_trace.is_some();
        let was_joined_by_tag = self.tx.binding.is_local();
        if carries_tag_or_trace || was_joined_by_tag {
            return true;
        }

        // The statement may use an excluded table, or an id generator's table.
        if !rules.excluded().is_empty() || plan.may_use_sequence_table() {
            return true;
        }

        // An unbound session may need an xid. And a write in its transaction keeps that from joining later.
        !self.tx.binding.is_bound() && (rules.may_require_xid() || !self.link.state.autocommits())
    }

    /// Ends the binding of a local transaction that has ended.
    pub(super) fn after_statement(&mut self, role: Role) {
        // BEGIN ends a transaction too, because it commits the open one.
        let ends = matches!(role, Role::Begin | Role::Commit | Role::Rollback);
        if ends {
            self.tx.reservations.release();
        }
        release_if_ended(&self.link, &mut self.tx);
        self.report_progress(role);

        // The binding stays while there is a branch, as after a ROLLBACK that KILL has interrupted. It also stays in a
        // transaction that was rolled back without the client's request (`aborted`), until the client ends that.
        if self.tx.branch.is_none() && self.link.state.aborted().is_none() {
            self.renew_binding(role, ends);
        }
    }

    /// Notes for the coordinator whether the local transaction has committed, or is still open.
    fn report_progress(&mut self, role: Role) {
        let continues = self.tx.branch.is_some() || self.link.state.in_transaction();
        let has_autocommitted = !continues
            && role != Role::Rollback
            && self.link.state.autocommits()
            && self.link.state.aborted().is_none();
        if has_autocommitted {
            // The `write_log` reports a session's committed writes to the coordinator. An autocommit write that changes no row
            // has no phase one, so its commit is noted here, without a branch (`None`).
            self.tx.binding.write_log.note_commit(None);
        }

        // A global commit waits for each *open branch*, which is a local transaction that is about to write or has written. Close
        // this session's if it has ended, or has written nothing after all.
        let writes = self.tx.branch.as_ref().is_some_and(Branch::has_writes);
        self.tx.binding.open_branch.after_statement(continues, writes, &mut self.link.client);
    }

    /// Drops what belongs to a local transaction that is over, and records the tag of one that has just begun. `ends` says that
    /// the statement was a BEGIN, COMMIT or ROLLBACK.
    fn renew_binding(&mut self, role: Role, ends: bool) {
        // Once the local transaction is over, the next one may join again.
        if ends || self.link.state.autocommits() {
            self.may_have_written = false;
            self.tx.binding.end_local_transaction();
        }
        if !self.link.state.in_transaction() {
            // Without autocommit, a pool may take this connection back without a COMMIT or ROLLBACK. Its next user must not
            // inherit a recorded tag.
            self.tx.binding.forget_tag();

            // No transaction is open after DDL, so it has committed what was written.
            if role == Role::Other {
                self.may_have_written = false;
            }
        } else if ends
            && self.tx.binding.joined().is_none()
            && let Ok(Some(xid)) = &self.tags.xid
        {
            // The statement has begun a transaction, as BEGIN or COMMIT AND CHAIN does. Its tag belongs to that one.
            self.tx.binding.record_tag(*xid);
        }
    }
}

/// The statement's role, which is `Excluded` if it needs no xid although it writes or locks.
async fn role_of(link: &mut Link, statement: &Statement) -> Result<Role, End> {
    let plan = statement.plan();
    let role = match statement.body {
        Body::Text | Body::Control(_) => plan.role(),
        // A statement that is too large to analyse counts as a write.
        Body::Oversized => Role::Write,
        Body::Missing => Role::Neutral,
    };

    // A write to a table in `exclude_tables` is excluded.
    if role == Role::Write && writes_excluded_table(link, &statement.sql).await? {
        return Ok(Role::Excluded);
    }

    // So is a locking read of such tables alone, and a statement that uses only a table from which an id generator takes its
    // blocks of ids. A search of the text spares most statements the lookup.
    let is_locking_read = role == Role::Read && plan.may_lock();
    let may_be_excluded =
        plan.may_use_sequence_table() || (is_locking_read && names_listed_table(link, &statement.sql));
    if may_be_excluded && Box::pin(uses_only_excluded_tables(link, &statement.sql)).await? {
        return Ok(Role::Excluded);
    }
    Ok(role)
}

/// Whether the database is a read-only replica, and this statement need not count as a write there although it looks like one. An
/// example is the CALL of a procedure that only reads.
async fn stays_local_on_replica(link: &mut Link, statement: &Statement) -> Result<bool, End> {
    if !link.resource.backend.is_read_only() {
        return Ok(false);
    }

    // A multi-statement is not judged as a whole. If the proxy splits it, each of its statements comes here again by itself. If
    // not, it gets the check of local writes, which a replica refuses. So no write in it can pass unnoticed.
    let has_parts =
        statement.command.is_query() && statement.sql.parts().is_some_and(|parts| parts.ranges.len() > 1);
    if has_parts && link.resource.checks_writes {
        return Ok(true);
    }
    only_reads_on_replica(link, statement).await
}

/// Whether a read calls a stored function or a view that may write.
async fn read_may_write(link: &mut Link, sql: &Sql) -> Result<bool, End> {
    let may_call = sql.plan.may_call() || link.mysql.catalog.had_writing_views();
    Ok(may_call && calls_writers(link, sql).await?)
}

/// Whether the text has the name of a table in `exclude_tables`.
fn names_listed_table(link: &Link, sql: &Sql) -> bool {
    link.resource.rules.excluded().iter().any(|listed| {
        let name = listed.split_once('.').map_or(listed.as_str(), |(_, name)| name);
        sql.plan.says(name.as_bytes())
    })
}

/// Whether a write changes one excluded table, and no other by a trigger, cascade or function.
async fn writes_excluded_table(link: &mut Link, sql: &Sql) -> Result<bool, End> {
    if link.state.aborted().is_some() || !names_listed_table(link, sql) {
        return Ok(false);
    }
    Ok(sole_table(link, sql).await?.is_some_and(|table| link.resource.rules.excludes(&table)))
}

/// Whether a statement writes or locks excluded tables, and uses no other. It must not make its transaction a branch, not even an XA
/// branch: an id generator keeps its block in memory, so after a rollback the table would hand those ids out again.
async fn uses_only_excluded_tables(link: &mut Link, sql: &Sql) -> Result<bool, End> {
    let may_change = sql.plan.sole_target().is_some() || (sql.plan.is_read() && sql.plan.may_lock());
    if !may_change || link.state.aborted().is_some() {
        return Ok(false);
    }
    let settings = link.settings().await?;
    let sql = link.sql_under(sql, &settings);
    let is_whole = sql.is_readable() && !sql.plan.may_be_multi_statement();
    let Some(tables) = sql.plan.tables_read() else { return Ok(false) };
    if !is_whole || tables.is_empty() {
        return Ok(false);
    }
    for table in tables {
        // If the table cannot be looked up, the statement is planned as usual, and that reports the error.
        let entry = link.frontend.planner(&settings, Scope::Global).entry(table).await;
        if !entry.is_ok_and(|entry| entry.is_excluded(&link.resource.rules) && entry.writes_only_itself()) {
            return Ok(false);
        }
    }
    Ok(true)
}
