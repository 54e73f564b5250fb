//! The wide bench: each feature through each interface, on a small and a large input.
//!
//! A **case** is one row of the table. It runs on two **sides**: through Atone, and through a bare relay. The sides take turns, and
//! the case's ratio is the median of those rounds. A list has no relay, and is compared with a tenth of its size.
//! Every run checks its result, outside the measured time.

mod calls;
mod connection;
mod lists;
mod packages;
mod reads;
mod report;
mod request;
mod service;
mod system;
mod writes;

use crate::bench::lab::median;
use crate::servers::Kind;
use crate::servers::binaries::Profile;
use crate::{Context, Failure, Result};
pub use report::{Label, Report, Row};
use std::time::{Duration, Instant};
use system::LazySystem;

/// The rounds of a case that count.
const ROUNDS: usize = 3;
/// The first round only warms the caches, unless it takes this long. Cold caches add little to so much work.
const LONGEST_WARM_UP: Duration = Duration::from_millis(120);
/// In each round, a side repeats its work for this long.
const TURN: Duration = Duration::from_millis(25);

/// How often a case runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Length {
    /// Often enough for its ratio to mean something.
    Measured,
    /// Once on each side, which only checks it.
    Once,
}

/// What to run.
pub struct Options {
    /// Atone's programs.
    pub profile: Profile,
    /// A case runs if its label contains all these texts.
    pub filters: Vec<String>,
    /// How often a case runs.
    pub length: Length,
}

/// Runs the selected cases. A failure ends only its group of cases, and is in the report.
pub async fn run(options: Options) -> Report {
    let profile = options.profile;
    let mut bench = Bench { options, report: Report::default() };
    for kind in [Kind::Pg18, Kind::MySql] {
        let mut system = LazySystem::new(profile, kind);
        for group in Group::ALL {
            if let Err(failure) = Box::pin(group.measure(&mut bench, &mut system)).await {
                bench.report.failures.push(format!("{kind:?}, {group:?}: {failure}"));
                // The failed case may have left locks or changed rows.
                system = LazySystem::new(profile, kind);
            }
        }
    }
    bench.report
}

/// Cases that share their set-up.
#[derive(Clone, Copy, Debug)]
enum Group {
    Lists,
    Calls,
    Reads,
    Packages,
    Writes,
    Xa,
}

impl Group {
    /// The lists come first, because the coordinator retains the transactions of the other groups.
    const ALL: [Self; 6] = [Self::Lists, Self::Calls, Self::Reads, Self::Packages, Self::Writes, Self::Xa];

    async fn measure(self, bench: &mut Bench, system: &mut LazySystem) -> Result<()> {
        match self {
            Self::Lists => lists::measure(bench, system).await,
            Self::Calls => calls::measure(bench, system).await,
            Self::Reads => reads::measure(bench, system).await,
            Self::Packages => packages::measure(bench, system).await,
            Self::Writes => writes::measure_at(bench, system).await,
            Self::Xa => writes::measure_xa(bench, system).await,
        }
    }
}

/// The way that a case's work takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Side {
    Atone,
    Relay,
}

/// A value for each side.
struct Sides<T> {
    atone: T,
    relay: T,
}

impl<T> Sides<T> {
    fn get(&mut self, side: Side) -> &mut T {
        match side {
            Side::Atone => &mut self.atone,
            Side::Relay => &mut self.relay,
        }
    }
}

/// The end of a global transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Decision {
    Commit,
    Rollback,
}

impl Decision {
    const BOTH: [Self; 2] = [Self::Commit, Self::Rollback];

    /// The relay's side always commits, because an undo must write the rows again.
    fn on(self, side: Side) -> Self {
        match side {
            Side::Atone => self,
            Side::Relay => Self::Commit,
        }
    }

    fn outcome(self) -> &'static str {
        match self {
            Self::Commit => "committed",
            Self::Rollback => "rolled back",
        }
    }
}

/// Selects and times the cases, and collects their rows.
struct Bench {
    options: Options,
    report: Report,
}

impl Bench {
    /// Keeps the cases that the filters select.
    fn select<C>(&mut self, mut cases: Vec<(Label, C)>) -> Vec<(Label, C)> {
        cases.retain(|(label, _)| label.matches(&self.options.filters));
        self.report.selected += cases.len();
        cases
    }

    /// Times a case on both sides. `work` runs it once, checks the result, and returns the time without that check.
    async fn compare(
        &mut self,
        label: Label,
        mut work: impl AsyncFnMut(Side) -> Result<Duration>,
    ) -> Result<()> {
        let round = async || {
            let relay = self.turn(&label, async || work(Side::Relay).await).await?;
            let atone = self.turn(&label, async || work(Side::Atone).await).await?;
            Ok(Sides { atone, relay })
        };
        let rounds = self.rounds(round).await?;
        self.report.add(Row {
            label,
            ratio: median(rounds.iter().map(|round| round.atone / round.relay)),
            milliseconds: median(rounds.iter().map(|round| round.atone)),
            baseline_milliseconds: median(rounds.iter().map(|round| round.relay)),
        });
        Ok(())
    }

    /// Times work that has no other side, in milliseconds.
    async fn time(&self, label: &Label, mut work: impl AsyncFnMut() -> Result<Duration>) -> Result<f64> {
        Ok(median(self.rounds(async || self.turn(label, &mut work).await).await?))
    }

    /// Runs the rounds of a case, and returns those that count.
    async fn rounds<T>(&self, mut round: impl AsyncFnMut() -> Result<T>) -> Result<Vec<T>> {
        let begun = Instant::now();
        let mut rounds = vec![round().await?];
        if self.options.length == Length::Once {
            return Ok(rounds);
        }
        if begun.elapsed() < LONGEST_WARM_UP {
            rounds.clear();
        }
        while rounds.len() < ROUNDS {
            rounds.push(round().await?);
        }
        Ok(rounds)
    }

    /// Repeats work for one turn, and returns its median time in milliseconds.
    async fn turn(&self, label: &Label, mut work: impl AsyncFnMut() -> Result<Duration>) -> Result<f64> {
        let begun = Instant::now();
        let mut times = Vec::new();
        loop {
            let time = work().await.or_fail(label)?;
            times.push(time.as_secs_f64() * 1000.0);
            if self.options.length == Length::Once || begun.elapsed() >= TURN {
                return Ok(median(times));
            }
        }
    }
}

/// Fails unless a run has had the expected result.
fn check<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(Failure::new(format!("{what}: found {found:?}, expected {expected:?}")))
}
