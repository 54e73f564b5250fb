//! The coordinators of a fixture, and the elections among them.

use super::schedule::Election;
use atone_tests::api::{Api, atone};
use atone_tests::servers::Coordinator;
use atone_tests::servers::binaries::Profile;
use atone_tests::wait::Deadline;
use atone_tests::{Failure, Result};
use serde_json::{Value, json};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// One coordinator, or a cluster.
pub(crate) struct Coordinators {
    nodes: Vec<Coordinator>,
    /// The node that was killed, and has not been started again.
    dead: Option<usize>,
}

impl Coordinators {
    pub(crate) fn start(profile: Profile, count: usize) -> Result<Self> {
        if count == 1 {
            return Ok(Self { nodes: vec![Coordinator::start(profile)?], dead: None });
        }
        let nodes = (0..count)
            .map(|_| Coordinator::joining_behind(profile, |port| port))
            .collect::<Result<Vec<_>>>()?;
        let others = Vec::from_iter(nodes[1..].iter().map(Coordinator::grpc));
        let arguments =
            Vec::from_iter(["cluster", "init"].into_iter().chain(others.iter().map(String::as_str)));
        let (code, _, error) = atone(&nodes[0].url(), &arguments)?;
        if code == 0 { Ok(Self { nodes, dead: None }) } else { Err(Failure::new(error)) }
    }

    /// The address list for proxies.
    pub(crate) fn addresses(&self) -> String {
        Vec::from_iter(self.nodes.iter().map(Coordinator::grpc)).join(",")
    }

    /// The index of the leader. `None` during an election.
    pub(crate) fn leader(&self) -> Option<usize> {
        if self.nodes.len() == 1 {
            return Some(0);
        }
        let leads = |health: Value| !health["leader"].is_null() && health["leader"] == health["node_id"];
        let is_leader =
            |node: &usize| self.nodes[*node].api().get("/v1/health").is_ok_and(|(_, health)| leads(health));
        (0..self.nodes.len()).filter(|node| Some(*node) != self.dead).find(is_leader)
    }

    /// The leader's reply to a GET. `None` during an election.
    pub(crate) fn get(&self, path: &str) -> Option<Value> {
        let (status, body) = self.nodes[self.leader()?].api().get(path).ok()?;
        (status == 200).then_some(body)
    }

    /// Repeats a request until a leader answers it.
    pub(crate) fn until_answered<T>(&self, request: impl Fn(usize, Api) -> Option<T>) -> T {
        let deadline = Deadline::new();
        loop {
            if let Some(answer) = self.leader().and_then(|leader| request(leader, self.nodes[leader].api())) {
                return answer;
            }
            assert!(!deadline.is_over(), "no leader answers");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Starts an election. After a crash it returns at once, while there is no leader.
    pub(crate) fn elect(&mut self, election: Election) {
        match election {
            Election::AfterCrash => {
                let leader = self.until_answered(|leader, _| Some(leader));
                self.nodes[leader].kill9();
                self.dead = Some(leader);
            }
            Election::ByTransfer => self.until_answered(|_, api| {
                api.post("/v1/cluster/leader", &json!({ "by": "schedule" }))
                    .ok()
                    .filter(|(status, _)| *status == 200)
                    .map(drop)
            }),
        }
    }

    /// Starts the node that was killed, if any, once another leads.
    pub(crate) fn recover(&mut self) {
        if let Some(node) = self.dead {
            self.until_answered(|_, _| Some(()));
            self.nodes[node].restart().expect("the node starts");
            self.dead = None;
        }
    }
}
