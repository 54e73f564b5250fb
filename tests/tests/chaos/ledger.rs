//! The tables, and the invariants that must hold after recovery.

use crate::client::{Attempt, Seen, Work};
use crate::cluster::{Cluster, KINDS};
use crate::effects::{self, Effects};
use crate::report::{Rule, Violation};
use atone_tests::api::Api;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Kind};
use atone_tests::session::{Rows, Session};
use atone_tests::{Context, Failure, Result, postgres, sql, wait};
use mysql_async::prelude::Queryable;
use std::collections::BTreeMap;

pub(crate) const SCHEMA: &str = "shop_chaos";
pub(crate) const ACCOUNTS: u32 = 24;
const BALANCE: i64 = 100_000;

/// Creates the tables, and runs the statements in `more`.
pub(crate) async fn open(databases: &[Database], more: &[String]) -> Result<()> {
    let accounts: Vec<String> = (0..ACCOUNTS).map(|id| format!("({id}, {BALANCE})")).collect();
    let tables = [
        "CREATE TABLE account (id INT PRIMARY KEY, balance BIGINT NOT NULL)".to_owned(),
        "CREATE TABLE ledger (xid VARCHAR(40) PRIMARY KEY, sides INT NOT NULL)".to_owned(),
        "CREATE TABLE effect (id BIGINT PRIMARY KEY, owner VARCHAR(40) NOT NULL, what VARCHAR(20) NOT NULL)"
            .to_owned(),
        format!("INSERT INTO account VALUES {}", accounts.join(", ")),
    ];
    let tables = [&tables[..], &crate::stock::tables(), more].concat();
    for database in databases {
        match database.kind() {
            Kind::Maria | Kind::MySql => {
                let mut conn = sql::connect(database.port(), SERVICE, None).await?;
                conn.query_drop(format!("CREATE DATABASE {SCHEMA}")).await?;
                conn.query_drop(format!("USE {SCHEMA}")).await?;
                for table in &tables {
                    conn.query_drop(table).await?;
                }
            }
            Kind::Pg15 | Kind::Pg18 => {
                let service = postgres::sql::connect(database.port(), SERVICE, None).await?;
                service.batch_execute(&format!("CREATE SCHEMA {SCHEMA} AUTHORIZATION {}", APP.0)).await?;
                let owner = postgres::sql::connect(database.port(), APP, Some(SCHEMA)).await?;
                owner.batch_execute(&tables.join(";")).await?;
            }
        }
    }
    Ok(())
}

pub(crate) async fn query(database: &Database, sql: &str) -> Result<Rows> {
    let mut session = Session::open(database.kind(), database.port(), SCHEMA).await?;
    session.query(sql).await.map_err(|(_, message)| message).or_fail(sql)
}

/// Counts the undo records, the open transactions (including the proxies') and the client sessions. This needs the
/// service account.
async fn left(database: &Database) -> Result<[String; 3]> {
    let mut session = Session::open_as(SERVICE, database.kind(), database.port(), SCHEMA).await?;
    let open = match database.kind() {
        Kind::Maria | Kind::MySql => {
            "SELECT COUNT(*) FROM information_schema.INNODB_TRX \
             JOIN information_schema.PROCESSLIST ON ID = trx_mysql_thread_id WHERE ID <> CONNECTION_ID()"
        }
        Kind::Pg15 | Kind::Pg18 => {
            "SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in transaction%'"
        }
    };
    let sessions = match database.kind() {
        Kind::Maria | Kind::MySql => "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER",
        Kind::Pg15 | Kind::Pg18 => "SELECT count(*) FROM pg_stat_activity WHERE usename",
    };
    let sessions = format!("{sessions} = '{}'", APP.0);
    let mut count = async |sql: &str| {
        let rows = session.query(sql).await.map_err(|(_, message)| message).or_fail(sql)?;
        rows.into_iter().flatten().next().or_fail(sql)
    };
    Ok([count("SELECT COUNT(*) FROM atone.undo_log").await?, count(open).await?, count(&sessions).await?])
}

/// Fails while a call to the service is due, a branch is prepared, or a message is undelivered.
async fn check_nothing_is_due(cluster: &Cluster, leader: &Api) -> Result<()> {
    let (_, metrics) = leader.get_text("/metrics")?;
    let unfinished = metrics.lines().find_map(|line| line.strip_prefix("atone_transactions_unfinished "));
    if unfinished != Some("0") {
        return Err(Failure::new(format!("{unfinished:?} transactions are in phase two")));
    }
    for database in &cluster.databases {
        let mut session = Session::open_as(SERVICE, database.kind(), database.port(), SCHEMA).await?;
        let prepared =
            if database.kind().is_postgres() { "SELECT gid FROM pg_prepared_xacts" } else { "XA RECOVER" };
        let messages =
            "SELECT id, xid, state, attempts, last_error FROM atone.outbox ORDER BY created_at LIMIT 5";
        for sql in [prepared, messages] {
            let left = session.query(sql).await.map_err(|(_, message)| message).or_fail(sql)?;
            if !left.is_empty() {
                return Err(Failure::new(format!("{sql} in {:?}: {left:?}", database.kind())));
            }
        }
    }
    Ok(())
}

/// Waits until all coordinators are up and no work is pending.
async fn wait_until_idle(cluster: &Cluster) {
    wait::until("nothing is left of any transaction", async || {
        let api = cluster.api().or_fail("there is no leader")?;
        let (_, members) = api.get("/v1/cluster")?;
        let up = members["nodes"].as_array().into_iter().flatten().filter(|node| node["state"] == "up");
        if up.count() != cluster.coordinators.len() {
            return Err(Failure::new(format!("not all nodes are up: {members}")));
        }
        for status in ["active", "rolling_back", "blocked"] {
            let (_, body) = api.get(&format!("/v1/transactions?status={status}&limit=5"))?;
            if body["transactions"].as_array().is_none_or(|open| !open.is_empty()) {
                return Err(Failure::new(format!("{status}: {body}")));
            }
        }
        let locks = api.locks("limit=5")?;
        if !locks.is_empty() {
            return Err(Failure::new(format!("{locks:?}")));
        }
        check_nothing_is_due(cluster, &api).await?;
        cluster.service.close_idle_sessions();
        for database in &cluster.databases {
            let left = left(database).await?;
            if left != ["0"; 3] {
                let ([records, open, sessions], kind) = (left, database.kind());
                return Err(Failure::new(format!(
                    "{records} undo records, {open} open transactions, {sessions} sessions in {kind:?}"
                )));
            }
        }
        for proxy in &cluster.proxies {
            let (_, numbers) = proxy.http().get_text("/metrics")?;
            let open = numbers.lines().find_map(|line| line.strip_prefix("atone_proxy_sessions_open "));
            if open != Some("0") {
                return Err(Failure::new(format!("{open:?} sessions in a proxy")));
            }
        }
        Ok(())
    })
    .await;
}

/// Returns the violated invariants.
pub(crate) async fn check_invariants(cluster: &Cluster, attempts: &[Attempt]) -> Result<Vec<Violation>> {
    wait_until_idle(cluster).await;
    let mut violations = Vec::new();
    // By transaction: the expected number of databases, and those that have it.
    let mut ledger: BTreeMap<String, (usize, Vec<Kind>)> = BTreeMap::new();
    let (mut sum, mut recorded, mut of_stock) = (0, Effects::new(), Vec::new());
    for database in &cluster.databases {
        of_stock.extend(crate::stock::check(database).await?);
        for row in query(database, "SELECT xid, sides FROM ledger").await? {
            let sides = row[1].parse().or_fail("a number")?;
            ledger.entry(row[0].clone()).or_insert((sides, Vec::new())).1.push(database.kind());
        }
        for row in query(database, "SELECT id, owner, what FROM effect").await? {
            recorded
                .entry(row[1].clone())
                .or_default()
                .insert(row[0].parse().or_fail("an id")?, row[2].clone());
        }
        let total = query(database, "SELECT SUM(balance) FROM account").await?;
        sum += total[0][0].parse::<i64>().or_fail("a sum")?;
    }
    let all = BALANCE * i64::from(ACCOUNTS) * KINDS.len() as i64;
    if sum != all {
        violations.push(format!("the accounts hold {sum}, not {all}"));
    }
    for (xid, (sides, there)) in &ledger {
        if *sides != there.len() {
            violations.push(format!("{xid} wrote to {sides} databases and is in {there:?} only"));
        }
    }
    let in_ledger = attempts.iter().filter(|attempt| !matches!(attempt.work, Work::Saga { .. }));
    for Attempt { id: xid, seen, .. } in in_ledger {
        match (seen, ledger.contains_key(xid)) {
            (Seen::Committed, false) => {
                violations.push(format!("{xid} was acknowledged as committed but is missing"))
            }
            (Seen::RolledBack, true) => {
                violations.push(format!("{xid} was acknowledged as rolled back but is present"));
            }
            _ => {}
        }
    }
    let of_orders = if cluster.has_sick_proxy() { crate::orders::check(cluster).await? } else { Vec::new() };
    let of_ledger = violations.into_iter().map(|how| Violation(Rule::Ledger, how));
    Ok(of_ledger
        .chain(of_orders)
        .chain(of_stock)
        .chain(effects::check(attempts, &recorded, |id| ledger.contains_key(id)))
        .collect())
}
