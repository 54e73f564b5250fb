//! A lending library with one branch in each database. Its clients vary how they send statements, and how they join transactions.

use atone_tests::bench::lab::{Server, run};
use atone_tests::servers::Proxy;
use atone_tests::session::{ServerError, Session, mysql_error, pg_error};
use atone_tests::{Failure, Result};
use mysql_async::prelude::Queryable;
use rand::prelude::*;
use std::collections::HashMap;
use tokio_postgres::{Statement, types::ToSql};

/// The number of books and of members. It is small enough for some transactions to meet.
const ROWS: i32 = 1_500;
/// The codes of a deadlock, of a lock wait timeout, and of a read that was undone.
const LOCK_ERRORS: [&str; 5] = ["1213", "1205", "40001", "40P01", "55P03"];

/// The error is the one that a client sees.
type Outcome = std::result::Result<(), ServerError>;

/// The local transactions. Each `?` takes the number of a book or member.
const VISITS: [&[&str]; 6] = [
    &[
        "SELECT id, title, copies FROM book WHERE id = ?",
        "UPDATE book SET copies = copies - 1 WHERE id = ?",
        "INSERT INTO loan (borrower, book, remark) VALUES (?, ?, 'at the desk')",
    ],
    &[
        "SELECT id, copies FROM book WHERE id = ? FOR UPDATE",
        "UPDATE book SET copies = 9, title = 'Second edition' WHERE id = ?",
    ],
    &["SELECT COUNT(*) FROM loan WHERE borrower = ?", "DELETE FROM loan WHERE id = ?"],
    &[
        "SELECT l.id, b.title FROM loan l JOIN book b ON b.id = l.book WHERE l.borrower = ? ORDER BY l.id LIMIT 5",
    ],
    &["UPDATE borrower SET fines = fines + 25 WHERE id = ?"],
    &[
        "SELECT name, fines FROM borrower WHERE id = ?",
        "INSERT INTO loan (borrower, book, remark) VALUES (?, ?, 'by post')",
    ],
];

pub(crate) async fn create_tables(server: &mut Server) -> Result<()> {
    let serial = if server.database.kind().is_postgres() { "SERIAL" } else { "INT AUTO_INCREMENT" };
    let rows = Vec::from_iter((1..=ROWS).map(|id| format!("({id}, 'Number {id}', 5)"))).join(", ");
    for sql in [
        "CREATE TABLE book (id INT PRIMARY KEY, title VARCHAR(80) NOT NULL, copies INT NOT NULL)",
        "CREATE TABLE borrower (id INT PRIMARY KEY, name VARCHAR(40) NOT NULL, fines DECIMAL(10, 2) NOT NULL)",
        &format!(
            "CREATE TABLE loan (id {serial} PRIMARY KEY, borrower INT NOT NULL, book INT NOT NULL, remark TEXT, \
             made TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP)"
        ),
        "CREATE INDEX loan_borrower ON loan (borrower)",
        &format!("INSERT INTO book VALUES {rows}"),
        &format!("INSERT INTO borrower VALUES {rows}"),
    ] {
        run(&mut server.direct, sql).await?;
    }
    Ok(())
}

/// How the statements of a transaction name its global transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Binding {
    Tag,
    Join,
    /// It is a local transaction.
    None,
}

struct Connection {
    session: Session,
    /// PostgreSQL's statements without a tag, which a driver keeps prepared.
    prepared: HashMap<String, Statement>,
}

impl Connection {
    /// Sends a statement with its values as parameters, or else as literals.
    async fn send(&mut self, template: &str, values: &[i32], tag: &str, binds: bool) -> Outcome {
        let fill = |text: &dyn Fn(usize) -> String| {
            (0..values.len()).fold(template.to_owned(), |sql, at| sql.replacen('?', &text(at), 1)) + tag
        };
        match &mut self.session {
            _ if !binds => self.session.query(&fill(&|at| values[at].to_string())).await.map(drop),
            Session::MySql(conn) => {
                conn.exec_drop(format!("{template}{tag}"), values.to_vec()).await.map_err(mysql_error)
            }
            Session::Postgres(client) => {
                let sql = fill(&|at| format!("${}", at + 1));
                let params = Vec::from_iter(values.iter().map(|value| value as &(dyn ToSql + Sync)));
                if !tag.is_empty() {
                    let typed = Vec::from_iter(
                        params.iter().map(|value| (*value, tokio_postgres::types::Type::INT4)),
                    );
                    return client
                        .query_typed(&sql, &typed)
                        .await
                        .map(drop)
                        .map_err(|error| pg_error(&error));
                }
                if !self.prepared.contains_key(&sql) {
                    let statement = client.prepare(&sql).await.map_err(|error| pg_error(&error))?;
                    self.prepared.insert(sql.clone(), statement);
                }
                client.query(&self.prepared[&sql], &params).await.map(drop).map_err(|error| pg_error(&error))
            }
        }
    }

    /// Runs one random local transaction.
    async fn visit(&mut self, rng: &mut StdRng, binding: Binding, xid: &str) -> Outcome {
        let (statements, binds) = (VISITS[rng.random_range(0..VISITS.len())], rng.random_bool(0.5));
        let is_block = statements.len() > 1 || binding == Binding::Join;
        let tag = if binding == Binding::Tag { format!(" /*atone_xid='{xid}'*/") } else { String::new() };
        if is_block {
            self.session.query("BEGIN").await?;
        }
        if binding == Binding::Join {
            self.session.query(&format!("SELECT atone_join_local('{xid}')")).await?;
        }
        let values = [(); 2].map(|()| rng.random_range(1..=ROWS));
        for template in statements {
            self.send(template, &values[..template.matches('?').count()], &tag, binds).await?;
        }
        if is_block {
            self.session.query("COMMIT").await?;
        }
        Ok(())
    }
}

/// One connection to each database.
pub(crate) struct Client {
    connections: Vec<Connection>,
    rng: StdRng,
}

impl Client {
    pub(crate) async fn connect(proxy: &Proxy, servers: &[Server], seed: u64) -> Result<Self> {
        let mut connections = Vec::new();
        for server in servers {
            let (kind, port) = (server.database.kind(), proxy.port_of(&server.name()));
            let session = Session::open_like_driver(kind, port, "shop").await?;
            connections.push(Connection { session, prepared: HashMap::new() });
        }
        Ok(Self { connections, rng: StdRng::seed_from_u64(0x11b0 + seed) })
    }

    /// Runs this many transactions, and returns how many of them have met a lock error.
    pub(crate) async fn run(&mut self, transactions: usize) -> Result<usize> {
        let mut failed = 0;
        for _ in 0..transactions {
            match self.transaction().await {
                Ok(()) => {}
                Err((code, _)) if LOCK_ERRORS.contains(&code.as_str()) => failed += 1,
                Err((code, message)) => return Err(Failure::new(format!("{code}: {message}"))),
            }
        }
        Ok(failed)
    }

    async fn transaction(&mut self) -> Outcome {
        let Self { connections, rng } = self;
        let binding = [Binding::Tag, Binding::Tag, Binding::Join, Binding::None][rng.random_range(0..4)];
        let first = rng.random_range(0..connections.len());
        let mut xid = String::new();
        if binding != Binding::None {
            xid = connections[first].session.query("SELECT atone_create()").await?.concat().concat();
        }
        let mut visited = Ok(());
        for connection in connections.iter_mut() {
            visited = connection.visit(rng, binding, &xid).await;
            if visited.is_err() {
                connection.session.query("ROLLBACK").await?;
                break;
            }
        }
        if binding != Binding::None {
            let decision = if visited.is_ok() && rng.random_bool(0.85) { "commit" } else { "rollback" };
            connections[first].session.query(&format!("SELECT atone_{decision}('{xid}')")).await?;
        }
        visited
    }
}
