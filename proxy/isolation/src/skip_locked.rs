//! Bounds how often a SKIP LOCKED read is repeated because of globally locked rows.
//!
//! The server skips only rows that have a row lock, so it may return a row that has only a global lock. The service account then
//! takes that row's lock briefly, so that the server skips the row when the read runs again.

use atone_protocol::LockKey;
use std::collections::BTreeMap;

/// The maximum number of runs of one read.
const MAX_RUNS: usize = 256;
/// The maximum number of runs that may return the same locked row. The service account may fail to lock it once by chance, or
/// always if the reader's own transaction holds the row lock, or another one has a shared lock on the row.
const MAX_RUNS_PER_ROW: usize = 16;

/// The runs so far.
#[derive(Debug, Default)]
pub struct SkipAttempts {
    runs: usize,
    /// How many runs have returned each locked row.
    rows: BTreeMap<LockKey, usize>,
}

impl SkipAttempts {
    /// Records a run that returned these locked rows. `Err` gives the reason to stop.
    pub fn with(&mut self, keys: impl IntoIterator<Item = LockKey>) -> Result<(), String> {
        self.runs += 1;
        if self.runs >= MAX_RUNS {
            return Err(format!("SKIP LOCKED returned globally locked rows {MAX_RUNS} times in a row"));
        }
        for key in keys {
            let times = self.rows.entry(key).or_default();
            *times += 1;
            if *times > MAX_RUNS_PER_ROW {
                let why = "SKIP LOCKED cannot skip it, because this transaction or a shared lock already holds \
                     the row";
                return Err(why.to_owned());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(shown: usize) -> LockKey {
        let key = shown.to_string().into_bytes();
        LockKey::new("s.t", "PRIMARY", &key, &shown.to_string())
    }

    #[test]
    fn attempts_are_bounded_in_total_and_per_row() {
        let mut other = SkipAttempts::default();
        assert_eq!((0..).find(|n| other.with([key(*n)]).is_err()), Some(MAX_RUNS - 1));
        let mut same = SkipAttempts::default();
        assert_eq!((0..).find(|n| same.with([key(*n), key(1000)]).is_err()), Some(MAX_RUNS_PER_ROW));
    }
}
