//! Transactions over two servers, with the same JDBC statements in each mode. The modes take turns in every round.

use crate::java::{Generator, Java};
use crate::middle::Middle;
use crate::options::{Cell, Options, Workload};
use crate::plans;
use crate::setup::{AtoneClient, SeataStore, Setup, System};
use atone_tests::bench::lab::{ACCOUNTS, Server, cpu_seconds, median, number, run};
use atone_tests::bench::tpcc::{self, Books, History};
use atone_tests::servers::database::{APP, Durability};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, atone::Section};
use atone_tests::{Context, Failure, Result};
use std::cmp::Reverse;

/// One way to run the transactions, with its own JVM.
struct Mode {
    setup: Setup,
    generator: Generator,
    middle: Middle,
    counts_plans: bool,
}

/// One measurement.
struct Run {
    rate: f64,
    p50_ms: f64,
    p99_ms: f64,
    failed: f64,
    /// CPU milliseconds per transaction of the client, the middle and the databases.
    cpu: [f64; 3],
}

pub(crate) async fn measure(options: &Options, java: &Java) -> Result<()> {
    let mut servers: Vec<Server> = Vec::new();
    for cell in &options.cells {
        if !servers.iter().any(|server| server.database.kind() == cell.kind) {
            let mut pair = [start_server(cell.kind, options).await?, start_server(cell.kind, options).await?];
            tpcc::load(&mut pair, History::WithKey).await?;
            servers.extend(pair);
        }
    }
    let keys = if options.runs(System::Atone(AtoneClient::XaTags)) {
        "mode = 'xa'"
    } else {
        "[[database.counter]]\ntable = 'stock'\ncolumn = 'v'\nshared = 'increase'"
    };
    let section = |server: &Server| {
        let url = Database::url_at(server.database.kind(), options.delay.before(server.database.port()));
        Section::new(&server.name(), &url, keys)
    };
    let mut coordinators = options.delay.coordinators(options.profile)?;
    let cluster_pids = coordinators.iter_mut().map(Coordinator::pid).collect::<Result<Vec<_>>>()?;
    let addresses = coordinators.iter().map(Coordinator::grpc).reduce(|all, one| format!("{all},{one}"));
    let mut proxy = Proxy::launch(
        options.profile,
        addresses.as_deref(),
        &Vec::from_iter(servers.iter().map(section)),
        "",
    )?;
    let mut modes = Vec::new();
    for &setup in &options.modes {
        let middle = Middle::start(setup.system, options, java, &servers, &mut proxy, &cluster_pids).await?;
        let mut mode = Mode::start(setup, middle, options, java, &servers)?;
        mode.warm_up(options, &mut servers).await?;
        modes.push(mode);
    }
    let mut results: Vec<Vec<Vec<Run>>> =
        options.cells.iter().map(|_| modes.iter().map(|_| Vec::new()).collect()).collect();
    for round in 0..options.rounds {
        for (cell, by_mode) in options.cells.iter().zip(&mut results) {
            // Waits for a hot row take seconds, and TPC-C has rare transactions.
            let is_slow = matches!(cell.workload, Workload::Hot | Workload::Tpcc);
            let seconds = options.seconds * if is_slow { 2.0 } else { 1.0 };
            for turn in 0..modes.len() {
                let at = (round + turn) % modes.len();
                if modes[at].runs(cell) {
                    by_mode[at].push(modes[at].run(&mut servers, cell, 1.0, seconds).await?);
                }
            }
        }
    }
    report(options, &results);
    if options.runs(System::Seata(SeataStore::Database)) {
        println!("\nThe store of seata-db is on {:?}. Its CPU time counts as the middle's.", options.store());
    }
    for (name, pid) in modes.iter().filter_map(|mode| Some((mode.setup, mode.middle.main_pid?))) {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).or_fail(name)?;
        println!(
            "\npeak memory of {name}: {}",
            status.lines().find_map(|line| line.strip_prefix("VmHWM:")).or_fail(name)?.trim()
        );
    }
    Ok(())
}

async fn start_server(kind: Kind, options: &Options) -> Result<Server> {
    let counting = if options.counts_plans { plans::SERVER_OPTIONS } else { &[] };
    let mut server = Server::start_with(kind, Durability::Full, counting).await?;
    server.create_accounts("account", ACCOUNTS).await?;
    server.create_accounts("stock", ACCOUNTS).await?;
    let (serial, bytes, time, key) = match kind.is_postgres() {
        true => ("BIGSERIAL", "BYTEA", "TIMESTAMP(0)", "id SERIAL PRIMARY KEY, UNIQUE (xid, branch_id)"),
        false => ("BIGINT AUTO_INCREMENT", "LONGBLOB", "DATETIME(6)", "PRIMARY KEY (xid, branch_id)"),
    };
    let entry = format!(
        "id {serial} PRIMARY KEY, account_id INT NOT NULL, amount INT NOT NULL, note VARCHAR(64) NOT NULL"
    );
    run(&mut server.direct, &format!("CREATE TABLE entry ({entry})")).await?;
    // Seata's client writes this table.
    let undo = format!(
        "branch_id BIGINT NOT NULL, xid VARCHAR(128) NOT NULL, context VARCHAR(128) NOT NULL, \
         rollback_info {bytes} NOT NULL, log_status INT NOT NULL, log_created {time} NOT NULL, \
         log_modified {time} NOT NULL, {key}"
    );
    run(&mut server.direct, &format!("CREATE TABLE undo_log ({undo})")).await?;
    Ok(server)
}

impl Mode {
    fn start(
        setup: Setup,
        middle: Middle,
        options: &Options,
        java: &Java,
        servers: &[Server],
    ) -> Result<Self> {
        let mut args = vec![setup.system.name().to_owned(), APP.0.to_owned(), APP.1.to_owned()];
        let mut cells = options.cells.clone();
        cells.sort_by_key(|cell| (cell.pools(), Reverse(cell.clients)));
        cells.dedup_by_key(|cell| cell.pools());
        for cell in cells {
            args.extend([cell.pools(), (cell.clients + 8).to_string()]);
            for (server, &port) in servers.iter().zip(&middle.sql_ports) {
                if server.database.kind() == cell.kind {
                    let port = if setup.is_beside { port } else { options.delay.before(port) };
                    args.push(jdbc_url(&cell, port));
                }
            }
        }
        let generator = if setup.system == System::Atone(AtoneClient::JavaPackage) {
            java.package_generator(&args)?
        } else {
            java.generator(&args, middle.seata_port.map(|port| options.delay.before(port)))?
        };
        Ok(Self { setup, generator, middle, counts_plans: options.counts_plans })
    }

    /// Where the mode keeps undo records.
    fn undo(&self) -> Option<&'static str> {
        match self.setup.system {
            System::Local | System::Xa | System::XaRelay => None,
            System::Seata(_) | System::SeataOnAtone => Some("shop.undo_log WHERE log_status = 0"),
            System::Atone(_) => Some("atone.undo_log"),
        }
    }

    fn runs(&self, cell: &Cell) -> bool {
        self.setup.system != System::Local || cell.workload != Workload::Rollback
    }

    /// Uses few clients, so that the JIT compilers get a core. Seata has far more code to compile, and gets more time.
    async fn warm_up(&mut self, options: &Options, servers: &mut [Server]) -> Result<()> {
        let (first, further) = if self.setup.system.uses_seata_client() { (72.0, 10.0) } else { (16.0, 4.0) };
        for (at, cell) in options.cells.iter().enumerate() {
            if self.runs(cell) {
                let seconds = options.warm * if at == 0 { first } else { further };
                self.run(servers, &Cell { clients: 4, ..*cell }, 0.0, seconds).await?;
            }
        }
        Ok(())
    }

    /// Measures for `seconds` after `ramp`. Fails unless the tables hold exactly the committed transactions.
    async fn run(&mut self, servers: &mut [Server], cell: &Cell, ramp: f64, seconds: f64) -> Result<Run> {
        let pair =
            servers.chunks_mut(2).find(|pair| pair[0].database.kind() == cell.kind).or_fail("servers")?;
        let pids =
            [vec![self.generator.pid()], self.middle.pids(), pair.iter().map(|s| s.database.pid()).collect()];
        let used = || pids.each_ref().map(|pids| cpu_seconds(pids));
        let books = if cell.workload == Workload::Tpcc { Some(Books::read(pair).await?) } else { None };
        let (before, cpu_before) = (totals(pair).await?, used());
        if self.counts_plans {
            plans::reset(pair).await?;
        }
        let answer = self.generator.ask(&format!(
            "{} {:?} {} {ramp} {seconds}",
            cell.pools(),
            cell.workload,
            cell.clients
        ))?;
        if let Some(store) = &mut self.middle.store {
            store.drain().await?;
        }
        if let Some(undo) = self.undo() {
            for server in pair.iter_mut() {
                server.drain(undo).await?;
            }
        }
        let cpu_after = used();
        let figure = |name: &str| answer[name].as_f64().unwrap_or(f64::NAN);
        let rate = figure("measured") / seconds;
        eprintln!("{cell}, {}: {rate:.0} per second; errors: {}", self.setup, answer["errors"]);
        if self.counts_plans {
            println!("{cell}, {}: {}", self.setup, plans::describe(pair, figure("done")).await?);
        }

        let done = answer["done"].as_u64().or_fail("the number of transactions")?;
        if let Some(books) = books {
            let orders = answer["orders"].as_u64().or_fail("the number of orders")?;
            for fault in Books::read(pair).await?.faults_since(&books, orders) {
                let fault = format!("{cell}, {}: {fault}", self.setup);
                // Seata's client lets a Delivery pass an order whose delivery is then undone.
                if !self.setup.system.uses_seata_client() {
                    return Err(Failure::new(fault));
                }
                println!("{fault}");
            }
        }
        let commits = if matches!(cell.workload, Workload::Rollback | Workload::Tpcc) { 0 } else { done };
        let added =
            [commits, if matches!(cell.workload, Workload::Update | Workload::Hot) { 0 } else { commits }];
        let expected: Vec<u64> =
            before.iter().zip(added.iter().cycle()).map(|(old, added)| old + added).collect();
        let found = totals(pair).await?;
        if found != expected {
            return Err(Failure::new(format!(
                "{cell}, {}: the totals are {found:?}, not {expected:?}",
                self.setup
            )));
        }
        Ok(Run {
            rate,
            p50_ms: figure("p50") / 1e3,
            p99_ms: figure("p99") / 1e3,
            failed: figure("failed") / (figure("failed") + figure("done")),
            cpu: [0, 1, 2].map(|at| (cpu_after[at] - cpu_before[at]) * 1e3 / figure("done")),
        })
    }
}

fn jdbc_url(cell: &Cell, port: u16) -> String {
    match cell.kind.is_postgres() {
        true => format!("jdbc:postgresql://127.0.0.1:{port}/shop?sslmode=disable&currentSchema=shop"),
        false => format!(
            "jdbc:mysql://127.0.0.1:{port}/shop?sslMode=DISABLED&allowPublicKeyRetrieval=true\
             &useLocalSessionState=true&cachePrepStmts=true&useServerPrepStmts={}",
            cell.workload == Workload::Prepared
        ),
    }
}

/// The sum of the accounts and the number of entries, for each server.
async fn totals(pair: &mut [Server]) -> Result<Vec<u64>> {
    let mut totals = Vec::new();
    for server in pair {
        totals.push(
            number(&mut server.direct, "SELECT SUM(v) + (SELECT SUM(v) FROM stock) FROM account").await?,
        );
        totals.push(number(&mut server.direct, "SELECT COUNT(*) FROM entry").await?);
    }
    Ok(totals)
}

/// Prints the medians of the rounds. `results` has the runs by cell and mode.
fn report(options: &Options, results: &[Vec<Vec<Run>>]) {
    let baselines = Vec::from_iter(options.modes.iter().copied().filter(|mode| mode.system.is_baseline()));
    let plain_xa = Setup { system: System::Xa, is_beside: false };
    let headings = Vec::from_iter(baselines.iter().map(|baseline| format!(" / {baseline} |"))).concat();
    println!(
        "\n| cell | mode | per second |{headings} p50, ms | p99, ms | failed | CPU, ms: client | middle | databases | / xa | with the middle |"
    );
    println!("{}|", "|---".repeat(11 + baselines.len()));
    for (cell, by_mode) in options.cells.iter().zip(results) {
        for (mode, runs) in options.modes.iter().zip(by_mode).filter(|(_, runs)| !runs.is_empty()) {
            let of = |figure: &dyn Fn(&Run) -> f64| median(runs.iter().map(figure));
            // Each round gives its own ratio, because the machine's other load varies between rounds.
            let against = |other: Setup, ratio: &dyn Fn(&Run, &Run) -> f64| {
                let others = options.modes.iter().position(|mode| *mode == other).map(|at| &by_mode[at]);
                let ratio = others
                    .map(|others| median(runs.iter().zip(others).map(|(own, other)| ratio(own, other))));
                ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default()
            };
            let ratios =
                baselines.iter().map(|&baseline| against(baseline, &|own, other| own.rate / other.rate));
            let [client, middle, databases] = [0, 1, 2].map(|at| of(&|run| run.cpu[at]));
            println!(
                "| {cell} | {mode} | {:.0} |{} {:.1} | {:.1} | {:.1}% | {client:.2} | {middle:.2} | {databases:.2} | {} | {} |",
                of(&|run| run.rate),
                Vec::from_iter(ratios.map(|ratio| format!(" {ratio} |"))).concat(),
                of(&|run| run.p50_ms),
                of(&|run| run.p99_ms),
                of(&|run| run.failed) * 100.0,
                against(plain_xa, &|own, xa| own.cpu[2] / xa.cpu[2]),
                against(plain_xa, &|own, xa| (own.cpu[1] + own.cpu[2]) / xa.cpu[2]),
            );
        }
    }
}
