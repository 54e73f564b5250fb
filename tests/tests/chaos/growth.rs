//! Memory, disk space and throughput over a long run, to show whether they level off.

use crate::cluster::Cluster;
use crate::ledger::SCHEMA;
use crate::orders::value;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;
use atone_tests::{Context, Result};
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The least time between two samples. They are taken between faults, under load.
const INTERVAL: Duration = Duration::from_secs(60);
/// Each has a figure for three coordinators, proxies or databases.
const COLUMNS: [&str; 6] = [
    "coordinators, MiB",
    "proxies, MiB",
    "Raft logs, MiB",
    "snapshots, MiB",
    "undo tables, MiB",
    "undo rows",
];

pub(crate) struct Growth {
    begun: Instant,
    /// The time of the last sample, or of the clients' start.
    counted_at: Instant,
    /// The running clients' commits until then.
    commits: u64,
    lines: Vec<String>,
}

impl Default for Growth {
    fn default() -> Self {
        Self { begun: Instant::now(), counted_at: Instant::now(), commits: 0, lines: Vec::new() }
    }
}

impl Growth {
    /// Notes that new clients have started, which count their commits from 0.
    pub(crate) fn restart_count(&mut self) {
        self.counted_at = Instant::now();
        self.commits = 0;
    }

    /// Takes and prints a sample, if one is due.
    pub(crate) async fn sample(&mut self, cluster: &mut Cluster, commits: u64) {
        if self.counted_at.elapsed() < INTERVAL {
            return;
        }
        let rate = (commits - self.commits) as f64 / self.counted_at.elapsed().as_secs_f64();
        self.counted_at = Instant::now();
        self.commits = commits;

        let mut undo_sizes = String::new();
        let mut undo_rows = String::new();
        for database in &cluster.databases {
            undo_sizes += &mebibytes(number(database, undo_size_query(database.kind())).await);
            undo_rows += &cell(number(database, "SELECT COUNT(*) FROM atone.undo_log").await);
        }
        let directories = cluster.data_directories();
        let columns: [String; COLUMNS.len()] = [
            cluster
                .coordinators
                .iter_mut()
                .map(|node| mebibytes(node.pid().and_then(resident_bytes)))
                .collect(),
            cluster.proxies.iter_mut().map(|proxy| mebibytes(proxy.pid().and_then(resident_bytes))).collect(),
            directories.iter().map(|directory| mebibytes(file_bytes(&directory.join("log")))).collect(),
            directories.iter().map(|directory| mebibytes(file_bytes(directory))).collect(),
            undo_sizes,
            undo_rows,
        ];
        let minute = self.begun.elapsed().as_secs_f64() / 60.0;
        let line = format!("{minute:>6.1} {rate:>9.1} |{}", columns.join(" |"));
        println!("{}\n{line}", heading());
        self.lines.push(line);
    }
}

fn heading() -> String {
    format!("minute commits/s |{}", COLUMNS.map(|name| format!("{name:>21}")).join(" |"))
}

/// A figure that cannot be read is no reason to end a long run.
fn cell(figure: Result<impl fmt::Display>) -> String {
    match figure {
        Ok(figure) => format!("{figure:>7}"),
        Err(error) => {
            println!("not measured: {error}");
            format!("{:>7}", "?")
        }
    }
}

fn mebibytes(bytes: Result<u64>) -> String {
    cell(bytes.map(|bytes| format!("{:.1}", bytes as f64 / f64::from(1 << 20))))
}

fn resident_bytes(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).or_fail("a process's status")?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    Ok(kibibytes.or_fail("VmRSS")?.trim().parse::<u64>().or_fail("VmRSS")? << 10)
}

/// The size of the files directly in a directory. One that is deleted meanwhile does not count.
fn file_bytes(directory: &Path) -> Result<u64> {
    let entries = std::fs::read_dir(directory).or_fail(directory.display())?;
    let files = entries.filter_map(|entry| entry.ok()?.metadata().ok()).filter(|file| file.is_file());
    Ok(files.map(|file| file.len()).sum())
}

fn undo_size_query(kind: Kind) -> &'static str {
    match kind {
        Kind::MySql => {
            "SELECT FILE_SIZE FROM information_schema.INNODB_TABLESPACES WHERE NAME = 'atone/undo_log'"
        }
        Kind::Maria => {
            "SELECT FILE_SIZE FROM information_schema.INNODB_SYS_TABLESPACES WHERE NAME = 'atone/undo_log'"
        }
        Kind::Pg15 | Kind::Pg18 => "SELECT pg_total_relation_size('atone.undo_log')",
    }
}

async fn number(database: &Database, sql: &str) -> Result<u64> {
    let mut session = Session::open_as(SERVICE, database.kind(), database.port(), SCHEMA).await?;
    value(&mut session, sql).await?.parse().or_fail(sql)
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.lines.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n{}\n{}", heading(), self.lines.join("\n"))
    }
}
