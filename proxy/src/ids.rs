//! Generates ids from the clock and random numbers.

use atone_protocol::{BranchId, Lineage, UndoKey, Xid};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A new global transaction id.
pub fn xid() -> Xid {
    xid_of_age(Duration::ZERO)
}

/// A new id that ranks like one which began this long ago. The youngest transaction of a deadlock is its victim.
pub fn xid_of_age(age: Duration) -> Xid {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Xid::new(now.saturating_sub(age).as_millis() as u64, rand::random()).with_strictness(false)
}

/// A new database identity.
pub fn lineage() -> Lineage {
    loop {
        if let Some(lineage) = Lineage::new(rand::random()) {
            return lineage;
        }
    }
}

/// A new branch id.
pub fn branch() -> BranchId {
    BranchId::new(rand::random())
}

/// A new key for an undo record. The generator is cryptographically secure.
pub fn undo_key() -> UndoKey {
    UndoKey(rand::random())
}
