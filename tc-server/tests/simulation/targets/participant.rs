//! A service with a barrier that takes part in TCC branches and sagas, and the invariants of both.
//!
//! A confirm, cancel or compensation follows the decision. Actions run in order. In the end each try is confirmed or
//! cancelled as decided, and each saga is whole or compensated in reverse order.

use crate::bugs::Bug;
use crate::checker::Checker;
use crate::database::{Branch, brief};
use crate::environment::Env;
use atone_protocol::targets::Operation::{self, Action, Cancel, Compensate, Confirm, Try};
use atone_protocol::{BranchId, Xid};
use atone_tc_server::parts::{Call, Failure};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The path of an action that answers 409. Every other path is the name of its operation.
pub(crate) const DECLINE: &str = "decline";

#[derive(Default)]
struct State {
    barrier: BTreeSet<(Branch, Operation)>,
    /// The operations that have passed the barrier, for each TCC branch.
    tcc: BTreeMap<Branch, Vec<Operation>>,
    sagas: BTreeMap<Xid, Saga>,
    saga_ids: BTreeMap<String, Xid>,
    /// The tokens of the calls whose success reached their sender.
    acknowledged: BTreeSet<String>,
}

struct Saga {
    steps: u64,
    /// The operations that have passed the barrier, each with its step.
    ran: Vec<(u64, Operation)>,
}

pub(crate) struct Participant {
    env: Arc<Env>,
    checker: Arc<Checker>,
    state: Mutex<State>,
}

fn parse(token: &str) -> Option<(Branch, Operation)> {
    let [xid, branch, name] = token.split('.').collect::<Vec<_>>()[..] else { return None };
    let operation = [Try, Confirm, Cancel, Action, Compensate].into_iter().find(|o| o.as_str() == name)?;
    Some(((xid.parse().ok()?, branch.parse().ok()?), operation))
}

impl Participant {
    pub(crate) fn new(env: &Arc<Env>, checker: &Arc<Checker>) -> Self {
        Self { env: Arc::clone(env), checker: Arc::clone(checker), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a call. The payload of a TCC branch is its id. That of a step is `SAGA_ID STEPS`.
    pub(crate) fn handle(&self, call: &Call) -> Result<(), Failure> {
        if let Err(why) = self.check_call(call) {
            self.env.violate(|| format!("{}: {why}", call.token));
            return Err(why.into());
        }
        if call.path == DECLINE {
            return Err(Failure::new(atone_protocol::targets::FailureKind::Declined, "HTTP 409"));
        }
        let (of, operation) = parse(&call.token).expect("it was checked");
        let runs = self.pass_barrier(of, operation);
        self.env.log(|| format!("{operation:?} of {} in {} runs: {runs}", of.1, brief(of.0)));
        let mut state = self.state();
        match operation {
            _ if !runs => {}
            Try | Confirm | Cancel => state.tcc.entry(of).or_default().push(operation),
            Action | Compensate => {
                state.sagas.get_mut(&of.0).expect("it was checked").ran.push((of.1.as_u64(), operation));
            }
        }
        Ok(())
    }

    /// Follows `atone_barrier`.
    fn pass_barrier(&self, of: Branch, operation: Operation) -> bool {
        let barrier = &mut self.state().barrier;
        let nothing_to_reverse = match operation {
            Cancel if self.env.has(Bug::TryAfterCancel) => !barrier.contains(&(of, Try)),
            Cancel => barrier.insert((of, Try)),
            Compensate => barrier.insert((of, Action)),
            Try | Confirm | Action => false,
        };
        barrier.insert((of, operation)) && !nothing_to_reverse
    }

    fn check_call(&self, Call { token, path, payload, .. }: &Call) -> Result<(), String> {
        let ((xid, branch), operation) = parse(token).ok_or("the token is malformed")?;
        if path != operation.as_str() && (operation, path.as_str()) != (Action, DECLINE) {
            return Err(format!("the path is {path}"));
        }
        let payload = String::from_utf8_lossy(payload.as_deref().unwrap_or_default());
        let wrong_payload = || format!("the payload is {payload:?}");
        match operation {
            Try | Confirm | Cancel if payload != branch.to_string() => return Err(wrong_payload()),
            Try | Confirm | Cancel => {}
            Action | Compensate => {
                let (id, steps) = payload.split_once(' ').ok_or_else(wrong_payload)?;
                self.saga_begun(id, xid, steps.parse().map_err(|_| wrong_payload())?);
            }
        }
        let decided = self.checker.decided(xid);
        match operation {
            Confirm if decided != Some(true) => Err("a confirm comes without a commit".to_owned()),
            Cancel | Compensate if decided != Some(false) => Err("it comes without a rollback".to_owned()),
            Action if !self.follows_its_predecessor(xid, branch) => Err("a step was left out".to_owned()),
            Try | Confirm | Cancel | Action | Compensate => Ok(()),
        }
    }

    fn follows_its_predecessor(&self, xid: Xid, step: BranchId) -> bool {
        step.as_u64() == 1 || self.state().sagas[&xid].ran.contains(&(step.as_u64() - 1, Action))
    }

    /// Records a saga, and checks that no other has its id.
    pub(crate) fn saga_begun(&self, id: &str, xid: Xid, steps: u64) {
        let mut state = self.state();
        state.sagas.entry(xid).or_insert(Saga { steps, ran: Vec::new() });
        if *state.saga_ids.entry(id.to_owned()).or_insert(xid) != xid {
            self.env.violate(|| format!("the saga {id} runs twice"));
        }
    }

    pub(super) fn acknowledge(&self, call: &Call) {
        self.state().acknowledged.insert(call.token.clone());
    }

    /// Whether this call compensates an action of which no coordinator knows that it ran.
    pub(super) fn compensates_unacknowledged(&self, call: &Call) -> bool {
        let Some(((xid, branch), Compensate)) = parse(&call.token) else { return false };
        !self.state().acknowledged.contains(&Action.token(xid, branch))
    }

    /// The final check. Returns the numbers of TCC branches and of sagas.
    pub(crate) fn final_check(&self) -> (usize, usize) {
        let state = self.state();
        for ((xid, branch), ran) in &state.tcc {
            let decided = self.checker.decided(*xid);
            if *ran != [Try, if decided == Some(true) { Confirm } else { Cancel }] {
                self.env.violate(|| {
                    format!("TCC branch {branch} of {} ran {ran:?}; committed: {decided:?}", brief(*xid))
                });
            }
        }
        for (xid, Saga { steps, ran }) in &state.sagas {
            let decided = self.checker.decided(*xid);
            let reversed = if decided == Some(true) { 0 } else { ran.len() as u64 / 2 };
            let actions = (1..=if decided == Some(true) { *steps } else { reversed }).map(|n| (n, Action));
            if !actions.chain((1..=reversed).rev().map(|n| (n, Compensate))).eq(ran.iter().copied()) {
                self.env.violate(|| {
                    format!("saga {} of {steps} steps ran {ran:?}; committed: {decided:?}", brief(*xid))
                });
            }
        }
        (state.tcc.len(), state.sagas.len())
    }
}
