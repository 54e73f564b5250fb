//! Makes a stopped node the only member of a new cluster, with the log that it has. An operator does that with
//! `atone-tc --force-new-cluster`, when most nodes have lost their data.
//!
//! The cluster id changes, so that a lost node that returns cannot reach it. `data_dir/predecessors` lists the former ids, which
//! lets proxies and databases accept the new one.

use super::frame::encode_record;
use super::{ClusterId, Directory, Identity, LoadedNode, Record, Vote, log_id};
use crate::state::{Command, Entry, FORMAT, State};
use openraft::{BasicNode, EntryPayload, Membership};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const PREDECESSORS: &str = "predecessors";

/// The ids of the clusters from which this node's was rebuilt.
pub fn predecessors(directory: &Path) -> Vec<String> {
    fs::read_to_string(directory.join(PREDECESSORS))
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_owned)
        .collect()
}

/// A rebuild that has not been written yet. It holds the directory's lock.
pub struct Rebuild {
    directory: Directory,
    loaded: LoadedNode,
    /// The node's present identity.
    pub identity: Identity,
    /// The present voters and their addresses.
    pub voters: BTreeMap<u64, String>,
    /// The state that the new cluster will start with.
    pub state: State,
}

/// The first command of the new cluster. Its entry `Rebuilt` puts all undecided transactions in doubt, because their decisions
/// may have been lost. `Upgrade` first raises the log's format, so that it allows that entry. The state's clock never goes back,
/// so `at: 0` leaves it as it is.
fn command() -> Command {
    Command { at: 0, entries: vec![Entry::Upgrade { format: FORMAT }, Entry::Rebuilt] }
}

impl Rebuild {
    /// Reads a data directory.
    pub fn plan(path: &Path) -> Result<Self, Box<dyn Error>> {
        let no_member = || format!("data_dir {} is not that of a voting member of a cluster", path.display());
        let identity =
            Directory::read_identity(path)?.filter(|identity| !identity.removed).ok_or_else(no_member)?;
        let directory = Directory::open(path)?;
        let loaded = LoadedNode::read(&directory)?;
        let voters = Some(loaded.voters())
            .filter(|voters| voters.contains_key(&identity.node))
            .ok_or_else(no_member)?;

        // Compute the new cluster's state: the snapshot (`image`), every later entry of the log, and the rebuild's own command.
        let image = loaded.image.clone().unwrap_or_default();
        let mut state = image.state;
        for entry in
            loaded.recovered.entries.values().filter(|entry| Some(entry.log_id) > image.meta.last_log_id)
        {
            if let EntryPayload::Normal(command) = &entry.payload {
                state.command(entry.log_id.leader_id.term, command.clone());
            }
        }
        // The term matters only for a command that names its leader's term, which this one does not.
        state.command(0, command());
        Ok(Self { directory, loaded, identity, voters, state })
    }

    /// Writes the rebuild to the data directory, and returns the new cluster's id. After a crash it can be run again. This node
    /// becomes the `founder`, which starts the cluster instead of waiting for a leader.
    pub fn write(mut self) -> Result<ClusterId, Box<dyn Error>> {
        let path = self.directory.path();
        let me = Identity { cluster: ClusterId::random(), founder: true, ..self.identity };
        let mut list = File::options().create(true).append(true).open(path.join(PREDECESSORS))?;
        writeln!(list, "\n{}", self.identity.cluster).and_then(|()| list.sync_all())?;

        // These files describe the old cluster's log: the indexes that its nodes have acknowledged, and its periods of
        // leadership.
        for name in ["reached", "runs"] {
            fs::remove_file(path.join(name))
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
        }

        // In a new term, append a membership with only this node, and the rebuild's command.
        let last = self.loaded.last();
        let term = self.loaded.recovered.vote.map_or(0, |vote| vote.leader_id.term) + 1;
        let members = Membership::new(
            vec![BTreeSet::from([me.node])],
            BTreeMap::from([(me.node, BasicNode::new(&self.voters[&me.node]))]),
        )?;
        let mut records = encode_record(&Record::Vote(Vote::new(term, me.node)), Vec::new())?;

        // A snapshot may be ahead of the log. The log is then purged up to it, so that the new entries leave no gap.
        let covered = self.loaded.image.as_ref().and_then(|image| image.meta.last_log_id);
        if let Some(covered) = covered.filter(|covered| covered.index == last) {
            records = encode_record(&Record::Purged(covered), records)?;
        }
        for (payload, index) in
            [EntryPayload::Membership(members), EntryPayload::Normal(command())].into_iter().zip(last + 1..)
        {
            let log_id = log_id(term, me.node, index);
            records = encode_record(&Record::Append(openraft::Entry { log_id, payload }), records)?;
        }

        // `last + 2` is the index of the second of those two entries.
        self.loaded.segments.append(&records, last + 2)?;

        // The identity changes last, so that the new cluster's id never goes with a log that still has the old members.
        self.directory.become_node(&me)?;
        Ok(me.cluster)
    }
}
