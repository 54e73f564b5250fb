//! The invariant of a begin: once an application has the xid, the leader that accepted it knows it. If the begin was
//! answered from the log, every leader does.

use crate::database::brief;
use crate::environment::{Env, MAX_START_SKEW_MS};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::{Refusal, Xid};
use atone_tc_server::parts::LeaderRef;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A leader whose clock has jumped this far may refuse or forget an xid.
const CLOCK_JUMP_MS: u64 = 60_000;

pub(crate) struct Begins {
    env: Arc<Env>,
    /// The run of the leader that must know each xid. `None` stands for all leaders.
    known: Mutex<BTreeMap<Xid, Option<String>>>,
}

impl Begins {
    pub(crate) fn new(env: &Arc<Env>) -> Self {
        Self { env: Arc::clone(env), known: Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<Xid, Option<String>>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An application gets an xid before its begin is logged.
    pub(crate) fn accepted(&self, xid: Xid, leader: &LeaderRef) {
        self.known().insert(xid, Some(leader.reached().run));
    }

    /// Checks an answer that a proxy has received.
    pub(crate) fn observe(&self, request: &Request, answer: &Answer, leader: &LeaderRef) {
        if leader.now() > self.env.time() + MAX_START_SKEW_MS.unsigned_abs() + CLOCK_JUMP_MS {
            self.env.violate(|| "the cluster's clock has followed a step of a wall clock".to_owned());
        }
        let xid = match (request, answer) {
            (Request::PipelinedBegin { xid, .. }, Answer::Accepted) => return self.accepted(*xid, leader),
            (Request::PipelinedBegin { xid, .. } | Request::Begin { xid, .. }, Answer::Done) => {
                return drop(self.known().insert(*xid, None));
            }
            (_, answer) if *answer != Answer::Refused(Refusal::Unknown) => return,
            (Request::StatusOf { xid } | Request::Commit { xid, .. } | Request::Rollback { xid, .. }, _) => {
                Some(*xid)
            }
            (Request::Register(register), _) => Some(register.xid),
            (Request::Check(check), _) => check.xid,
            (Request::Target(request), _) => request.xid(),
            _ => None,
        };
        let Some(xid) = xid.filter(|xid| leader.now() < xid.begun_ms() + CLOCK_JUMP_MS) else { return };
        if self
            .known()
            .get(&xid)
            .is_some_and(|run| run.as_ref().is_none_or(|run| *run == leader.reached().run))
        {
            self.env.violate(|| format!("{} is begun, and is unknown to {request:?}", brief(xid)));
        }
    }
}
