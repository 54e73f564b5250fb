//! `atone tx resolve` and `atone resolutions`.
//!
//! A rollback is *blocked* if its rows were changed without the proxy. An operator *resolves* it: the first call previews a
//! remedy and prints a code, and a second call with that code applies it. One branch that is named with `--branch` can also be
//! resolved at once, without a preview.
//!
//! A *direct write* is such a change without the proxy. A *TCC* branch (try, confirm, cancel) or a *saga* step has no rows: the
//! coordinator calls a service for it, its *target*.
//!
//! A `Shown` is a response both as JSON and as text, and `show` builds it with a function that writes the text. `cell` formats
//! one field.

use super::http::{CallError, Server, segment};
use super::table::{self, cell, table};
use super::{Shown, Who, path, rows};
use atone_tc_server_management::api::{self, RemedyName};
use atone_tc_server_raft::state::Resolution;
use clap::{ArgGroup, Args};

/// The arguments of `atone tx resolve`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("scope").required(true).args(["xid", "table", "all"]))]
#[command(group = ArgGroup::new("without_rows").args(["retry", "gone", "give_up"])
    .requires_all(["branch", "reason"]).conflicts_with_all(["preview", "confirm"]))]
pub(super) struct Resolve {
    /// The transaction.
    xid: Option<String>,
    /// Its branch, as `atone tx show` prints it. With --reason, --restore and --keep-current then apply without a preview.
    #[arg(long, requires = "xid")]
    branch: Option<String>,
    /// Resolve the blocked transactions that hold rows of this table.
    #[arg(long)]
    table: Option<String>,
    /// Resolve all blocked transactions.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    how: How,
    /// Show each row as it would become, and change nothing. That is the default without --branch.
    #[arg(long, conflicts_with = "confirm")]
    preview: bool,
    /// Apply the preview that has printed this code. Nothing is changed if a row has changed since.
    #[arg(long, value_name = "CODE", requires = "reason")]
    confirm: Option<String>,
    /// The reason, recorded in the timeline and the audit log.
    #[arg(long)]
    reason: Option<String>,
    #[command(flatten)]
    who: Who,
}

/// The resolution of a branch.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct How {
    /// Retry the undo or the call after you have fixed its cause. The branch is blocked again if it still fails.
    #[arg(long)]
    retry: bool,
    /// Undo the branch despite later changes, which are LOST in the columns that it has changed. Other columns of
    /// an updated row stay as they are. If a constraint fails, nothing is changed and the branch stays blocked.
    #[arg(long)]
    restore: bool,
    /// Subtract from each numeric column what the branch has added to it, and keep the direct write's own change. The stock was 50,
    /// the branch took 1, and a delivery added 100: it becomes 150. It always has a preview.
    #[arg(long)]
    difference: bool,
    /// Undo NOTHING: keep all rows of the branch as they are, including those that are not dirty, and discard
    /// its undo record. Any repair is then manual.
    #[arg(long)]
    keep_current: bool,
    /// Abandon the branch because its database is PERMANENTLY LOST or replaced. Nothing is undone. Refused
    /// while a proxy serves that database.
    #[arg(long)]
    gone: bool,
    /// Stop calling the target of a TCC branch or a saga step, or abandon a blocked XA branch. Any repair is then manual.
    #[arg(long)]
    give_up: bool,
}

impl How {
    /// The chosen way to treat the branch's rows. `None` for `--retry`, `--gone` and `--give-up`, which have no preview.
    fn remedy(&self) -> Option<RemedyName> {
        let named = [
            (self.restore, RemedyName::Restore),
            (self.difference, RemedyName::Difference),
            (self.keep_current, RemedyName::KeepCurrent),
        ];
        named.into_iter().find_map(|(is_named, remedy)| is_named.then_some(remedy))
    }

    /// The resolution for a request that applies at once. `None` if it needs a preview.
    fn resolution(&self) -> Option<Resolution> {
        match self.remedy() {
            Some(RemedyName::Restore) => Some(Resolution::Restore),
            Some(RemedyName::KeepCurrent) => Some(Resolution::KeepCurrent),
            Some(RemedyName::Difference) => None,
            None if self.retry => Some(Resolution::Retry),
            // What is left is `--gone` or `--give-up`, which the API does not tell apart.
            None => Some(Resolution::Gone),
        }
    }
}

impl Resolve {
    /// Resolves one named branch at once, or else previews or confirms a plan. Returns the answer to print, and whether a branch
    /// has stayed blocked after a confirmed plan.
    pub(super) fn run(&self, server: &Server) -> Result<(Shown, bool), CallError> {
        let by = self.who.name();

        // One named branch is resolved at once, if there is a reason and the choice needs no preview.
        let how = self.how.resolution().filter(|_| !self.preview && self.confirm.is_none());
        if let (Some(xid), Some(branch), Some(reason), Some(_)) = (&self.xid, &self.branch, &self.reason, how)
        {
            let body = api::ResolveBody { how, reason: reason.clone(), by };
            let page = path(xid, &format!("branches/{}/resolve", segment(branch)));
            return Ok((server.post(&page, &body)?.show(table::resolved), false));
        }

        // Otherwise ask for a plan. Without `confirm` the coordinator only previews it.
        let body = api::ResolutionBody {
            how: self.how.remedy(),
            xid: self.xid.clone(),
            branch: self.branch.clone(),
            table: self.table.clone(),
            all: self.all,
            confirm: self.confirm.clone(),
            reason: self.reason.clone().unwrap_or_default(),
            by,
        };
        let answer = server.post::<api::ResolutionPlan>("/v1/resolutions", &body)?;
        let is_blocked =
            answer.body.applied && answer.body.branches.iter().any(|one| !one.obstacle.is_empty());
        Ok((answer.show(plan), is_blocked))
    }
}

/// Formats a plan: its preview with the code that confirms it, or its result once it is `applied`. A branch's `obstacle` says why
/// it stays blocked, and is otherwise empty.
fn plan(plan: &api::ResolutionPlan) -> String {
    if plan.branches.is_empty() {
        return "no such rollback is blocked\n".to_owned();
    }
    let mut text = String::new();
    for api::PlannedBranch { how, obstacle, rows } in &plan.branches {
        let outcome = match (obstacle.is_empty(), plan.applied) {
            (true, true) => format!("resolved by {}", cell(how)),
            (true, false) => cell(how),
            (false, _) => format!("STAYS BLOCKED: {}", cell(obstacle)),
        };
        text += &format!(
            "{} branch {} on {}: {outcome}\n",
            cell(&rows.xid),
            cell(&rows.branch),
            cell(&rows.resource)
        );
        if !plan.applied {
            text += &format!("{}\n", rows::listed(rows));
        }
    }
    if !plan.applied {
        text +=
            &format!("Nothing was changed. To apply this, add: --confirm {} --reason …\n", cell(&plan.code));
    }
    text
}

/// Lists the resolutions that the databases have recorded.
pub(super) fn list(server: &Server, xid: Option<&str>, limit: u32) -> Result<Shown, CallError> {
    let answer = server.get("/v1/resolutions", &[("xid", xid), ("limit", Some(&limit.to_string()))])?;
    Ok(answer.show(|record: &api::RecordedResolutions| {
        let mut text = table(
            &record.resolutions,
            "no resolution is recorded",
            &[
                ("time", |one| cell(&one.at)),
                ("xid", |one| cell(&one.xid)),
                ("resource", |one| cell(&one.resource)),
                ("how", |one| cell(&one.how)),
                ("by", |one| cell(&one.by)),
                ("reason", |one| cell(&one.reason)),
                ("direct writes", |one| cell(&one.direct_writes)),
            ],
        );
        for rows in record.resolutions.iter().flat_map(|one| &one.rows) {
            text += &format!(
                "\nrows of branch {} on {}\n{}",
                cell(&rows.branch),
                cell(&rows.resource),
                rows::listed(rows)
            );
        }
        for missing in &record.missing {
            text += &format!("\nINCOMPLETE: cannot read the record of {}\n", cell(missing));
        }
        text
    }))
}
