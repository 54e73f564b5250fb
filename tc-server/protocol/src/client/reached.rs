//! How far the log of the coordinators has come. One that knows less than was known before was restored from an old backup, and one
//! of another cluster has begun anew, on a disk that was empty: either would take transactions for undecided, or unknown, that are
//! committed.

use std::fmt;
use std::pin::Pin;

/// How far the log of a cluster has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reached {
    /// Which cluster.
    pub cluster: String,
    /// The last entry that its leader had applied.
    pub entry: u64,
    /// By which this leader's time is told from all others, those of the same node too.
    pub run: String,
    /// How much it had applied when it began: no less than any leader of the cluster before has ever told of.
    pub since: u64,
    /// The runs right before this one, each with its `since`, oldest first and without a gap. Only a node that is alone knows them.
    pub former: Vec<(String, u64)>,
}

/// Somebody who may know of a log from before this process began. Err: why the coordinator must not be used.
pub type Witness =
    Box<dyn Fn(Reached) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> + Send + Sync>;

impl fmt::Display for Reached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", self.cluster, self.entry, self.run, self.since)?;
        self.former.iter().try_for_each(|(run, since)| write!(f, " {run}:{since}"))
    }
}

impl Reached {
    /// As [`fmt::Display`] writes it.
    pub(super) fn read(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let (cluster, entry) = (words.next()?.to_owned(), words.next()?.parse().ok()?);
        let (run, since) = (words.next()?.to_owned(), words.next()?.parse().ok()?);
        let former = words.filter_map(|word| word.split_once(':'));
        let former = former.map(|(run, since)| Some((run.to_owned(), since.parse().ok()?)));
        Some(Self { cluster, entry, run, since, former: former.collect::<Option<_>>()? })
    }

    /// Does it lack what the leader of `run` had applied? It does if other runs have written its log at that place, however long it has
    /// become since.
    pub fn lacks(&self, entry: u64, run: &str) -> bool {
        let later = self.former.iter().position(|(former, _)| former == run).map_or(0, |at| at + 1);
        self.run != run && self.former.get(later).map_or(self.since, |(_, since)| *since) < entry
    }

    /// Why a coordinator whose log is this must not be believed by who has seen that one before.
    pub(super) fn denies(&self, before: &Self) -> Option<String> {
        let Self { cluster, .. } = self;
        if *cluster != before.cluster {
            return Some(format!(
                "it is of cluster {cluster}, and the coordinators before were of cluster {}: one of the two has begun anew, most \
                 likely on an empty data_dir. See by 'atone cluster status' which one, before anything is emptied: if \
                 {cluster} is the right one, restart this proxy, otherwise stop that coordinator",
                before.cluster
            ));
        }
        self.lacks(before.entry, &before.run).then(|| {
            format!(
                "its log lacks entry {}, to which cluster {cluster} had come before: it was \
                 restored from an old backup. Stop it, and start it with its newest data. If that is lost, restart this \
                 proxy, which says what to do",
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
        let log = |text: &str| Reached::read(text).unwrap();
        let before = log("c 100 a 7 z:1");
        assert_eq!(log(&before.to_string()), before);
        for (now, denied) in [
            ("c 90 a 7", false),
            ("c 100 b 100", false),
            ("c 900 b 120", false),
            ("c 60 b 50", true),
            ("c 900 b 50", true),
            // Restarted, with all that was; restored from within that run; from before it; and so often that it is forgotten.
            ("c 900 e 800 z:1 a:7 b:100", false),
            ("c 900 e 800 z:1 a:7 b:50", true),
            ("c 900 e 800 z:1 b:5", true),
            ("c 900 e 800 b:120", false),
            ("d 900 b 900", true),
        ] {
            assert_eq!(log(now).denies(&before).is_some(), denied, "{now}");
        }
    }
}
