//! The `read_committed` setting, and the undo marks that checked reads need.
//!
//! An undo mark is a position in the coordinator's sequence of undos. Given a mark from before a read, the
//! coordinator can tell whether rows of its tables were undone since. Each dialect buffers the result until
//! then.

use atone_protocol::{CallError, CheckRead, Client, UndoMark, failpoint};
use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// The largest result that is buffered until its check.
pub const BUFFER_LIMIT: usize = 64 << 20;
/// A transaction cannot repeat its reads, so it does not begin with an older mark than this.
const MAX_MARK_AGE: Duration = Duration::from_secs(1);
/// The maximum number of attempts for a read that sees undone rows.
pub const MAX_READS: usize = 5;

/// Parses the setting. Returns true for `read_committed`.
pub fn read(name: &str, text: Option<&str>) -> Result<bool, String> {
    let text = text.map(str::trim).unwrap_or_default();
    match text.to_ascii_lowercase().as_str() {
        "" | "read_uncommitted" => Ok(false),
        "read_committed" => Ok(true),
        _ => {
            Err(format!("{name} is '{text}'; set it to 'read_committed' or 'read_uncommitted', the default"))
        }
    }
}

/// The latest undo mark that this proxy has received.
#[derive(Debug, Default)]
pub struct UndoMarks(Mutex<Option<(UndoMark, Instant)>>);

impl UndoMarks {
    /// A mark that is valid for any read that starts after this call.
    pub fn known(&self) -> Option<UndoMark> {
        self.latest().map(|(mark, _)| mark)
    }

    fn latest(&self) -> Option<(UndoMark, Instant)> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Storing an older mark out of order is harmless: it can only cause a repeated read.
    pub(super) fn store(&self, mark: UndoMark) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((mark, Instant::now()));
    }

    /// Fetches a mark if none is known, or none fresh enough for a transaction that `begins`. A failure
    /// surfaces at the read's check.
    pub async fn prepare(&self, coordinator: &Client, resource: &str, begins: bool) {
        if self.latest().is_none_or(|(_, at)| begins && at.elapsed() > MAX_MARK_AGE) {
            let nothing = CheckRead {
                xid: None,
                resource: resource.to_owned(),
                tables: Vec::new(),
                everything: false,
                since: None,
                wait: Duration::ZERO,
                session: 0,
                holds_rows: false,
                only: Vec::new(),
            };
            let _ = self.check(coordinator, nothing).await;
        }
    }

    /// Checks that a read saw only committed data. `Some`: it must be repeated with this mark.
    pub async fn check(&self, coordinator: &Client, check: CheckRead) -> Result<Option<UndoMark>, CallError> {
        failpoint::reach("proxy.before_check_read").await;
        let (mark, again) = coordinator.check_read(check).await?;
        self.store(mark);
        Ok(again.then_some(mark))
    }
}

#[cfg(test)]
mod tests {
    use super::read;

    #[test]
    fn there_are_two_levels() {
        for text in [None, Some(""), Some(" "), Some("read_uncommitted"), Some("READ_UNCOMMITTED")] {
            assert_eq!(read("x", text), Ok(false), "{text:?}");
        }
        assert_eq!(read("x", Some(" Read_Committed ")), Ok(true));
        for text in ["read committed", "serializable", "1", "on"] {
            let why = read("x", Some(text)).unwrap_err();
            assert!(why.contains(text) && why.contains("'read_committed' or 'read_uncommitted'"), "{why}");
        }
    }
}
