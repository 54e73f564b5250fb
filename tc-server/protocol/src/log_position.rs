//! The position of a cluster's Raft log, used to detect a coordinator that has lost data.
//!
//! A log that lacks a known entry was restored from an old backup. A log with another cluster id was started
//! on an empty disk. Either would treat committed transactions as undecided or unknown.
//!
//! A *run* is one period of leadership. A proxy remembers the run and the applied index of a leader that it has used. Each later
//! run must have begun at that index or above.

use std::fmt;
use std::pin::Pin;

/// The position of a cluster's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogPosition {
    /// The cluster id.
    pub cluster: String,
    /// The index of the last entry that the leader had applied.
    pub entry: u64,
    /// Random id of this period of leadership (a "run"). It differs even when the same node leads again.
    pub run: String,
    /// The applied index at the start of the run. It is at least as high as any index an earlier leader
    /// reported.
    pub since: u64,
    /// The preceding runs with their `since`, oldest first and without gaps. Only a single-node cluster
    /// records them.
    pub former: Vec<(String, u64)>,
    /// The clusters from which an operator has rebuilt this one.
    pub predecessors: Vec<String>,
}

/// Checks a position against records that outlive this process. The error says why the coordinator must not
/// be used.
pub type LogVerifier =
    Box<dyn Fn(LogPosition) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> + Send + Sync>;

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", self.cluster, self.entry, self.run, self.since)?;
        self.predecessors.iter().try_for_each(|cluster| write!(f, " from={cluster}"))?;
        self.former.iter().try_for_each(|(run, since)| write!(f, " {run}:{since}"))
    }
}

impl LogPosition {
    /// Parses the output of [`fmt::Display`].
    pub fn read(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let cluster = words.next()?.to_owned();
        let entry = words.next()?.parse().ok()?;
        let run = words.next()?.to_owned();
        let since = words.next()?.parse().ok()?;
        let predecessors =
            words.clone().filter_map(|word| Some(word.strip_prefix("from=")?.to_owned())).collect();
        let former = words.filter_map(|word| word.split_once(':'));
        let former = former.map(|(run, since)| Some((run.to_owned(), since.parse().ok()?)));
        Some(Self { cluster, entry, run, since, predecessors, former: former.collect::<Option<_>>()? })
    }

    /// Whether this position's cluster was rebuilt from `cluster`, and so replaces it.
    pub fn succeeds(&self, cluster: &str) -> bool {
        self.cluster != cluster && self.predecessors.iter().any(|former| former == cluster)
    }

    /// Whether this log lacks the index `entry`, which the leader of `run` had applied. It does if another run wrote that index,
    /// however long the log has grown since.
    ///
    /// For example, run A has applied entry 900. The node is restored from a backup that ends at 500, and begins run B with
    /// `since` 500. The entries 501 to 900 of run A are lost, even when B has reached 1,000.
    pub fn lacks(&self, entry: u64, run: &str) -> bool {
        // The run that followed `run` must have begun at `entry` or above. That is the next one in `former`, or the current one
        // at the end of that list. A run that is not listed is older than all known ones, or was lost in a restore, so the oldest
        // known run is tested. With several nodes `former` is empty, and that is the current run.
        let later = self.former.iter().position(|(former, _)| former == run).map_or(0, |at| at + 1);
        self.run != run && self.former.get(later).map_or(self.since, |(_, since)| *since) < entry
    }

    /// Why this log contradicts a position seen earlier, if it does.
    pub fn contradicts(&self, before: &Self) -> Option<String> {
        let Self { cluster, .. } = self;
        if self.succeeds(&before.cluster) {
            return None;
        }
        if *cluster != before.cluster {
            return Some(format!(
                "cluster id mismatch: this coordinator belongs to cluster {cluster}, but the previous \
                 ones belonged to cluster {}. One of the two was probably started on an empty data_dir. \
                 Check 'atone cluster status' before you delete any data. If {cluster} is the right \
                 cluster, restart this proxy; otherwise stop that coordinator",
                before.cluster
            ));
        }
        self.lacks(before.entry, &before.run).then(|| {
            format!(
                "the coordinator's log lacks entry {}, which cluster {cluster} had already applied: it \
                 was restored from an old backup. Stop it and start it with its newest data. If that data \
                 is lost, run atone-tc --force-new-cluster",
                before.entry
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_was_restored_does_not_catch_up() {
        let log = |text: &str| LogPosition::read(text).unwrap();
        let before = log("c 100 a 7 z:1");
        assert_eq!(log(&before.to_string()), before);
        for (now, rejected) in [
            ("c 90 a 7", false),
            ("c 100 b 100", false),
            ("c 900 b 120", false),
            ("c 60 b 50", true),
            ("c 900 b 50", true),
            // In order: restarted intact; restored from within that run; restored from before it; restarted
            // so often that the run is no longer listed.
            ("c 900 e 800 z:1 a:7 b:100", false),
            ("c 900 e 800 z:1 a:7 b:50", true),
            ("c 900 e 800 z:1 b:5", true),
            ("c 900 e 800 b:120", false),
            ("d 900 b 900", true),
            ("d 60 b 50 from=c", false),
            ("d 60 b 50 from=e", true),
        ] {
            assert_eq!(log(now).contradicts(&before).is_some(), rejected, "{now}");
        }
    }
}
