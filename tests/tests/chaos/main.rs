//! The chaos test: three coordinators, two proxies, MySQL, MariaDB and PostgreSQL run as real processes while clients
//! transfer money between the databases. Processes are killed, paused and partitioned, and a disk becomes full or slow or is replaced.
//! The workload mixes AT and XA branches, and also has counters, TCC branches, sagas and messages.
//!
//! Run it with `cargo test --test chaos`, and add `--release` to test the release build. After `--`: `--minutes 60`
//! sets the duration, and `--fault TEXT` injects only the faults with this text in their name. `--upgrade`
//! injects no faults: it builds the previous release from git, starts with that, and does a rolling upgrade. `--upgrade-from DIR`
//! starts with the `atone-tc` and `atone-proxy` in DIR.
//! `--planted TEXT` looks for the planted bugs with this text in their name; the full tier looks for
//! all. `ATONE_SEED` repeats the random choices, but not their timing.
//!
//! A run of a minute or more also has the lasting faults of `sickness`, and a third proxy that suffers them. `--no-crashes`
//! injects only those. `--sick-proxy` is a bench with only the faults of that proxy, under a light load. `--binaries DIR` runs the
//! three programs in DIR, and builds nothing.
//!
//! Every few minutes and at the end, faults stop and the invariants are checked. All ledgers hold the same
//! transactions. Acknowledged commits are present and acknowledged rollbacks are absent. No money is created or lost.
//! Each TCC branch is confirmed or cancelled as decided, and each saga is whole or compensated. Exactly the committed
//! messages are delivered, in order. No lock, undo record, message, open or prepared transaction or session remains. Before the run,
//! a simulated power cut checks a coordinator's durability.
//!
//! Network partitions and disk faults need root. Other users get fewer faults.

mod client;
mod cluster;
mod disk;
mod effects;
mod faults;
mod growth;
mod latency;
mod ledger;
mod links;
mod orders;
mod planted;
mod report;
mod schedule;
mod service;
mod sickness;
mod stock;
mod upgrade;

use atone_tests::servers::binaries::Profile;
use atone_tests::{Context, Result, install, tier};
use cluster::{Cluster, Proxies};
use faults::Fault;
use rand::SeedableRng;
use rand::rngs::StdRng;
use report::Report;
use schedule::Schedule;
use sickness::Sickness;
use std::path::{Path, absolute};
use std::time::{Duration, Instant};

/// The duration of a run in the quick and in the full tier.
const MINUTES: (f64, f64) = (0.25, 3.0);
/// The duration of a run with only lasting faults.
const SICKNESS_MINUTES: f64 = 3.0;
/// A shorter run has lasting faults only on request, because each takes about 20 s.
const LONG_RUN_MINUTES: f64 = 1.0;
/// The time between two checks of the invariants.
const ROUND: Duration = Duration::from_secs(300);

/// The kinds of faults in a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    All,
    NoCrashes,
    SickProxy,
}

/// The command-line options.
struct Options {
    minutes: Option<f64>,
    selection: Selection,
    /// Only faults with this text in their name are injected.
    fault: String,
    /// The binaries to start with.
    profile: Profile,
    /// Only the planted bugs with this text in their name are run.
    planted: Option<String>,
}

impl Options {
    fn minutes(&self) -> f64 {
        self.minutes.unwrap_or(match self.selection {
            Selection::All => tier::pick(MINUTES.0, MINUTES.1),
            Selection::NoCrashes | Selection::SickProxy => SICKNESS_MINUTES,
        })
    }

    fn sicknesses(&self) -> Vec<Sickness> {
        if let Profile::Previous(_) = self.profile {
            return Vec::new();
        }
        let mut selected = match self.selection {
            Selection::All if self.minutes() < LONG_RUN_MINUTES && self.fault.is_empty() => Vec::new(),
            Selection::All | Selection::NoCrashes => [Sickness::OF_PROXIES, Sickness::OF_OTHERS].concat(),
            Selection::SickProxy => Sickness::OF_PROXIES.to_vec(),
        };
        selected.retain(|sickness| sickness.to_string().contains(&self.fault));
        selected
    }
}

fn directory(argument: impl AsRef<Path>) -> &'static Path {
    Box::leak(absolute(argument).expect("a directory").into_boxed_path())
}

/// Parses the command line. Returns `None` if it does not select this test.
fn options(arguments: &[String]) -> Option<Options> {
    let mut options = Options {
        minutes: None,
        selection: Selection::All,
        fault: String::new(),
        profile: Profile::OWN,
        planted: None,
    };
    let has = |option: &str| arguments.iter().any(|argument| argument == option);
    assert!(
        !(has("--binaries") && (has("--upgrade") || has("--upgrade-from"))),
        "an upgrade goes to the programs of this checkout, so it cannot be used with --binaries"
    );
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        match argument.as_str() {
            "--minutes" => {
                let given = rest.next().and_then(|text| text.parse().ok());
                options.minutes = Some(given.expect("--minutes takes a number"));
            }
            "--fault" => options.fault = rest.next().expect("--fault takes a part of a fault's name").clone(),
            "--planted" => {
                options.planted = Some(rest.next().expect("--planted takes a part of a bug's name").clone());
            }
            "--upgrade" => {
                let built = install::previous_release().unwrap_or_else(|error| panic!("{error}"));
                options.profile = Profile::Previous(directory(built));
            }
            "--upgrade-from" => {
                let folder =
                    rest.next().expect("--upgrade-from takes the directory of a previous release's programs");
                options.profile = Profile::Previous(directory(folder));
            }
            "--binaries" => {
                let folder = rest.next().expect("--binaries takes the directory of the three programs");
                options.profile = Profile::Prebuilt(directory(folder));
            }
            "--no-crashes" => options.selection = Selection::NoCrashes,
            "--sick-proxy" => options.selection = Selection::SickProxy,
            "--skip" | "--test-threads" => drop(rest.next()),
            "--list" => {
                println!("chaos: test");
                return None;
            }
            // Cargo passes the same filter and options to every test binary.
            option if option.starts_with('-') => {}
            filter if "chaos".contains(filter) => {}
            _ => return None,
        }
    }
    Some(options)
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(options) = options(&arguments) else { return };
    let own_network =
        cluster::enter_private_network(options.profile).unwrap_or_else(|error| panic!("{error}"));
    let given = std::env::var("ATONE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or_else(rand::random::<u64>);
    println!("ATONE_SEED={seed}");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let (runtime, mut random) = (runtime.expect("a runtime"), StdRng::seed_from_u64(seed));
    if options.planted.is_none() {
        match runtime.block_on(run(&options, &mut random, own_network)) {
            Ok(report) if has_passed(&report, &options) => println!("{report}"),
            Ok(report) => panic!("{report}"),
            Err(error) => panic!("{error}"),
        }
    }
    let in_tier = tier::pick(false, options.profile == Profile::Debug);
    if let Some(name) = options.planted.or(in_tier.then(String::new)) {
        runtime.block_on(planted::find(&name, &mut random)).unwrap_or_else(|error| panic!("{error}"));
    }
}

/// An election follows from timing, and a starved machine causes one too. So it fails only a run that was asked for by its length.
fn has_passed(report: &Report, options: &Options) -> bool {
    report.violations.is_empty() && (report.needless_elections.is_empty() || options.minutes.is_none())
}

async fn run(options: &Options, random: &mut StdRng, own_network: bool) -> Result<Report> {
    let Options { selection, ref fault, profile, .. } = *options;
    let minutes = options.minutes();
    let sicknesses = options.sicknesses();
    let proxies = if sicknesses.is_empty() { Proxies::Direct } else { Proxies::WithSick };
    let time = Duration::from_secs_f64(60.0 * minutes);
    disk::check_durability(profile).or_fail("after a power cut")?;
    let mut cluster = Cluster::begin(own_network, profile, proxies).await.or_fail("starting the cluster")?;
    println!("for {minutes} min; {}", cluster.links);
    if cluster.disk.is_none() {
        println!("no disk faults: this user cannot mount a disk");
    }
    let mut report = Report::default();
    if let Profile::Previous(_) = profile {
        upgrade::upgrade(&mut cluster, random, time, &mut report).await?;
        report.violations = ledger::check_invariants(&cluster, &report.attempts).await?;
        return Ok(report);
    }
    let faults = if selection == Selection::All { Fault::all(&cluster, fault) } else { Vec::new() };
    let mut schedule = Schedule::new(faults, sicknesses);
    schedule.has_transfers = selection != Selection::SickProxy;
    let end = Instant::now() + time;
    while Instant::now() < end && report.violations.is_empty() {
        let pause = end.min(Instant::now() + ROUND);
        schedule.round(&mut cluster, random, pause, &mut report).await?;
        report.violations = ledger::check_invariants(&cluster, &report.attempts).await?;
        println!("{} transactions, {} violations", report.attempts.len(), report.violations.len());
    }
    Ok(report)
}
