//! Real processes under real faults: three coordinators, two proxies, MySQL, MariaDB and PostgreSQL, of which something
//! dies, hangs, is cut off or finds its disk full or slow all the time, while clients move money between the databases.
//!
//! `cargo test --test chaos` runs for a minute, `cargo test --test chaos -- --minutes 60` for as long as it says.
//! With `cargo test --release` the programs are those that users run.
//! With `--fault "coordinator dies"` nothing else goes wrong than what is named so.
//! With `--upgrade-from DIR` nothing goes wrong: all begins with the `atone-tc` and `atone-proxy` of a former release, which lie in
//! DIR, and goes over to this one step by step (`upgrade`), and then on for as long as `--minutes` says.
//! `ATONE_SEED` repeats the choices, not their timing. Every few minutes, and in the end, everything is well again, and then
//! must be true: the ledgers of all databases hold the same transactions, those that were answered "committed" are there, those
//! that were answered "rolled back" are not, no money was made or lost, and nothing is left: no lock, no undo record, no open
//! transaction or session. Before all, a coordinator's disk is looked at as a power cut would leave it. Networks that lose packets and slow disks are real ones, for which one must be root; else there are fewer faults.

mod client;
mod cluster;
mod disk;
mod faults;
mod ledger;
mod links;
mod report;
mod upgrade;

use atone_tests::servers::binaries::Profile;
use atone_tests::{Context, Result, tier};
use client::Crowd;
use cluster::Cluster;
use faults::Fault;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use report::Report;
use std::path::absolute;
use std::time::{Duration, Instant};

/// The duration of a run in the quick and in the full tier.
const MINUTES: (f64, f64) = (0.25, 3.0);
/// How long the city runs undisturbed before the first fault, and after each.
const PEACE: Duration = Duration::from_millis(1500);
/// After so long all is looked at, and goes on.
const ROUND: Duration = Duration::from_secs(300);

/// What the command line asks for.
struct Wanted {
    minutes: f64,
    /// Faults have this in their name.
    fault: String,
    /// What the city begins with.
    profile: Profile,
}

/// None: something else than this test.
fn wanted(arguments: &[String]) -> Option<Wanted> {
    let mut wanted =
        Wanted { minutes: tier::pick(MINUTES.0, MINUTES.1), fault: String::new(), profile: Profile::OWN };
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        match argument.as_str() {
            "--minutes" => {
                let given = rest.next().and_then(|text| text.parse().ok());
                wanted.minutes = given.expect("--minutes takes a number");
            }
            "--fault" => wanted.fault = rest.next().expect("--fault takes words of its name").clone(),
            "--upgrade-from" => {
                let folder =
                    rest.next().expect("--upgrade-from takes the folder of a former release's programs");
                let folder = absolute(folder).expect("a folder").into_boxed_path();
                wanted.profile = Profile::Previous(Box::leak(folder));
            }
            "--skip" | "--test-threads" => drop(rest.next()),
            "--list" => {
                println!("chaos: test");
                return None;
            }
            // Cargo hands the same words to every test program: a filter that does not mean this one, and its options.
            option if option.starts_with('-') => {}
            filter if "chaos".contains(filter) => {}
            _ => return None,
        }
    }
    Some(wanted)
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(wanted) = wanted(&arguments) else { return };
    let own_network =
        cluster::enter_private_network(wanted.profile).unwrap_or_else(|error| panic!("{error}"));
    let given = std::env::var("ATONE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or_else(rand::random::<u64>);
    println!("ATONE_SEED={seed}, for {} min", wanted.minutes);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let report = runtime.expect("a runtime").block_on(run(wanted, seed, own_network));
    match report {
        Ok(report) if report.violations.is_empty() => println!("{report}"),
        Ok(report) => panic!("{report}"),
        Err(error) => panic!("{error}"),
    }
}

async fn run(wanted: Wanted, seed: u64, own_network: bool) -> Result<Report> {
    let Wanted { minutes, fault, profile } = wanted;
    let time = Duration::from_secs_f64(60.0 * minutes);
    let mut random = StdRng::seed_from_u64(seed);
    disk::keeps_what_was_answered(profile).or_fail("after a power cut")?;
    let mut cluster = Cluster::begin(own_network, profile).await.or_fail("the city does not begin")?;
    println!("{}", cluster.links);
    if cluster.disk.is_none() {
        println!("no disk is full or slow: this user may mount none");
    }
    let mut report = Report::default();
    if let Profile::Previous(_) = profile {
        upgrade::upgrade(&mut cluster, &mut random, time, &mut report).await?;
        report.violations = ledger::judge(&cluster, &report.attempts).await?;
        return Ok(report);
    }
    let faults = Fault::all(&cluster, &fault);
    assert!(!faults.is_empty(), "no fault that this machine can have has {fault:?} in its name");
    let end = Instant::now() + time;
    while Instant::now() < end && report.violations.is_empty() {
        let pause = end.min(Instant::now() + ROUND);
        round(&mut cluster, &mut random, &faults, pause, &mut report).await?;
        report.violations = ledger::judge(&cluster, &report.attempts).await?;
        println!("{} transactions, {} violations", report.attempts.len(), report.violations.len());
    }
    Ok(report)
}

/// Clients work, and things go wrong, until then.
async fn round(
    cluster: &mut Cluster,
    random: &mut StdRng,
    faults: &[Fault],
    end: Instant,
    report: &mut Report,
) -> Result<()> {
    let crowd = Crowd::enter(cluster, random);
    while Instant::now() < end {
        tokio::time::sleep(PEACE).await;
        crowd.till.longest_silence();
        let fault = faults[random.random_range(0..faults.len())];
        let lasts = Duration::from_millis(random.random_range(200..3_000));
        fault.strike(cluster, lasts).await.or_fail(fault)?;
        let mended = Instant::now();
        crowd.till.next_commit().await;
        report.note(fault.to_string(), crowd.till.longest_silence(), mended.elapsed());
    }
    report.attempts.extend(crowd.leave().await?);
    Ok(())
}
