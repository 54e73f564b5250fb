//! Generates ids from the clock and random numbers.

use atone_protocol::{BranchId, Lineage, UndoKey, Xid};
use std::time::{SystemTime, UNIX_EPOCH};

/// A new id for a message that an application stores with `atone_publish`. It sorts by this host's time. It only borrows the type
/// `Xid`: the xids of global transactions come from the coordinator's client.
pub fn message() -> Xid {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Xid::new(now.as_millis() as u64, rand::random())
}

/// A new *lineage*: the random identity of a database, which its replicas and backups inherit. It is never zero.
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
