//! The whole protocol under one seed: the real coordinators (Raft, log, snapshots, the leader's memory) with simulated clocks,
//! disks and network, and modelled proxies and databases, while everything goes wrong that can.
//!
//! `cargo test -p atone-tc-server --test simulation` runs some hundred seeds, and shows that planted bugs are found.
//! `-- --seeds 10000` runs as many as it says, `-- --seed 7 --trace` one of them aloud, `--planted NAME` with a bug in it,
//! `--successions` those in which only leaders die, and must be replaced in time.
//! The same seed gives the same run, to the line.

mod bugs;
mod city;
mod coordinators;
mod database;
mod disk;
mod faults;
mod line;
mod proxy;
mod truth;
mod world;

use bugs::{BUGS, Bug};
use city::{Outcome, run};
use faults::Trouble;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Seeds of a short run.
const SEEDS: u64 = 300;
/// Those that are run twice.
const TWICE: u64 = 10;
/// Of runs in which nothing happens but that leaders die.
const SUCCESSIONS: u64 = 8;
/// A long run says how far it is after so many.
const PROGRESS: u64 = 500;
/// A planted bug must be found within so many.
const ATTEMPTS: u64 = 400;

struct Wanted {
    seeds: u64,
    from: u64,
    one: Option<u64>,
    trace: bool,
    planted: Option<Bug>,
    trouble: Trouble,
    /// No words of its own: also what a short run shows besides.
    plain: bool,
}

/// What the command line asks for; None: something else than this test.
fn wanted(arguments: &[String]) -> Option<Wanted> {
    let mut wanted = Wanted {
        seeds: SEEDS,
        from: 0,
        one: None,
        trace: false,
        planted: None,
        trouble: Trouble::Any,
        plain: true,
    };
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let mut number = || rest.next().and_then(|text| text.parse().ok()).expect("a number behind it");
        match argument.as_str() {
            "--seeds" => (wanted.seeds, wanted.plain) = (number(), false),
            "--from" => (wanted.from, wanted.plain) = (number(), false),
            "--seed" => (wanted.one, wanted.plain) = (Some(number()), false),
            "--trace" => wanted.trace = true,
            "--successions" => (wanted.trouble, wanted.plain) = (Trouble::Successions, false),
            "--planted" => {
                let name = rest.next().expect("the name of a bug");
                let bug = BUGS.iter().find(|(known, _)| known == name);
                let names: Vec<_> = BUGS.iter().map(|(known, _)| *known).collect();
                wanted.planted = Some(bug.unwrap_or_else(|| panic!("the bugs are {names:?}")).1);
                wanted.plain = false;
            }
            "--skip" | "--test-threads" => drop(rest.next()),
            "--list" => {
                println!("simulation: test");
                return None;
            }
            // Cargo hands the same words to every test program: a filter that does not mean this one, and its options.
            option if option.starts_with('-') => {}
            filter if "simulation".contains(filter) => {}
            _ => return None,
        }
    }
    Some(wanted)
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(wanted) = wanted(&arguments) else { return };
    if let Some(seed) = wanted.one {
        let outcome = run(seed, wanted.trouble, wanted.planted, wanted.trace);
        println!("seed {seed}: {outcome:?}");
        assert!(outcome.violation.is_none(), "seed {seed} breaks a promise");
        return;
    }
    let begun = Instant::now();
    let all = many(wanted.from..wanted.from + wanted.seeds, wanted.trouble, wanted.planted);
    if let Some((seed, (what, how))) = all.violation {
        panic!("seed {seed}: {what}\n{how}\n`-- --seed {seed} --trace` tells all of it");
    }
    println!(
        "{} seeds, {} transactions committed and {} rolled back, no violation, {:.0} s",
        wanted.seeds,
        all.committed,
        all.rolled_back,
        begun.elapsed().as_secs_f64()
    );
    if wanted.plain {
        assert!(all.committed > 0 && all.rolled_back > 0, "it must mean something");
        for seed in 0..TWICE {
            let run = || run(seed, Trouble::Any, None, false);
            assert_eq!(run(), run(), "seed {seed} gives the same run twice");
        }
        let slow = many(0..SUCCESSIONS, Trouble::Successions, None).violation;
        assert!(slow.is_none(), "`-- --successions --seed N`: {slow:?}");
        BUGS.iter().for_each(|(name, bug)| find(name, *bug));
    }
}

/// A bug must be found.
fn find(name: &str, bug: Bug) {
    let found = many(0..ATTEMPTS, Trouble::Any, Some(bug)).violation;
    let (seed, (what, _)) =
        found.unwrap_or_else(|| panic!("the planted bug {name} is not found by {ATTEMPTS} seeds"));
    println!("planted {name}: found by seed {seed}: {what}");
}

#[derive(Default)]
struct Sum {
    committed: usize,
    rolled_back: usize,
    /// The first seed that broke something.
    violation: Option<(u64, (String, String))>,
}

/// Runs seeds on all cores, until one breaks something.
fn many(seeds: std::ops::Range<u64>, trouble: Trouble, bug: Option<Bug>) -> Sum {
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
                    let Outcome { committed, rolled_back, violation, .. } = run(seed, trouble, bug, false);
                    if (seed + 1 - seeds.start).is_multiple_of(PROGRESS) {
                        println!("{} of {} seeds", seed + 1 - seeds.start, seeds.end - seeds.start);
                    }
                    let mut sum = sum.lock().expect("no panic before");
                    (sum.committed, sum.rolled_back) =
                        (sum.committed + committed, sum.rolled_back + rolled_back);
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
