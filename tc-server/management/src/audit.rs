//! The audit log. Each action has two JSON lines with the same random `id`. The first is durable before the action is proposed to
//! the Raft log, and the second adds its outcome.
//!
//! The log belongs to the node and is not replicated, so it also records attempts that the cluster never saw.
//! Applications' routine requests go to a second file, so that they cannot rotate operator actions away.

use atone_protocol::wall_clock::wall_ms;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// A file is rotated before it exceeds this size.
const FILE_BYTES: u64 = 8 << 20;
/// The number of rotated files that are kept.
const FILES: u32 = 9;

/// A requested action.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditEvent {
    pub action: String,
    pub xid: String,
    /// Empty for the whole transaction.
    pub branch: String,
    /// The token's name or the self-declared name.
    pub who: String,
    pub why: String,
    /// The client's address.
    pub peer: String,
}

/// The file for operator actions.
pub const FORCED: &str = "audit.log";
/// The file for applications' requests.
pub const REQUESTS: &str = "requests.log";

/// One rotating log file.
pub struct Audit {
    path: PathBuf,
    /// The size in bytes at which the file is rotated.
    most: u64,
    /// Serializes writers.
    write_lock: Mutex<()>,
    /// Why the last write failed, if it did.
    failure: Mutex<Option<String>>,
}

/// A recorded action in progress. Dropping it records that the client did not wait.
pub struct PendingEvent {
    audit: Arc<Audit>,
    line: Value,
    ended: bool,
}

impl Audit {
    /// A log with this file name. The file is created by the first event.
    pub fn new(directory: &Path, name: &str) -> Arc<Self> {
        Self::with_limit(directory.join(name), FILE_BYTES)
    }

    fn with_limit(path: PathBuf, most: u64) -> Arc<Self> {
        Arc::new(Self { path, most, write_lock: Mutex::default(), failure: Mutex::default() })
    }

    /// The file's path, for messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Durably records an action before it runs.
    pub fn begin(self: &Arc<Self>, event: &AuditEvent) -> io::Result<PendingEvent> {
        let id = format!("{:016x}", rand::random::<u64>());
        let line = json!({
            "id": id,
            "at": time(wall_ms()),
            "action": event.action,
            "xid": event.xid,
            "branch": event.branch,
            "who": event.who,
            "why": event.why,
            "peer": event.peer,
        });
        self.append(&line)?;
        Ok(PendingEvent { audit: Arc::clone(self), line, ended: false })
    }

    /// Why the last write failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn append(&self, line: &Value) -> io::Result<()> {
        let written = self.write(line);
        let failure =
            written.as_ref().err().map(|error| format!("cannot write {}: {error}", self.path.display()));
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
        written
    }

    /// Appends and syncs a line. A partial write is truncated away.
    fn write(&self, line: &Value) -> io::Result<()> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let text = format!("{line}\n");
        let open = || OpenOptions::new().create(true).read(true).append(true).open(&self.path);
        let mut file = open()?;
        let mut length = file.metadata()?.len();
        if length > 0 && length + text.len() as u64 > self.most {
            self.rotate()?;
            file = open()?;
            length = 0;
        }
        // A crash may have left half a line behind.
        let mut end = [b'\n'];
        if length > 0 {
            file.seek(SeekFrom::Start(length - 1))?;
            file.read_exact(&mut end)?;
        }
        let separator: &[u8] = if end == *b"\n" { b"" } else { b"\n" };
        let written = file.write_all(&[separator, text.as_bytes()].concat()).and_then(|()| file.sync_all());
        if let Err(error) = written {
            let _ = file.set_len(length);
            return Err(error);
        }
        if length == 0 { sync_directory(&self.path) } else { Ok(()) }
    }

    /// Renames `audit.log` to `audit.log.1`, that to `audit.log.2`, and so on. The oldest is overwritten.
    fn rotate(&self) -> io::Result<()> {
        for number in (0..FILES).rev() {
            match fs::rename(self.file(number), self.file(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        sync_directory(&self.path)
    }

    /// The path of a file by its rotation number. The current file is 0.
    fn file(&self, number: u32) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        if number > 0 {
            path.push(format!(".{number}"));
        }
        path.into()
    }

    /// The newest events with their outcomes, optionally for one transaction.
    pub fn latest(&self, xid: Option<&str>, limit: usize) -> io::Result<Vec<Value>> {
        let mut ends: BTreeMap<String, Value> = BTreeMap::new();
        let mut events = Vec::new();
        for number in 0..=FILES {
            let text = match fs::read(self.file(number)) {
                Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };

            // The lines are read newest first, so an outcome comes before its action, and waits in `ends`.
            let lines = text.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            for mut line in lines.filter(|line| xid.is_none_or(|xid| line["xid"] == xid)) {
                let id = line["id"].as_str().unwrap_or_default().to_owned();
                if line["outcome"].is_string() {
                    ends.insert(id, line);
                    continue;
                }
                let end = ends.remove(&id);
                let of_end = |field: &str| end.as_ref().map_or(Value::Null, |end| end[field].clone());
                (line["outcome"], line["ended_at"]) = (of_end("outcome"), of_end("ended_at"));
                events.push(line);
                if events.len() == limit {
                    return Ok(events);
                }
            }
        }
        Ok(events)
    }
}

impl PendingEvent {
    /// Records the outcome. The action has already run, so a write error is only logged.
    pub fn ended(mut self, outcome: &str) {
        self.note(outcome);
    }

    fn note(&mut self, outcome: &str) {
        self.ended = true;
        self.line["outcome"] = json!(outcome);
        self.line["ended_at"] = json!(time(wall_ms()));
        if let Err(error) = self.audit.append(&self.line) {
            tracing::error!(path = %self.audit.path.display(), %error, "cannot write to the audit log: {}", self.line);
        }
    }
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        if !self.ended {
            self.note("unknown: the client did not wait for the outcome");
        }
    }
}

fn sync_directory(file: &Path) -> io::Result<()> {
    file.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

/// Formats Unix milliseconds as RFC 3339, in UTC and with milliseconds.
pub fn time(at: u64) -> String {
    let at = i64::try_from(at).ok().and_then(|at| jiff::Timestamp::from_millisecond(at).ok());
    at.map(|at| format!("{at:.3}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(number: u32) -> AuditEvent {
        let why = "x".repeat(100);
        AuditEvent { action: "rollback".into(), xid: format!("X{number}"), why, ..AuditEvent::default() }
    }

    #[test]
    fn events_are_read_back_with_outcomes_newest_first() {
        let directory = tempfile::tempdir().unwrap();
        let audit = Audit::new(directory.path(), FORCED);
        assert!(audit.latest(None, 10).unwrap().is_empty());
        let first = audit.begin(&event(1)).unwrap();
        audit.begin(&event(2)).unwrap().ended("rolled_back");
        std::mem::forget(audit.begin(&event(3)).unwrap());
        first.ended("blocked");
        drop(audit.begin(&event(1)).unwrap());
        let reported = |xid, limit| {
            let events = audit.latest(xid, limit).unwrap();
            events.iter().map(|d| format!("{} {}", d["xid"], d["outcome"])).collect::<Vec<_>>()
        };
        let all = reported(None, 10);
        assert!(all[0].contains("did not wait"), "{all:?}");
        assert_eq!(all[1..], ["\"X3\" null", "\"X2\" \"rolled_back\"", "\"X1\" \"blocked\""]);
        assert_eq!(reported(None, 2).len(), 2);
        assert_eq!(reported(Some("X2"), 10), ["\"X2\" \"rolled_back\""]);
    }

    #[test]
    fn a_full_file_is_rotated() {
        let directory = tempfile::tempdir().unwrap();
        let audit = Audit::with_limit(directory.path().join(FORCED), 1_000);
        for number in 0..100 {
            audit.begin(&event(number)).unwrap().ended("done");
        }
        let files: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|f| f.unwrap()).collect();
        assert_eq!(files.len(), FILES as usize + 1);
        assert!(files.iter().all(|file| file.metadata().unwrap().len() <= 1_000));
        let events = audit.latest(None, 1_000).unwrap();
        assert_eq!(events[0]["xid"], "X99");
        assert!(events.len() > 10 && events.len() < 100, "{}", events.len());
        assert!(events.windows(2).all(|two| two[0]["at"].as_str() >= two[1]["at"].as_str()));
    }

    #[test]
    fn half_a_line_of_a_crash_hides_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let audit = Audit::new(directory.path(), FORCED);
        audit.begin(&event(1)).unwrap().ended("done");
        let mut file = OpenOptions::new().append(true).open(audit.path()).unwrap();
        file.write_all(b"{\"id\":\"12").unwrap();
        audit.begin(&event(2)).unwrap().ended("done");
        let events = audit.latest(None, 10).unwrap();
        assert_eq!(events.len(), 2);
        assert!(events.iter().all(|event| event["outcome"] == "done"), "{events:?}");
    }

    #[test]
    fn a_write_failure_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let audit = Audit::new(directory.path(), FORCED);
        fs::create_dir(audit.path()).unwrap();
        assert!(audit.begin(&event(1)).is_err());
    }
}
