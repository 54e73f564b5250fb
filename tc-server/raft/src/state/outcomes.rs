//! The outcomes of transactions that are no longer retained in full.
//!
//! There can be millions, and no entry is applied while the state is copied for a snapshot. So they are grouped by
//! the second in which they began, and copies share a group until it changes.

use atone_protocol::Xid;
use serde::{Serialize, Serializer, ser::SerializeMap};
use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

/// Whether each transaction committed, by the Unix second of its begin. No group is empty. Snapshots store it as one flat map.
#[derive(Debug, Clone, Default)]
pub(super) struct Outcomes(BTreeMap<u64, Arc<BTreeMap<Xid, bool>>>);

fn second(xid: Xid) -> u64 {
    xid.begun_ms() / 1000
}

impl Outcomes {
    /// Whether the transaction has committed. `None` if its outcome is not here.
    pub(super) fn committed(&self, xid: Xid) -> Option<bool> {
        self.0.get(&second(xid))?.get(&xid).copied()
    }

    pub(super) fn insert(&mut self, xid: Xid, committed: bool) {
        Arc::make_mut(self.0.entry(second(xid)).or_default()).insert(xid, committed);
    }

    pub(super) fn oldest(&self) -> Option<Xid> {
        self.0.values().next()?.keys().next().copied()
    }

    pub(super) fn remove_oldest(&mut self) {
        let Some(mut group) = self.0.first_entry() else { return };
        Arc::make_mut(group.get_mut()).pop_first();
        if group.get().is_empty() {
            group.remove();
        }
    }

    /// The xids in this range that have an outcome, in order.
    pub(super) fn within(&self, range: RangeInclusive<Xid>) -> impl Iterator<Item = Xid> {
        let groups = self.0.range(second(*range.start())..=second(*range.end()));
        groups.flat_map(move |(_, group)| group.range(range.clone())).map(|(xid, _)| *xid)
    }
}

impl From<Vec<(Xid, bool)>> for Outcomes {
    fn from(mut all: Vec<(Xid, bool)>) -> Self {
        all.sort_unstable();
        let groups = all.chunk_by(|a, b| second(a.0) == second(b.0));
        Self(groups.map(|group| (second(group[0].0), Arc::new(group.iter().copied().collect()))).collect())
    }
}

impl Serialize for Outcomes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.values().map(|group| group.len()).sum()))?;
        for (xid, committed) in self.0.values().flat_map(|group| group.iter()) {
            map.serialize_entry(xid, committed)?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    fn bytes(value: &impl Serialize) -> Vec<u8> {
        postcard::to_stdvec(value).unwrap()
    }

    proptest! {
        #[test]
        fn it_behaves_and_is_stored_like_one_map(steps in vec((0..5_000_u64, 0..3_u8), 0..60)) {
            let (mut outcomes, mut map) = (Outcomes::default(), BTreeMap::new());
            for (ms, step) in steps {
                let (xid, copy, before) = (Xid::new(ms, 1), outcomes.clone(), bytes(&map));
                if step == 0 {
                    outcomes.remove_oldest();
                    map.pop_first();
                } else {
                    outcomes.insert(xid, step == 1);
                    map.insert(xid, step == 1);
                }
                prop_assert_eq!(bytes(&copy), before);
                prop_assert_eq!(outcomes.committed(xid), map.get(&xid).copied());
                prop_assert_eq!(outcomes.oldest(), map.keys().next().copied());
                let range = xid..=Xid::new(ms + 1_500, 0);
                prop_assert!(outcomes.within(range.clone()).eq(map.range(range).map(|(xid, _)| *xid)));
            }
            let read = Outcomes::from(postcard::from_bytes::<Vec<_>>(&bytes(&map)).unwrap());
            prop_assert_eq!(read.0, outcomes.0);
        }
    }

    #[test]
    fn a_copy_shares_the_groups_that_did_not_change() {
        let mut outcomes = Outcomes::from(vec![(Xid::new(0, 1), true), (Xid::new(1_000, 1), true)]);
        let copy = outcomes.clone();
        outcomes.insert(Xid::new(1_001, 1), false);
        assert_eq!([0, 1].map(|second| Arc::ptr_eq(&outcomes.0[&second], &copy.0[&second])), [true, false]);
    }
}
