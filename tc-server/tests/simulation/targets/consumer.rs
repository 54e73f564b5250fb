//! The receiver of messages, and their invariants.
//!
//! A message arrives only if its local and its global transaction are committed. The messages of one key first arrive in
//! the order of publication. In the end every committed message has arrived.

use crate::checker::Checker;
use crate::database::{Database, Published, brief};
use crate::environment::Env;
use atone_protocol::Xid;
use atone_tc_server::parts::Call;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

pub(crate) struct Consumer {
    env: Arc<Env>,
    checker: Arc<Checker>,
    databases: Vec<Arc<Database>>,
    arrived: Mutex<BTreeSet<Xid>>,
}

impl Consumer {
    pub(crate) fn new(env: &Arc<Env>, checker: &Arc<Checker>, databases: &[Arc<Database>]) -> Self {
        let (env, checker) = (Arc::clone(env), Arc::clone(checker));
        Self { env, checker, databases: databases.to_vec(), arrived: Mutex::default() }
    }

    /// The outcome of the message's global transaction. A message without one is committed.
    fn decided(&self, message: &Published) -> Option<bool> {
        message.xid.map_or(Some(true), |xid| self.checker.decided(xid))
    }

    pub(crate) fn receive(&self, call: &Call) {
        let id: Xid = call.token.parse().expect("the coordinator checks the id");
        let mut arrived = self.arrived.lock().unwrap_or_else(PoisonError::into_inner);
        if !arrived.insert(id) {
            return;
        }
        self.env.log(|| format!("message {} arrives", brief(id)));
        let problem = self.databases.iter().find_map(|database| {
            database.inspect_published(|all| {
                let message = all.get(&id)?;
                let is_overtaken = |(other_id, other): (&Xid, &Published)| {
                    (other.key == message.key && other.committed_at < message.created_at)
                        && !arrived.contains(other_id)
                        && self.decided(other) != Some(false)
                };
                Some(if self.decided(message) != Some(true) {
                    Some("its global transaction is not committed")
                } else {
                    all.iter().any(is_overtaken).then_some("an older one with its key has not")
                })
            })
        });
        if let Some(problem) = problem.unwrap_or(Some("it is not committed locally")) {
            self.env.violate(|| format!("message {} arrives, and {problem}", brief(id)));
        }
    }

    /// The final check. Returns the number of messages that have arrived.
    pub(crate) fn final_check(&self) -> usize {
        let arrived = self.arrived.lock().unwrap_or_else(PoisonError::into_inner);
        for database in &self.databases {
            database.inspect_published(|all| {
                for (id, message) in all {
                    if self.decided(message) == Some(true) && !arrived.contains(id) {
                        self.env.violate(|| format!("message {} is committed, and is lost", brief(*id)));
                    }
                }
            });
        }
        arrived.len()
    }
}
