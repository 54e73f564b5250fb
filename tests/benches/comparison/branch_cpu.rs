//! The CPU time of the database and the proxy for one UPDATE by key.

use crate::options::Options;
use atone_tests::Result;
use atone_tests::bench::lab::{self, ACCOUNTS, Server, cpu_seconds, median, run};
use atone_tests::servers::{Kind, Proxy, database::Durability};
use atone_tests::session::Session;
use futures_util::future::{try_join, try_join_all};
use mysql_async::prelude::Queryable;
use std::time::{Instant, SystemTime};
use tokio_postgres::Statement;

const CLIENTS: u32 = 8;
/// The size of a small undo record.
const RECORD_BYTES: usize = 160;
/// The floor deletes its undo records in batches of this size.
const BATCH: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Direct,
    Xa,
    Floor,
    Global,
    Checked,
    Plain,
    Read,
}

const WORK: [(Work, &str); 7] = [
    (Work::Direct, "direct"),
    (Work::Xa, "direct, as XA"),
    (Work::Floor, "direct, the least that AT must send (the floor)"),
    (Work::Global, "Atone, a global transaction"),
    (Work::Checked, "Atone, a local write of a table that global transactions write"),
    (Work::Plain, "Atone, a local write of another table"),
    (Work::Read, "Atone, a point select"),
];

/// Microseconds per operation.
#[derive(Clone, Copy)]
struct Cost {
    database: f64,
    proxy: f64,
}

pub(crate) async fn measure(options: &Options) -> Result<()> {
    for &kind in &options.servers {
        let (mut server, mut proxy) = start(options, kind, Durability::Full).await?;
        let mut rounds = vec![Vec::new(); WORK.len()];
        for _ in 0..options.rounds {
            for (costs, (work, _)) in rounds.iter_mut().zip(WORK) {
                costs.push(load(&mut server, &mut proxy, work, options.seconds).await?);
            }
        }
        let of =
            |work| middle(&rounds[WORK.iter().position(|(each, _)| *each == work).expect("all are listed")]);
        println!("\n| {kind:?}, CPU for one UPDATE by key | database, µs | proxy, µs |\n|---|---|---|");
        for (work, name) in WORK {
            println!("| {name} | {:.0} | {:.0} |", of(work).database, of(work).proxy);
        }
        let global = of(Work::Global);
        println!("\ndatabase CPU, global / floor: {:.2}", global.database / of(Work::Floor).database);
        println!("proxy CPU, global / point select: {:.1}", global.proxy / of(Work::Read).proxy);
    }
    Ok(())
}

/// Measures global transactions on PostgreSQL before and after many tables are created.
pub(crate) async fn measure_with_many_tables(options: &Options) -> Result<()> {
    let (mut server, mut proxy) = start(options, Kind::Pg18, Durability::Lazy).await?;
    let mut costs = Vec::new();
    for tables in [0, options.tables] {
        for table in 0..tables {
            run(&mut server.direct, &format!("CREATE TABLE filler{table} (id INT PRIMARY KEY)")).await?;
        }
        // Otherwise autovacuum would process the catalog during the measurement.
        run(&mut server.admin, "VACUUM ANALYZE").await?;
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            rounds.push(load(&mut server, &mut proxy, Work::Global, options.seconds).await?);
        }
        costs.push(middle(&rounds).database);
    }
    let (few, many, tables) = (costs[0], costs[1], options.tables);
    println!(
        "\ndatabase CPU of a PostgreSQL branch: {few:.0} µs; with {tables} more tables {many:.0} µs; ratio {:.2}",
        many / few
    );
    Ok(())
}

fn middle(costs: &[Cost]) -> Cost {
    Cost {
        database: median(costs.iter().map(|cost| cost.database)),
        proxy: median(costs.iter().map(|cost| cost.proxy)),
    }
}

async fn start(options: &Options, kind: Kind, durability: Durability) -> Result<(Server, Proxy)> {
    let mut server = Server::start(kind, durability).await?;
    server.create_accounts("account", ACCOUNTS).await?;
    server.create_accounts("other", ACCOUNTS).await?;
    let bytes = if kind.is_postgres() { "BYTEA" } else { "BLOB" };
    run(
        &mut server.direct,
        &format!("CREATE TABLE floor_undo (xid VARCHAR(32) PRIMARY KEY, record {bytes})"),
    )
    .await?;
    let mut proxy = lab::proxy(options.profile, [&server])?;
    // The first transactions open the proxy's connections and fill its caches.
    load(&mut server, &mut proxy, Work::Global, options.seconds).await?;
    Ok((server, proxy))
}

async fn load(server: &mut Server, proxy: &mut Proxy, work: Work, seconds: f64) -> Result<Cost> {
    let direct = matches!(work, Work::Direct | Work::Xa | Work::Floor);
    let port = if direct { server.database.port() } else { proxy.port_of(&server.name()) };
    let kind = server.database.kind();
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let mut client = Client::open(kind, port, number).await?;
        client.once(work).await?;
        clients.push(client);
    }
    let pids = [server.database.pid(), proxy.pid()?];
    let used = || pids.map(|pid| cpu_seconds(&[pid]));
    let (before, begun) = (used(), Instant::now());
    let running = clients.iter_mut().map(async |client| -> Result<u32> {
        let mut done = 0;
        while begun.elapsed().as_secs_f64() < seconds {
            client.once(work).await?;
            done += 1;
        }
        Ok(done)
    });
    let done: u32 = try_join_all(running).await?.into_iter().sum();
    server.drain("atone.undo_log").await?;
    let after = used();
    let [database, proxy] = [0, 1].map(|at| (after[at] - before[at]) * 1e6 / f64::from(done));
    Ok(Cost { database, proxy })
}

/// A session that writes its own share of the rows.
struct Client {
    session: Session,
    number: u32,
    /// The floor's statements on PostgreSQL, which are prepared once.
    prepared: Vec<Statement>,
    xids_to_delete: Vec<String>,
}

impl Client {
    async fn open(kind: Kind, port: u16, number: u32) -> Result<Self> {
        Ok(Self {
            session: Session::open(kind, port, "shop").await?,
            number,
            prepared: Vec::new(),
            xids_to_delete: Vec::new(),
        })
    }

    async fn once(&mut self, work: Work) -> Result<()> {
        let share = ACCOUNTS / CLIENTS;
        let id = self.number * share + rand::random_range(1..=share);
        let update = |table: &str| format!("UPDATE {table} SET v = v + 1 WHERE id = {id}");
        let xid =
            format!("{}{}", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos(), self.number);
        let statements = match (work, &self.session) {
            (Work::Direct | Work::Checked, _) => vec![update("account")],
            (Work::Plain, _) => vec![update("other")],
            (Work::Read, _) => vec![format!("SELECT v FROM account WHERE id = {id}")],
            (Work::Global, _) => {
                vec!["SELECT atone_begin()".into(), update("account"), "SELECT atone_commit()".into()]
            }
            (Work::Xa, Session::Postgres(_)) => vec![
                "BEGIN".into(),
                update("account"),
                format!("PREPARE TRANSACTION '{xid}'"),
                format!("COMMIT PREPARED '{xid}'"),
            ],
            (Work::Xa, Session::MySql(_)) => {
                let xa = |verb: &str| format!("XA {verb} '{xid}'");
                vec![xa("START"), update("account"), xa("END"), xa("PREPARE"), xa("COMMIT")]
            }
            (Work::Floor, _) => return self.floor(id, xid).await,
        };
        for sql in statements {
            run(&mut self.session, &sql).await?;
        }
        Ok(())
    }

    /// Two round trips: the write with its images, then the undo record with the commit.
    async fn floor(&mut self, id: u32, xid: String) -> Result<()> {
        if let Session::Postgres(client) = &self.session {
            if self.prepared.is_empty() {
                let write = "UPDATE account SET v = v + 1 WHERE id = $1 RETURNING record_send(old.*), record_send(new.*)";
                let record = "INSERT INTO floor_undo VALUES ($1, $2)";
                self.prepared = try_join_all([write, record].map(|sql| client.prepare(sql))).await?;
            }
            let (id, record) = (id.cast_signed(), vec![b'a'; RECORD_BYTES]);
            try_join(client.batch_execute("BEGIN"), client.query(&self.prepared[0], &[&id])).await?;
            try_join(client.execute(&self.prepared[1], &[&xid, &record]), client.batch_execute("COMMIT"))
                .await?;
        } else if let Session::MySql(conn) = &mut self.session {
            let (image, record) =
                (format!("SELECT * FROM account WHERE id = {id} FOR UPDATE"), "61".repeat(RECORD_BYTES));
            conn.query_drop(format!("BEGIN; {image}; UPDATE account SET v = v + 1 WHERE id = {id}; {image}"))
                .await?;
            conn.query_drop(format!("INSERT INTO floor_undo VALUES ('{xid}', x'{record}'); COMMIT")).await?;
        }
        self.xids_to_delete.push(xid);
        if self.xids_to_delete.len() == BATCH {
            let xids = std::mem::take(&mut self.xids_to_delete).join("', '");
            run(&mut self.session, &format!("DELETE FROM floor_undo WHERE xid IN ('{xids}')")).await?;
        }
        Ok(())
    }
}
