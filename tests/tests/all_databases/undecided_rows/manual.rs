//! Runs the manual's examples with two sessions, from the pages themselves.
//!
//! An example is a table with the columns `session 1`, `session 2` and `result`. A page's first SQL block creates the tables, and
//! its second block sets their rows before each example. The two sessions use different proxies.

use super::client::{Answer, Client, Variant};
use super::cluster::Cluster;
use atone_tests::servers::{Kind, binaries::workspace};
use atone_tests::session::ServerError;
use std::sync::Arc;
use tokio::{sync::Mutex, task::JoinHandle};

const HEADER: &str = "| session 1 | session 2 | result |\n|---|---|---|\n";

type Reply = Result<Answer, ServerError>;

/// One row of an example's table.
struct Step<'a> {
    session: usize,
    /// `None` where the session's waiting statement continues.
    sql: Option<&'a str>,
    result: &'a str,
}

impl<'a> Step<'a> {
    /// `None` if the row is for the other family of servers.
    fn parse(row: &'a str, kind: Kind) -> Option<Self> {
        let cells = Vec::from_iter(row.split('|').skip(1).map(str::trim));
        let session = usize::from(cells[0].is_empty());
        if cells[session].starts_with(if kind.is_postgres() { "MySQL:" } else { "PostgreSQL:" }) {
            return None;
        }
        Some(Self { session, sql: cells[session].split('`').nth(1), result: cells[2] })
    }

    fn is_met_by(&self, reply: &Reply, kind: Kind) -> bool {
        let words = Vec::from_iter(self.result.split_whitespace());
        match (&words[..], reply) {
            ([], Ok(_)) => true,
            (["returns", "no", "row"], Ok(answer)) => answer.rows.is_empty(),
            (["returns", value], Ok(answer)) => answer.rows == [[value.trim_matches('`')]],
            (["changes", count, "row" | "rows"], Ok(answer)) => answer.count.to_string() == *count,
            (["fails", "with", mysql, postgres], Err((code, _))) => {
                code == if kind.is_postgres() { postgres.trim_matches(['(', ')']) } else { mysql }
            }
            _ => false,
        }
    }
}

async fn run_example(cluster: &Cluster, table: &str) {
    let mut clients = Vec::<Arc<Mutex<Client>>>::new();
    for second_proxy in [false, true] {
        let client = cluster.client(Variant { second_proxy, ..Variant::default() }).await;
        clients.push(Arc::new(Mutex::new(client)));
    }
    let mut xids = Vec::<(&str, String)>::new();
    let mut waiting: Option<JoinHandle<Reply>> = None;
    for row in table.lines().take_while(|line| line.starts_with('|')) {
        let Some(step) = Step::parse(row, cluster.kind) else { continue };
        let mut running = if let Some(sql) = step.sql {
            let sql = xids.iter().fold(sql.to_owned(), |sql, (name, xid)| sql.replace(name, xid));
            let client = clients[step.session].clone();
            tokio::spawn(async move { client.lock().await.send(&sql).await })
        } else {
            waiting.take().expect("only a waiting statement can continue")
        };
        if step.result == "waits" {
            tokio::select! {
                reply = &mut running => panic!("{row}\ndid not wait: {reply:?}"),
                () = cluster.any_wait() => waiting = Some(running),
            }
            continue;
        }
        // Nothing is decided meanwhile, so a statement that waits unexpectedly fails with a lock timeout.
        let reply = running.await.unwrap();
        match step.result.strip_prefix("returns ") {
            Some(name) if name.starts_with("XID") => xids.push((name, reply.unwrap().rows.concat().concat())),
            _ => assert!(step.is_met_by(&reply, cluster.kind), "{row}\ngot {reply:?}"),
        }
    }
    assert!(waiting.is_none(), "the example ends while a statement waits");
}

/// Runs a page's examples, and returns their number.
async fn run_page(kind: Kind, name: &str) -> usize {
    let page = std::fs::read_to_string(workspace().join("docs").join(name)).unwrap();
    let blocks = Vec::from_iter(page.split("```sql\n").skip(1).map(|rest| rest.split_once("```").unwrap().0));
    let (cluster, mut direct) = Cluster::start(kind, &Vec::from_iter(blocks[0].lines())).await;
    for table in page.split(HEADER).skip(1) {
        for sql in blocks[1].lines() {
            direct.must(sql).await;
        }
        run_example(&cluster, table).await;
    }
    page.matches(HEADER).count()
}

pub(crate) async fn the_isolation_examples_work_as_written(kind: Kind) {
    assert_eq!(run_page(kind, "isolation.md").await, 10);
}

pub(crate) async fn the_schema_change_example_works_as_written(kind: Kind) {
    assert_eq!(run_page(kind, "schema-changes.md").await, 1);
}
