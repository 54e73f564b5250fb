//! The lists of the command line and the HTTP API, each against a tenth of its size. A ratio of 10 is linear.
//!
//! The coordinator's state grows in three stages, and every list is timed at each of them. All its parts grow together, so a list
//! that pays for something that it does not show has a high ratio too.

use super::connection::Connection;
use super::system::{LazySystem, Settings, System};
use super::{Bench, Decision, Label, Row, Side, check};
use crate::api::run_cli;
use crate::bench::lab::run;
use crate::form::{Form, tagged};
use crate::servers::Kind;
use crate::servers::binaries::binaries;
use crate::{Failure, Result};
use futures_util::future::try_join_all;
use std::time::{Duration, Instant};

/// The units of the state at each stage.
const STAGES: [usize; 3] = [1, 10, 100];
/// Each unit is a branch of the holder with these locks, and a session that waits for one of them.
const LOCKS_PER_UNIT: usize = 1_000;
const TRANSACTIONS_PER_UNIT: usize = 100;
const MESSAGES_PER_UNIT: usize = 50;
const AUDIT_EVENTS_PER_UNIT: usize = 10;
/// The connections that commit a unit's transactions at the same time, and so share the flushes of the log.
const COMMITTERS: usize = 20;
const LONGEST_TIMEOUT_MS: u32 = 600_000;

/// A list that the command line and the API both have. `XID` stands for the holder.
#[derive(Clone, Copy)]
struct List {
    command: &'static str,
    path: &'static str,
    /// What the list grows with, and how many of those a unit has.
    grows_with: (&'static str, usize),
    /// A text that each item has.
    marker: &'static str,
    /// The check expects at most this many items. It is the list's limit, or less if the list has other items too.
    limit: usize,
}

const TRANSACTIONS: (&str, usize) = ("transaction", TRANSACTIONS_PER_UNIT);
const LOCKS: (&str, usize) = ("lock", LOCKS_PER_UNIT);
const MESSAGES: (&str, usize) = ("message", MESSAGES_PER_UNIT);
const SESSIONS: (&str, usize) = ("session", 1);

const LISTS: [List; 13] = [
    List {
        command: "tx list --limit 10000",
        path: "/v1/transactions?limit=10000",
        grows_with: TRANSACTIONS,
        marker: "finished",
        limit: 8_000,
    },
    List {
        command: "tx list --name holder",
        path: "/v1/transactions?name=holder",
        grows_with: TRANSACTIONS,
        marker: "holder",
        limit: 1,
    },
    List {
        command: "tx list --status active",
        path: "/v1/transactions?status=active",
        grows_with: LOCKS,
        marker: "holder",
        limit: 1,
    },
    List {
        command: "tx show XID",
        path: "/v1/transactions/XID",
        grows_with: LOCKS,
        marker: "exclusive",
        limit: 100,
    },
    List { command: "locks list", path: "/v1/locks", grows_with: LOCKS, marker: "shop.ware", limit: 1_000 },
    List {
        command: "locks list --xid XID",
        path: "/v1/locks?xid=XID",
        grows_with: LOCKS,
        marker: "shop.ware",
        limit: 1_000,
    },
    List {
        command: "locks list --table ware --key 777",
        path: "/v1/locks?table=ware&key=777",
        grows_with: LOCKS,
        marker: "shop.ware",
        limit: 1,
    },
    List {
        command: "locks tree",
        path: "/v1/waits",
        grows_with: SESSIONS,
        marker: "shop.ware",
        limit: 1_000,
    },
    List {
        command: "sessions list",
        path: "/v1/sessions",
        grows_with: SESSIONS,
        marker: "waiting",
        limit: 1_000,
    },
    List {
        command: "messages list",
        path: "/v1/messages",
        grows_with: MESSAGES,
        marker: "service",
        limit: 100,
    },
    List {
        command: "audit --limit 10000",
        path: "/v1/audit?limit=10000",
        grows_with: ("event", AUDIT_EVENTS_PER_UNIT),
        marker: "begin",
        limit: 10_000,
    },
    List { command: "top --once", path: "/v1/overview", grows_with: LOCKS, marker: "holder", limit: 1 },
    List { command: "health", path: "/v1/health", grows_with: LOCKS, marker: "ready", limit: 1 },
];

#[derive(Clone, Copy)]
enum Interface {
    CommandLine,
    Api,
}

struct Case {
    list: List,
    interface: Interface,
    /// The units of its stage.
    units: usize,
}

impl Case {
    /// Fetches the list when the state has this many units, and checks that it has the items that it must have.
    fn run(&self, system: &System, holder: &str, units: usize) -> Result<Duration> {
        let api = system.proxy.coordinator_api();
        let program = binaries(system.profile)?.atone;
        let begun = Instant::now();
        let text = match self.interface {
            Interface::CommandLine => {
                let command = self.list.command.replace("XID", holder);
                let (code, text, errors) = run_cli(&program, api.url(), &Vec::from_iter(command.split(' ')))?;
                check(&format!("the exit code with {errors:?}"), code, 0)?;
                text
            }
            Interface::Api => {
                let (status, text) = api.get_text(&self.list.path.replace("XID", holder))?;
                check(&format!("the status with {text:.200}"), status, 200)?;
                text
            }
        };
        let time = begun.elapsed();

        let found = text.matches(self.list.marker).count();
        let expected = self.list.limit.min(units * self.list.grows_with.1);
        if found < expected {
            return Err(Failure::new(format!("{found} items in place of {expected}: {text:.500}")));
        }
        Ok(time)
    }
}

fn cases(kind: Kind) -> Vec<(Label, Case)> {
    let mut cases = Vec::new();
    for list in LISTS {
        // The other lists do not depend on the kind of database.
        if !kind.is_postgres() && ![SESSIONS, MESSAGES].contains(&list.grows_with) {
            continue;
        }
        for (interface, name) in [(Interface::CommandLine, "command line"), (Interface::Api, "API")] {
            for &units in &STAGES[1..] {
                let (item, per_unit) = list.grows_with;
                let label =
                    Label::new(kind, &format!("list: {}", list.command), name, units * per_unit, item);
                cases.push((label, Case { list, interface, units }));
            }
        }
    }
    cases
}

/// What the lists show.
struct State {
    units: usize,
    /// The undecided transaction that holds all locks.
    holder: String,
    writer: Connection,
    committers: Vec<Connection>,
    waiters: Vec<Connection>,
}

impl State {
    async fn new(system: &System) -> Result<Self> {
        let mut writer = system.connect(Side::Atone).await?;
        let holder = writer.run(&Form::Tags.begin("holder", LONGEST_TIMEOUT_MS)).await?;
        let committers = try_join_all((0..COMMITTERS).map(|_| system.connect(Side::Atone))).await?;
        Ok(Self { units: 0, holder, writer, committers, waiters: Vec::new() })
    }

    async fn add_unit(&mut self, system: &System) -> Result<()> {
        let first = self.units * LOCKS_PER_UNIT + 1;
        let last = first + LOCKS_PER_UNIT - 1;
        let update = format!("UPDATE ware SET n = n + 1 WHERE id BETWEEN {first} AND {last}");
        self.writer.run(&tagged(&update, &self.holder)).await?;

        // The messages are delayed, so that they stay in the outbox.
        self.writer.run("BEGIN").await?;
        for _ in 0..MESSAGES_PER_UNIT {
            self.writer
                .run(&format!("SELECT atone_publish('service', NULL, 'later', {LONGEST_TIMEOUT_MS})"))
                .await?;
        }
        self.writer.run("COMMIT").await?;

        if system.kind.is_postgres() {
            self.add_finished_transactions(system).await?;
        }
        self.units += 1;
        Ok(())
    }

    async fn add_finished_transactions(&mut self, system: &System) -> Result<()> {
        let commit_some = async |connection: &mut Connection| {
            for _ in 0..TRANSACTIONS_PER_UNIT / COMMITTERS {
                let xid = connection.run(&Form::Tags.begin("finished", LONGEST_TIMEOUT_MS)).await?;
                connection.decide(Decision::Commit, &xid).await?;
            }
            Result::Ok(())
        };
        try_join_all(self.committers.iter_mut().map(commit_some)).await?;

        // A begin over HTTP is an event of the audit log. These transactions time out at once.
        let api = system.proxy.coordinator_api();
        for _ in 0..AUDIT_EVENTS_PER_UNIT {
            api.begin("audited", 1)?;
        }
        Ok(())
    }

    /// Grows the state to this many units.
    async fn grow(&mut self, system: &System, units: usize) -> Result<()> {
        while self.units < units {
            self.add_unit(system).await?;
        }
        let wait_long = if system.kind.is_postgres() {
            "SET atone.lock_wait = '600s'"
        } else {
            "SET @atone_lock_wait_ms = 600000, innodb_lock_wait_timeout = 600"
        };
        while self.waiters.len() < units {
            let mut waiter = system.connect(Side::Atone).await?;
            waiter.run(wait_long).await?;
            let id = self.waiters.len() * LOCKS_PER_UNIT + 1;
            waiter.send_query(&format!("UPDATE ware SET n = n + 1 WHERE id = {id}")).await?;
            self.waiters.push(waiter);
        }
        system.proxy.coordinator_api().await_waiters(&self.holder, units).await;
        Ok(())
    }

    /// Releases the locks and deletes the messages, so that later cases do not meet them.
    async fn clear(mut self, system: &mut System) -> Result<()> {
        self.writer.decide(Decision::Commit, &self.holder).await?;
        for waiter in &mut self.waiters {
            waiter.receive().await?;
        }
        run(&mut system.server.admin, "DELETE FROM atone.outbox").await.map(drop)
    }
}

pub(super) async fn measure(bench: &mut Bench, system: &mut LazySystem) -> Result<()> {
    let cases = bench.select(cases(system.kind));
    let Some(most_units) = cases.iter().map(|(_, case)| case.units).max() else { return Ok(()) };
    let system = system.get(Settings::Outbox).await?;
    let mut state = State::new(system).await?;

    // For each case, its time at the stage before its own.
    let mut baselines = vec![f64::NAN; cases.len()];
    for units in STAGES.into_iter().filter(|units| *units <= most_units) {
        state.grow(system, units).await?;
        for ((label, case), baseline) in cases.iter().zip(&mut baselines) {
            let is_baseline = case.units == 10 * units;
            if !is_baseline && case.units != units {
                continue;
            }
            let milliseconds = bench.time(label, async || case.run(system, &state.holder, units)).await?;
            if is_baseline {
                *baseline = milliseconds;
                continue;
            }
            let ratio = milliseconds / *baseline;
            bench.report.add(Row {
                label: label.clone(),
                ratio,
                milliseconds,
                baseline_milliseconds: *baseline,
            });
        }
    }
    state.clear(system).await
}
