//! Handlers of `/v1/resolutions`: the preview of a resolution, its confirmation, and the lasting record.
//!
//! A rollback is *blocked* when a row has changed outside its global transaction, so that the undo would overwrite that change. A
//! *resolution* is an operator's way out, and its *remedy* says what happens to the rows. It takes two requests. The first
//! returns a preview and a *code*, which is a hash of that preview. The second repeats the request with the code.
//!
//! There are three remedies:
//!
//! * `restore` writes the before images back into the columns that the branch has changed, over whatever others have written
//!   there since.
//! * `difference` subtracts from each numeric column what the branch has added to it.
//! * `keep-current` undoes nothing.
//!
//! The *lasting record* is the table `atone.resolutions` in each database.

use super::access::Principal;
use super::audit::{audited, event};
use super::transactions::{JsonResult, body, xid};
use super::{ApiError, SharedAdmin, limit, parameters};
use atone_protocol::resolutions::{Operator, Previewed, Record, Remedy};
use atone_protocol::{BranchId, Xid};
use atone_tc_server_management::api::{self, RemedyName, ResolutionBody};
use atone_tc_server_management::audit::time;
use atone_tc_server_node::leader::{BlockedUndo, LeaderRef};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{RawQuery, State as Shared};
use axum::http::StatusCode;
use sha2::{Digest, Sha256};

/// The most blocked branches in one request. The next request takes the next ones.
const MAX_BLOCKED: usize = 200;
/// The most recorded resolutions in one list.
const MAX_RECORDS: usize = 200;
/// The hexadecimal digits of a preview's code.
const CODE_LENGTH: usize = 16;

/// The query parameters that `list` accepts.
pub(super) const LIST_QUERY: &[&str] = &["xid", "limit"];

/// Which blocked branches a request means.
enum Scope {
    /// Those of one transaction, or only this branch of it.
    Transaction(Xid, Option<BranchId>),
    /// Those with rows in this table, named with or without its schema.
    Table(String),
    All,
}

impl Scope {
    fn of(admin: &SharedAdmin, request: &ResolutionBody) -> Result<Self, ApiError> {
        match (&request.xid, &request.branch, &request.table, request.all) {
            (Some(text), branch, None, false) => {
                let branch = branch.as_deref().map(str::parse).transpose().map_err(ApiError::bad)?;
                Ok(Self::Transaction(xid(admin, text)?, branch))
            }
            (None, None, Some(table), false) => Ok(Self::Table(table.clone())),
            (None, None, None, true) => Ok(Self::All),
            _ => Err(ApiError::bad(
                "give exactly one of \"xid\", \"table\" and \"all\"; \"branch\" needs \"xid\"",
            )),
        }
    }

    /// Whether the scope includes this blocked branch, which is the first of `undo.branches`.
    fn has(&self, undo: &BlockedUndo) -> bool {
        match self {
            Self::Transaction(xid, branch) => {
                undo.xid == *xid
                    && branch.is_none_or(|id| undo.branches.first().is_some_and(|(first, _)| *first == id))
            }
            Self::Table(name) => undo
                .tables
                .iter()
                .any(|table| table == name || table.split_once('.').is_some_and(|(_, plain)| plain == name)),
            Self::All => true,
        }
    }
}

/// The preview for one blocked branch. `undo` has that branch first, followed by the older branches in its database that wait for
/// it. `previews` has a step for each of them, up to the first with an *obstacle*, a reason why it would fail.
struct Planned {
    undo: BlockedUndo,
    previews: Vec<Previewed>,
}

/// Returns the preview of a resolution, and applies it if the request confirms that preview's code. `principal` is the request's
/// client, for the audit log.
pub(super) async fn resolve(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    bytes: Bytes,
) -> JsonResult<api::ResolutionPlan> {
    let leader = admin.leader()?;
    let request: ResolutionBody = body(&bytes)?;
    let remedy = match request.how {
        Some(RemedyName::Restore) => Remedy::Restore,
        Some(RemedyName::Difference) => Remedy::Difference,
        Some(RemedyName::KeepCurrent) => Remedy::KeepCurrent,
        None => {
            return Err(ApiError::bad(
                "\"how\" is required: \"restore\", \"difference\" or \"keep-current\"",
            ));
        }
    };
    let scope = Scope::of(&admin, &request)?;
    let action = format!("resolve {}", remedy.as_str());
    let audit_event = |xid: String| event(&action, xid, (&request.by, &request.reason), &principal);

    // This event is not logged. It only validates and cleans the operator's name and reason.
    let named = audit_event(String::new())?;
    if request.confirm.is_some() && (named.who.is_empty() || named.why.is_empty()) {
        return Err(ApiError::bad(
            "a resolution needs \"by\" (--by) and a \"reason\" (--reason), which are recorded",
        ));
    }

    // Preview it. A confirmation holds only if that gives what the operator has seen.
    let mut plan = preview(&leader, &scope, remedy).await?;
    let code = code_of(&plan);
    let Some(confirmed) = &request.confirm else { return Ok(Json(page(plan, code, false))) };
    if *confirmed != code {
        let why = "the blocked branches or their rows have changed since that preview; nothing was changed: preview again";
        return Err(ApiError::new(StatusCode::CONFLICT, why));
    }

    // Each transaction is resolved by itself, so one that fails does not keep the others blocked.
    let operator = Operator { by: named.who, reason: named.why };
    for planned in &mut plan {
        let mut event = audit_event(planned.undo.xid.to_string())?;
        event.branch =
            planned.previews.first().map(|first| first.step.branch.to_string()).unwrap_or_default();
        let act = async { Ok(apply(&leader, planned, operator.clone()).await) };

        // `audited` writes the event to the audit log, runs `act` once that is on disk, and then logs the first obstacle, or
        // `done`, as its result.
        audited(&admin.audit, event, act, |obstacle| obstacle.clone().unwrap_or_else(|| "done".to_owned()))
            .await?;
    }
    Ok(Json(page(plan, code, true)))
}

/// Previews the remedy for each blocked branch in the scope.
async fn preview(leader: &LeaderRef, scope: &Scope, remedy: Remedy) -> Result<Vec<Planned>, ApiError> {
    let unavailable = |why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why);

    // Make sure that this node still leads, and that its state is current. The state has no rows, so a proxy makes each preview.
    leader.node().linearize().await.map_err(unavailable)?;
    let blocked = leader.node().read(|state| {
        let all = state.blocked_rollbacks().flat_map(|(xid, tx)| BlockedUndo::all_of(xid, tx));
        Vec::from_iter(all.filter(|undo| scope.has(undo)).take(MAX_BLOCKED))
    });
    if let (Scope::Transaction(xid, _), []) = (scope, &blocked[..]) {
        let why = format!(
            "global transaction {xid} has no such blocked branch with rows; atone tx show {xid} lists them"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, why));
    }
    let mut plan = Vec::new();
    for undo in blocked {
        let previews = leader.preview_resolution(&undo, remedy).await.map_err(unavailable)?;
        plan.push(Planned { undo, previews });
    }
    Ok(plan)
}

/// The code of a preview: a short hash of each step's branch, remedy and digest. The *digest* is a hash of the branch's rows as
/// the preview has found them, so the code changes when those rows do.
fn code_of(plan: &[Planned]) -> String {
    let mut hash = Sha256::new();
    for Planned { undo, previews } in plan {
        for Previewed { step, .. } in previews {
            hash.update(format!("{} {} {} {}\n", undo.xid, step.branch, step.remedy.as_str(), step.digest));
        }
    }
    format!("{:x}", hash.finalize())[..CODE_LENGTH].to_owned()
}

/// Takes the steps up to the first that has an obstacle. A step that fails or is not reached gets the failure as its obstacle.
/// Returns the first obstacle, or `None` if all is done.
async fn apply(leader: &LeaderRef, planned: &mut Planned, operator: Operator) -> Option<String> {
    let Planned { undo, previews } = planned;
    let possible = previews.iter().take_while(|one| one.obstacle.is_empty()).map(|one| one.step.clone());
    let steps = Vec::from_iter(possible);
    let count = steps.len();

    // `done` is the number of steps that have succeeded, and `why` says why the next one has not. A proxy changes the rows before
    // the leader logs the resolution. So after an error the rows may be changed while the branch is still blocked, and repeating
    // the command finishes it.
    let (done, why) = leader.apply_resolution(undo, steps, operator).await.unwrap_or_else(|why| {
        (0, format!("the outcome is not known ({why}); preview again, which also finishes what is done"))
    });
    previews.iter_mut().take(count).skip(done).for_each(|failed| failed.obstacle.clone_from(&why));
    previews.iter().map(|one| one.obstacle.clone()).find(|obstacle| !obstacle.is_empty())
}

fn page(plan: Vec<Planned>, code: String, applied: bool) -> api::ResolutionPlan {
    let mut branches = Vec::new();
    for Planned { undo, previews } in plan {
        branches.extend(previews.into_iter().map(|Previewed { step, obstacle, rows }| api::PlannedBranch {
            how: step.remedy.as_str().to_owned(),
            obstacle,
            rows: api::BranchRows::new(undo.xid, step.branch, &undo.target.resource, rows),
        }));
    }
    api::ResolutionPlan { code, applied, branches }
}

/// Lists the resolutions that the databases have recorded, newest first. `missing` names each database (`resource`) whose record
/// cannot be read.
pub(super) async fn list(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::RecordedResolutions> {
    let leader = admin.leader()?;
    let parameters = parameters(query, LIST_QUERY)?;
    let limit = limit(&parameters, 50)?.min(MAX_RECORDS);
    let xid = parameters.get("xid").map(|text| xid(&admin, text)).transpose()?;
    let mut page = api::RecordedResolutions::default();
    for (resource, records) in leader.recorded_resolutions(xid, limit).await {
        match records {
            Ok(records) => page.resolutions.extend(records.into_iter().map(|one| recorded(&resource, one))),
            Err(why) => page.missing.push(format!("{resource}: {why}")),
        }
    }
    page.resolutions.sort_by(|one, other| other.at.cmp(&one.at));
    page.resolutions.truncate(limit);
    Ok(Json(page))
}

fn recorded(
    resource: &str,
    Record { xid, branch, recorded_at, summary, rows }: Record,
) -> api::RecordedResolution {
    api::RecordedResolution {
        at: time(recorded_at),
        xid: xid.to_string(),
        branch: branch.to_string(),
        resource: resource.to_owned(),
        how: summary.remedy.as_str().to_owned(),
        by: summary.operator.by,
        reason: summary.operator.reason,
        direct_writes: summary.direct_writes,
        rows: rows.map(|rows| api::BranchRows::new(xid, branch, resource, rows)),
    }
}
