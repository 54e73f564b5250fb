//! The client packages. Each has a worker program in `tests/benches/width`, which runs once with the package and once without it.
//!
//! A worker's arguments are `atone` or `plain`, `postgres` or `mysql`, and a port. It answers each line of its input with a line:
//!
//! | line | fields, separated by tabs |
//! |---|---|
//! | request | `commit` or `rollback`; a count; a statement with one `?` |
//! | answer | the microseconds that it took; the rows that were affected or read |
//!
//! The worker runs the statement with the values 1 to that count, in one local transaction that commits. With the package, that
//! happens in a block, which throws for a rollback.

use super::system::{LazySystem, Settings, System};
use super::{Bench, Decision, Label, Length, Side, Sides, check};
use crate::install::examples;
use crate::servers::Kind;
use crate::servers::binaries::workspace;
use crate::{Context, Result};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

const UPDATE: &str = "UPDATE ware SET n = n + 1 WHERE id = ?";
/// The transactions after which a worker's runtime has compiled its hot code.
const WARM_UP: usize = 200;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Package {
    Java,
    Python,
    Node,
    Go,
}

impl Package {
    const ALL: [Self; 4] = [Self::Java, Self::Python, Self::Node, Self::Go];

    fn name(self) -> &'static str {
        match self {
            Self::Java => "Java package",
            Self::Python => "Python package",
            Self::Node => "Node.js package",
            Self::Go => "Go package",
        }
    }

    /// Builds its worker, unless that is in the cache.
    fn worker(self) -> Result<Command> {
        let folder = |language| workspace().join("tests/benches/width").join(language);
        match self {
            Self::Java => {
                let mut java = examples::jvm(&folder("java").to_string_lossy(), "")?;
                java.args(["-cp", "target/classes:target/dependency/*", "Worker"]);
                Ok(java)
            }
            Self::Python => examples::python_script(&folder("python").to_string_lossy(), "worker.py"),
            Self::Node => examples::node(&folder("node"), "worker.js"),
            Self::Go => examples::go(&folder("go").to_string_lossy()),
        }
    }
}

struct Case {
    package: Package,
    decision: Decision,
    statement: String,
    executions: usize,
    /// The rows that all executions affect or read.
    rows: usize,
}

fn cases(kind: Kind) -> Vec<(Label, Case)> {
    let mut cases = Vec::new();
    for package in Package::ALL {
        for executions in [1, 100] {
            for decision in Decision::BOTH {
                let feature = format!("update, {}", decision.outcome());
                let label = Label::new(kind, &feature, package.name(), executions, "statement");
                let statement = UPDATE.to_owned();
                cases.push((label, Case { package, decision, statement, executions, rows: executions }));
            }
        }
        for rows in [1, 10_000] {
            let label = Label::new(kind, "read in a block", package.name(), rows, "row");
            let statement = format!("SELECT name, n, id FROM ware WHERE id BETWEEN ? AND {rows}");
            cases.push((label, Case { package, decision: Decision::Commit, statement, executions: 1, rows }));
        }
    }
    cases
}

/// A running worker. It also ends when its input does.
struct Worker {
    child: Child,
    requests: ChildStdin,
    answers: BufReader<ChildStdout>,
}

impl Worker {
    fn start(package: Package, system: &System, side: Side) -> Result<Self> {
        let mut command = package.worker()?;
        command.arg(if side == Side::Atone { "atone" } else { "plain" });
        command.arg(if system.kind.is_postgres() { "postgres" } else { "mysql" });
        command.arg(system.port(side).to_string());
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().or_fail(package.name())?;
        let requests = child.stdin.take().expect("stdin is piped");
        let answers = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Ok(Self { child, requests, answers })
    }

    /// Runs one transaction, and returns its time and its rows.
    fn run(&mut self, decision: Decision, executions: usize, statement: &str) -> Result<(Duration, usize)> {
        let decision = if decision == Decision::Commit { "commit" } else { "rollback" };
        let request = format!("{decision}\t{executions}\t{statement}\n");
        self.requests.write_all(request.as_bytes()).or_fail("the worker has ended")?;
        let mut line = String::new();
        self.answers.read_line(&mut line).or_fail("the worker has ended")?;
        let (time, rows) =
            line.trim_end().split_once('\t').or_fail(format!("the worker has answered {line:?}"))?;
        Ok((Duration::from_micros(time.parse().or_fail(&line)?), rows.parse().or_fail(&line)?))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // These fail only if it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(super) async fn measure(bench: &mut Bench, system: &mut LazySystem) -> Result<()> {
    let cases = bench.select(cases(system.kind));
    for group in cases.chunk_by(|(_, one), (_, other)| one.package == other.package) {
        let system = system.get(Settings::Default).await?;
        let package = group[0].1.package;
        let mut workers = Sides {
            atone: Worker::start(package, system, Side::Atone)?,
            relay: Worker::start(package, system, Side::Relay)?,
        };
        if bench.options.length == Length::Measured {
            for _ in 0..WARM_UP {
                workers.atone.run(Decision::Commit, 1, UPDATE)?;
                workers.relay.run(Decision::Commit, 1, UPDATE)?;
            }
        }

        for (label, case) in group {
            let probe = format!("SELECT SUM(n) FROM ware WHERE id <= {}", case.executions);
            let work = async |side| {
                let decision = case.decision.on(side);
                let before = system.integers(&probe).await?[0];
                let (time, rows) = workers.get(side).run(decision, case.executions, &case.statement)?;
                check("the rows", rows, case.rows)?;
                let is_changed = case.statement == UPDATE && decision == Decision::Commit;
                let added = if is_changed { case.rows as i64 } else { 0 };
                check(&probe, system.integers(&probe).await?[0], before + added)?;
                Ok(time)
            };
            bench.compare(label.clone(), work).await?;
        }
    }
    Ok(())
}
