//! Deterministic simulation of the whole protocol under faults. The real coordinators (Raft, log, snapshots, leader)
//! run with simulated clocks, disks and network. Proxies, databases and targets are models.
//!
//! `cargo test --test simulation` runs a few seeds. The full tier runs more, and checks that the planted bugs are
//! found. After `--`: `--seeds 10000` sets the number of seeds, `--seed 7 --trace` prints one run, `--planted NAME`
//! enables a bug, `--successions` injects only leader crashes, and `--returns` only cuts followers off.
//! The same seed always gives the same trace.

mod begins;
mod bugs;
mod checker;
mod client;
mod coordinators;
mod copy;
mod database;
mod disk;
mod environment;
mod faults;
mod open_branches;
mod proxy;
mod scenario;
mod targets;
mod view;

use bugs::{BUGS, Bug};
use faults::Faults;
use scenario::{Outcome, run};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The seeds of the quick and of the full tier.
const SEEDS: (u64, u64) = (40, 300);
/// The seeds that run twice, to check determinism.
const REPEATED: u64 = 10;
/// The seeds with only leader crashes.
const SUCCESSIONS: u64 = 8;
/// A long run reports progress after this many seeds.
const PROGRESS: u64 = 500;
/// A planted bug must be found within this many seeds.
const ATTEMPTS: u64 = 400;

struct Options {
    seeds: u64,
    from: u64,
    one: Option<u64>,
    trace: bool,
    planted: Option<Bug>,
    fault_mode: Faults,
    /// No option was given, so the additional checks run too.
    plain: bool,
}

/// Parses the command line. Returns `None` if it does not select this test.
fn options(arguments: &[String]) -> Option<Options> {
    let mut options = Options {
        seeds: if is_full_tier() { SEEDS.1 } else { SEEDS.0 },
        from: 0,
        one: None,
        trace: false,
        planted: None,
        fault_mode: Faults::Any,
        plain: true,
    };
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let mut number =
            || rest.next().and_then(|text| text.parse().ok()).expect("the option takes a number");
        match argument.as_str() {
            "--seeds" => (options.seeds, options.plain) = (number(), false),
            "--from" => (options.from, options.plain) = (number(), false),
            "--seed" => (options.one, options.plain) = (Some(number()), false),
            "--trace" => options.trace = true,
            "--successions" => (options.fault_mode, options.plain) = (Faults::Successions, false),
            "--returns" => (options.fault_mode, options.plain) = (Faults::Returns, false),
            "--planted" => {
                let name = rest.next().expect("the name of a bug");
                let bug = BUGS.iter().find(|(known, _)| known == name);
                let names: Vec<_> = BUGS.iter().map(|(known, _)| *known).collect();
                options.planted = Some(bug.unwrap_or_else(|| panic!("the bugs are {names:?}")).1);
                options.plain = false;
            }
            "--skip" | "--test-threads" => drop(rest.next()),
            "--list" => {
                println!("simulation: test");
                return None;
            }
            // Cargo passes the same filter and options to every test binary.
            option if option.starts_with('-') => {}
            filter if "simulation".contains(filter) => {}
            _ => return None,
        }
    }
    Some(options)
}

/// `cargo test-full` sets this variable.
fn is_full_tier() -> bool {
    std::env::var("ATONE_TEST_TIER").is_ok_and(|tier| tier == "full")
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(options) = options(&arguments) else { return };
    if let Some(seed) = options.one {
        let outcome = run(seed, options.fault_mode, options.planted, options.trace);
        println!("seed {seed}: {outcome:?}");
        assert!(outcome.violation.is_none(), "seed {seed} violates an invariant");
        return;
    }
    let begun = Instant::now();
    let all = many(options.from..options.from + options.seeds, options.fault_mode, options.planted);
    if let Some((seed, (what, how))) = all.violation {
        panic!("seed {seed}: {what}\n{how}\n`-- --seed {seed} --trace` prints the whole trace");
    }
    let work: Vec<_> = all.work.iter().map(|(name, count)| format!("{count} {name}")).collect();
    let seconds = begun.elapsed().as_secs_f64();
    println!("{} seeds, {}, no violation, {seconds:.0} s", options.seeds, work.join(", "));
    if options.plain {
        assert!(all.work.values().all(|count| *count > 0), "the runs must do every kind of work");
        for seed in 0..if is_full_tier() { REPEATED } else { 2 } {
            let run = || run(seed, Faults::Any, None, false);
            assert_eq!(run(), run(), "seed {seed} gives the same run twice");
        }
        let slow = many(0..if is_full_tier() { SUCCESSIONS } else { 2 }, Faults::Successions, None).violation;
        assert!(slow.is_none(), "`-- --successions --seed N`: {slow:?}");
        let deposed = many(0..if is_full_tier() { SUCCESSIONS } else { 2 }, Faults::Returns, None).violation;
        assert!(deposed.is_none(), "`-- --returns --seed N`: {deposed:?}");
        if is_full_tier() {
            BUGS.iter().for_each(|(name, bug)| find(name, *bug));
        }
    }
}

/// Checks that a planted bug is found.
fn find(name: &str, bug: Bug) {
    let found = many(0..ATTEMPTS, Faults::Any, Some(bug)).violation;
    let (seed, (what, _)) =
        found.unwrap_or_else(|| panic!("the planted bug {name} is not found by {ATTEMPTS} seeds"));
    println!("planted {name}: found by seed {seed}: {what}");
}

#[derive(Default)]
struct Sum {
    work: BTreeMap<&'static str, usize>,
    /// The lowest seed with a violation.
    violation: Option<(u64, (String, String))>,
}

/// Runs seeds on all cores, until the first violation.
fn many(seeds: std::ops::Range<u64>, fault_mode: Faults, bug: Option<Bug>) -> Sum {
    let (next, sum) = (AtomicU64::new(seeds.start), Mutex::new(Sum::default()));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || sum.lock().is_ok_and(|sum| sum.violation.is_some()) {
                        return;
                    }
                    let Outcome { work, violation, .. } = run(seed, fault_mode, bug, false);
                    if (seed + 1 - seeds.start).is_multiple_of(PROGRESS) {
                        println!("{} of {} seeds", seed + 1 - seeds.start, seeds.end - seeds.start);
                    }
                    let mut sum = sum.lock().expect("no panic before");
                    for (count, name) in work.counts() {
                        *sum.work.entry(name).or_default() += count;
                    }
                    if let Some(violation) = violation
                        && sum.violation.as_ref().is_none_or(|(first, _)| *first > seed)
                    {
                        sum.violation = Some((seed, violation));
                    }
                }
            });
        }
    });
    sum.into_inner().expect("no panic before")
}
