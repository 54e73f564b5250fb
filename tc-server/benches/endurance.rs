//! Two checks on a coordinator with its log on disk: concurrent clients must share fsyncs, and memory and
//! disk use must stay bounded over ten million transactions. Run
//! `cargo bench -p atone-tc-server --bench endurance`, optionally with `-- --transactions N`.
//!
//! Each transaction begins, registers a branch with one lock, commits and has its undo record deleted. The
//! printed rates depend on the machine and its load.

use atone_protocol::{BranchId, Lineage, LockKey, Register, Resource, TaskOutcome, Xid};
use atone_proxy_coordinator_client::{Client, ClientOptions};
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The numbers of concurrent clients, one for each round of the first check.
const CLIENT_COUNTS: [u64; 4] = [1, 8, 64, CLIENTS];
/// The duration of each round.
const ROUND_TIME: Duration = Duration::from_secs(3);
/// The minimum throughput of 64 clients, relative to one. If each needed its own fsync, they would be no faster than one.
const MIN_SPEEDUP: f64 = 4.0;
/// The number of concurrent clients in the second check.
const CLIENTS: u64 = 512;
/// The second check is measured after each of this many equal parts.
const STEPS: u64 = 10;
/// The limit for memory. The coordinator retains the latest finished transactions in full, and 15 minutes of outcomes.
const MAX_MEMORY_MIB: u64 = 2_048;
/// The limit for the data directory.
const MAX_DISK_MIB: u64 = 1_024;

/// The made-up *lineage* of the database, which is the random id that tells databases with one name apart.
const LINEAGE: u64 = 7;

type Failure = Box<dyn Error + Send + Sync>;

/// The resident memory of this process, in MiB.
fn memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or_default() >> 10
}

/// The size of the files in a directory, in MiB.
fn disk(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(data) if data.is_dir() => disk(&entry.path()),
            Ok(data) => data.len() >> 20,
            Err(_) => 0,
        })
        .sum()
}

/// Runs one global transaction that locks the key `n`. No database takes part: `p1` is the made-up identity of its primary.
async fn transact(client: &Client, n: u64) -> Result<(), Failure> {
    let now = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    let xid = Xid::new(now, rand::random());
    let branch = BranchId::new(rand::random());
    client.begin_pipelined(xid, "endurance", Duration::from_secs(60)).await?;
    let value = n.to_be_bytes().to_vec();
    let key = LockKey::new("shop.orders", "PRIMARY", &value, &n.to_string());
    client
        .register(Register {
            xid,
            branch,
            resource: "orders".into(),
            lineage: Lineage::new(LINEAGE),
            undo_key: None,
            keys: vec![key],
            shared: Vec::new(),
            wait: Duration::ZERO,
            session: 0,
        })
        .await?;
    client.report_committed(xid, branch, "orders", "p1");
    client.commit(xid).await?;
    Ok(())
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Failure> {
    let words: Vec<String> = std::env::args().collect();
    let given = words.iter().position(|word| word == "--transactions").and_then(|at| words.get(at + 1));

    // `-- --test` shortens the second check.
    let short = words.iter().any(|word| word == "--test");
    let transactions: u64 = match given {
        Some(number) => number.parse()?,
        None if short => 10_000,
        None => 10_000_000,
    };
    let directory = tempfile::tempdir()?;
    let any = || "127.0.0.1:0".to_owned();
    let data_dir = directory.path().to_owned();
    let config = atone_tc_server::Config { listen: any(), http: any(), data_dir, ..Default::default() };
    let running = atone_tc_server::start(config.clone()).await?;
    let orders = Resource {
        name: "orders".into(),
        primary: "p1".into(),
        lineage: Lineage::new(LINEAGE),
        address: "db:3306".into(),
        ..Resource::default()
    };
    let options = ClientOptions {
        coordinators: vec![running.grpc.to_string()],
        proxy: "bench".into(),
        resources: vec![orders],
        tls: None,
        tenant: String::new(),
    };
    let (client, mut tasks, _deadlock_requests, driver) = Client::new(options);
    let driver = tokio::spawn(driver);
    let reporter = client.clone();
    tokio::spawn(async move {
        // Play the proxy's part in phase two: report each task as done.
        while let Some(task) = tasks.next().await {
            reporter.report(task.id, TaskOutcome::Done, "p1");
        }
    });

    check_shared_fsyncs(&client).await?;
    check_growth(&client, transactions, directory.path()).await?;

    // Finally, measure a restart on that log.
    driver.abort();
    running.stop().await;
    let begun = Instant::now();
    let running = atone_tc_server::start(config).await?;
    println!("started again on its log in {:.1} s", begun.elapsed().as_secs_f64());
    running.stop().await;
    Ok(())
}

/// The first check: the throughput must grow with the number of clients.
async fn check_shared_fsyncs(client: &Client) -> Result<(), Failure> {
    // `next` is the key of the next transaction, and so also counts them. It starts far above the keys of the second check.
    let next = Arc::new(AtomicU64::new(u64::MAX / 2));
    println!("{:>12} {:>24}", "clients", "transactions, one has 1.0");
    let mut baseline = None;
    for clients in CLIENT_COUNTS {
        let before = next.load(Relaxed);
        let end = Instant::now() + ROUND_TIME;
        let work = |client: Client, next: Arc<AtomicU64>| async move {
            while Instant::now() < end {
                transact(&client, next.fetch_add(1, Relaxed)).await?;
            }
            Ok::<(), Failure>(())
        };
        let workers: Vec<_> =
            (0..clients).map(|_| tokio::spawn(work(client.clone(), Arc::clone(&next)))).collect();
        for worker in workers {
            worker.await??;
        }
        let done = (next.load(Relaxed) - before) as f64;
        let ratio = done / *baseline.get_or_insert(done);
        println!("{clients:>12} {ratio:>24.1}");
        if clients == 64 && ratio < MIN_SPEEDUP {
            return Err(
                format!("64 clients get {ratio:.1} times as much done as one: they share no sync").into()
            );
        }
    }
    Ok(())
}

/// The second check: memory and disk must stay within their limits while this many transactions run.
async fn check_growth(client: &Client, transactions: u64, data_dir: &Path) -> Result<(), Failure> {
    // `next` is the key of the next transaction.
    let next = Arc::new(AtomicU64::new(0));
    println!(
        "{:>12} {:>10} {:>12} {:>10} {:>12}",
        "transactions", "per second", "memory, MiB", "disk, MiB", "slowest, ms"
    );
    for step in 1..=STEPS {
        let end = transactions * step / STEPS;
        let begun = Instant::now();
        let workers: Vec<_> = (0..CLIENTS)
            .map(|_| {
                let client = client.clone();
                let next = Arc::clone(&next);
                tokio::spawn(async move {
                    let mut slowest = Duration::ZERO;
                    while let n = next.fetch_add(1, Relaxed)
                        && n < end
                    {
                        let begun = Instant::now();
                        transact(&client, n).await?;
                        slowest = slowest.max(begun.elapsed());
                    }
                    Ok::<_, Failure>(slowest)
                })
            })
            .collect();
        let mut slowest = 0;
        for worker in workers {
            slowest = slowest.max(worker.await??.as_millis());
        }

        // Each worker has drawn one number beyond the end, and has not used it.
        next.store(end, Relaxed);
        let rate = (transactions / STEPS) as f64 / begun.elapsed().as_secs_f64();
        let memory = memory();
        let disk = disk(data_dir);
        println!("{end:>12} {rate:>10.0} {memory:>12} {disk:>10} {slowest:>12}");
        if memory > MAX_MEMORY_MIB || disk > MAX_DISK_MIB {
            return Err(format!(
                "it grows beyond {MAX_MEMORY_MIB} MiB of memory and {MAX_DISK_MIB} MiB of disk"
            )
            .into());
        }
    }
    Ok(())
}
