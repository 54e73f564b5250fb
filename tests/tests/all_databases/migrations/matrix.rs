//! Each kind of DDL meets each way to capture a write, at each moment, by each route and with both decisions.
//!
//! A twin of the tables gets the DDL and the committed writes on a direct connection, and must end with the same rows. Through a
//! proxy, neither the DDL, the write nor the rollback may fail. Directly, a write may be refused and a rollback blocked.

use crate::shop::run;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::{ServerError, Session};
use atone_tests::tier;
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::json;
use std::time::Duration;

/// How long a step may wait before the next one starts.
const STEP: Duration = Duration::from_millis(300);

/// `#` stands for the name of the case's table, or of its twin.
const TABLES: &str = "CREATE TABLE # (id INT PRIMARY KEY, v INT, s VARCHAR(9), w INT DEFAULT 5); \
    INSERT INTO # VALUES (1, 10, 'a', 1), (2, 20, 'b', 2), (3, 30, 'c', 3), (4, 40, 'd', 4); \
    CREATE TABLE #_source (id INT PRIMARY KEY, n INT); INSERT INTO #_source VALUES (1, 7), (6, 8)";
const CHILD: &str = "CREATE TABLE #_child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES # (id) ON DELETE CASCADE); \
    INSERT INTO #_child VALUES (1, 2)";

/// A statement for MySQL and MariaDB, and one for PostgreSQL. An empty one is the other's, and `-` means none.
type Dialects = (&'static str, &'static str);

const DDL: [Dialects; 20] = [
    ("ALTER TABLE # ADD m INT", ""),
    ("ALTER TABLE # ADD m INT NOT NULL DEFAULT 4 FIRST", "ALTER TABLE # ADD m INT NOT NULL DEFAULT 4"),
    ("ALTER TABLE # ADD m INT DEFAULT (v)", "ALTER TABLE # ADD m INT GENERATED ALWAYS AS (v + 1) STORED"),
    ("ALTER TABLE # MODIFY v BIGINT", "ALTER TABLE # ALTER v TYPE BIGINT"),
    ("ALTER TABLE # MODIFY s TEXT", "ALTER TABLE # ALTER s TYPE TEXT"),
    ("ALTER TABLE # MODIFY S VARCHAR(30)", "ALTER TABLE # ALTER s TYPE VARCHAR(30)"),
    ("ALTER TABLE # MODIFY v BIGINT FIRST", "ALTER TABLE # ALTER v TYPE NUMERIC(9, 1)"),
    ("ALTER TABLE # MODIFY id BIGINT", "ALTER TABLE # ALTER id TYPE BIGINT"),
    ("CREATE INDEX #_index ON # (v)", ""),
    ("CREATE UNIQUE INDEX #_index ON # (v)", ""),
    ("ALTER TABLE # ADD INDEX (s(3), v)", "CREATE UNIQUE INDEX CONCURRENTLY ON # (v)"),
    ("-", "CREATE INDEX ON # (lower(s))"),
    ("ALTER TABLE # DROP w", ""),
    ("ALTER TABLE # RENAME COLUMN w TO x", ""),
    ("ALTER TABLE # ALTER w SET DEFAULT 6", ""),
    ("ALTER TABLE # ADD CHECK (v > 0)", ""),
    (
        "CREATE TABLE #_new (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES # (id) ON DELETE CASCADE)",
        "",
    ),
    ("-", "BEGIN; ALTER TABLE # ADD m INT NOT NULL DEFAULT 4; ALTER TABLE # ALTER w DROP DEFAULT; COMMIT"),
    ("-", "DO $$BEGIN ALTER TABLE # DROP w;END$$"),
    ("ALTER TABLE # ENGINE = InnoDB", "ALTER TABLE # ALTER v SET NOT NULL"),
];

/// Those that name `m` fail unless the DDL has added it.
const WRITES: [Dialects; 15] = [
    ("UPDATE # SET v = v + 1 WHERE id = 1", ""),
    ("UPDATE # SET s = 'z' WHERE v < 25", ""),
    ("UPDATE # SET id = 9 WHERE id = 1", ""),
    ("UPDATE # SET m = 50 WHERE id = 1", ""),
    ("DELETE FROM # WHERE id = 2", ""),
    ("DELETE FROM # WHERE v BETWEEN 15 AND 35", ""),
    ("INSERT INTO # (id, v) VALUES (5, 50)", ""),
    ("INSERT INTO # VALUES (7, 1, '8', 9)", ""),
    ("INSERT INTO # (id, v) SELECT id, n FROM #_source WHERE id > 5", ""),
    (
        "INSERT INTO # (id, v) VALUES (1, 11), (5, 50) ON DUPLICATE KEY UPDATE v = v + 2",
        "INSERT INTO # (id, v) VALUES (1, 11), (5, 50) ON CONFLICT (id) DO UPDATE SET v = #.v + 2",
    ),
    (
        "INSERT INTO # (id, v) VALUES (1, 11) ON DUPLICATE KEY UPDATE m = 50",
        "INSERT INTO # (id, v) VALUES (1, 11) ON CONFLICT (id) DO UPDATE SET m = 50",
    ),
    (
        "REPLACE INTO # (id, v, s) VALUES (1, 12, 'r')",
        "WITH gone AS (DELETE FROM # WHERE id = 3 RETURNING id) SELECT id FROM gone",
    ),
    (
        "UPDATE # JOIN #_source o USING (id) SET #.v = o.n",
        "UPDATE # SET v = o.n FROM #_source o WHERE o.id = #.id",
    ),
    (
        "UPDATE # JOIN #_source o USING (id) SET #.m = o.n",
        "UPDATE # SET m = o.n FROM #_source o WHERE o.id = #.id",
    ),
    ("UPDATE IGNORE # SET v = 13 WHERE id = 1", "SELECT v FROM # WHERE id = 1 FOR UPDATE"),
];

/// The other write of a local transaction.
const SECOND: &str = "UPDATE # SET v = v + 100 WHERE id = 4";

/// When the DDL runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    /// Just before an autocommit write.
    Before,
    /// It waits for a reader, and the write's local transaction waits behind it.
    Ahead,
    /// Between two statements of the local transaction.
    During,
    /// Between the write and the decision.
    After,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    SameProxy,
    OtherProxy,
    Direct,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    ddl: &'static str,
    write: &'static str,
    moment: Moment,
    route: Route,
    commits: bool,
}

fn cases(kind: Kind) -> Vec<Case> {
    let own = |(mysql, postgres): &Dialects| {
        Some(if kind.is_postgres() && !postgres.is_empty() { *postgres } else { *mysql })
            .filter(|sql| *sql != "-")
    };
    let mut all = Vec::new();
    for (ddl, write) in DDL
        .iter()
        .filter_map(own)
        .flat_map(|ddl| WRITES.iter().filter_map(own).map(move |write| (ddl, write)))
    {
        for moment in [Moment::Before, Moment::Ahead, Moment::During, Moment::After] {
            let has_column = ddl.contains("ADD m") && matches!(moment, Moment::Before | Moment::Ahead);
            for route in [Route::SameProxy, Route::OtherProxy, Route::Direct]
                .into_iter()
                .filter(|_| has_column || !write.contains("m = "))
            {
                all.extend([true, false].map(|commits| Case { ddl, write, moment, route, commits }));
            }
        }
    }
    all
}

/// Runs statements that are separated by `; `, up to the first error.
async fn attempt(session: &mut Session, statements: &str, xid: Option<&str>) -> Result<(), ServerError> {
    for statement in statements.split("; ") {
        let tag = xid.map(|xid| format!(" /*atone_xid='{xid}'*/")).unwrap_or_default();
        if let Err(error) = session.query(&format!("{statement}{tag}")).await {
            run(session, "ROLLBACK").await;
            return Err(error);
        }
    }
    Ok(())
}

/// Starts `second` when `first` has ended, or has had time to start waiting.
async fn overlap<A, B>(first: impl Future<Output = A>, second: impl Future<Output = B>) -> (A, B) {
    let mut first = std::pin::pin!(first);
    match tokio::time::timeout(STEP, &mut first).await {
        Ok(early) => (early, second.await),
        Err(_) => tokio::join!(first, second),
    }
}

struct Lab {
    proxies: [Proxy; 2],
    coordinator: Coordinator,
    database: Database,
}

/// What the steps of a case have answered.
struct Answers {
    ddl: Result<(), ServerError>,
    write: Result<(), ServerError>,
    status: String,
}

impl Lab {
    async fn start(kind: Kind) -> Self {
        let database = Database::lease(kind).unwrap();
        let (home, owner) = if kind.is_postgres() { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
        run(
            &mut Session::open_as(SERVICE, kind, database.port(), home).await.unwrap(),
            &format!("CREATE SCHEMA shop {owner}"),
        )
        .await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let proxy = || Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        Self { proxies: [proxy(), proxy()], coordinator, database }
    }

    async fn open(&self, route: Route) -> Session {
        let kind = self.database.kind();
        let port = match route {
            Route::SameProxy => self.proxies[0].port(kind),
            Route::OtherProxy => self.proxies[1].port(kind),
            Route::Direct => self.database.port(),
        };
        Session::open_like_driver(kind, port, "shop").await.unwrap()
    }

    async fn check(&self, number: usize, case: Case) -> Result<(), String> {
        let (table, twin, direct) =
            (format!("t{number}"), format!("twin{number}"), &mut self.open(Route::Direct).await);
        let has_child =
            number.is_multiple_of(2) && !case.ddl.contains(" id ") && !case.write.contains("SET id");
        for name in [&table, &twin] {
            run(direct, &TABLES.replace('#', name)).await;
            if has_child {
                run(direct, &CHILD.replace('#', name)).await;
            }
        }
        let writes = match case.moment {
            Moment::Before | Moment::After => case.write.to_owned(),
            Moment::Ahead | Moment::During => format!("BEGIN; {}; {SECOND}; COMMIT", case.write),
        };
        let answers = self.play(case, &table, &writes.replace('#', &table)).await;

        // The twin shows which errors the server has for these statements itself.
        let (ddl, is_kept) = (case.ddl.replace('#', &twin), case.commits && answers.write.is_ok());
        let writes = match is_kept {
            true => writes.replace('#', &twin),
            false => format!("BEGIN; {}; ROLLBACK", case.write.replace('#', &twin)),
        };
        let (expected_ddl, expected_write) = match case.moment {
            Moment::Before | Moment::Ahead => {
                (attempt(direct, &ddl, None).await, attempt(direct, &writes, None).await)
            }
            Moment::During | Moment::After => {
                let written = attempt(direct, &writes, None).await;
                (attempt(direct, &ddl, None).await, written)
            }
        };
        let is_direct = case.route == Route::Direct;
        if answers.ddl.is_ok() != expected_ddl.is_ok() {
            return Err(format!("the DDL answers {:?}, and on the twin {expected_ddl:?}", answers.ddl));
        } else if answers.write.is_ok() != expected_write.is_ok() && !(is_direct && answers.write.is_err()) {
            return Err(format!("the write answers {:?}, and on the twin {expected_write:?}", answers.write));
        } else if answers.status == "blocked" && is_direct {
            return Ok(());
        } else if answers.status != if is_kept { "committed" } else { "rolled_back" } {
            return Err(format!("the transaction is {}", answers.status));
        }
        // Without the proxy, a default that copies a column keeps the undecided value.
        let columns = if is_direct && case.ddl.contains("DEFAULT (v)") { "id, v, s, w" } else { "*" };
        for (suffix, columns) in [("", columns), ("_child", "*")].into_iter().take(1 + usize::from(has_child))
        {
            let mut rows = async |name: &str| {
                direct.query(&format!("SELECT {columns} FROM {name}{suffix} ORDER BY id")).await.unwrap()
            };
            let (found, expected) = (rows(&table).await, rows(&twin).await);
            if found != expected {
                return Err(format!("the rows are {found:?}, and those of the twin {expected:?}"));
            }
        }
        for name in [table, twin] {
            run(direct, &"DROP TABLE IF EXISTS #_child, #_new, #_source, #".replace('#', &name)).await;
        }
        Ok(())
    }

    async fn play(&self, case: Case, table: &str, writes: &str) -> Answers {
        let (app, migrator) = (&mut self.open(Route::SameProxy).await, &mut self.open(case.route).await);
        // The proxy knows the old definition.
        let earlier = run(app, "SELECT atone_create()").await;
        run(app, &format!("UPDATE {table} SET v = v WHERE id = 4 /*atone_xid='{earlier}'*/; SELECT atone_commit('{earlier}')")).await;
        let (xid, text) = (run(app, "SELECT atone_create()").await, case.ddl.replace('#', table));
        let (tag, migrate) = (Some(xid.as_str()), attempt(migrator, &text, None));
        let finish = async |app: &mut Session, written: Result<(), ServerError>| {
            let decision = if case.commits && written.is_ok() { "commit" } else { "rollback" };
            let status = app.query(&format!("SELECT atone_{decision}('{xid}')")).await;
            (written, status.map_or_else(|error| format!("{error:?}"), |rows| rows.concat().concat()))
        };
        let write = async |app: &mut Session, statements: &str| {
            let written = attempt(app, statements, tag).await;
            finish(app, written).await
        };
        let (ddl, (write, mut status)) = match case.moment {
            Moment::Before => (migrate.await, write(app, writes).await),
            Moment::Ahead => {
                let reader = &mut self.open(Route::Direct).await;
                run(reader, &format!("BEGIN; SELECT * FROM {table}")).await;
                let release = async {
                    // Longer than the head start of an additive change.
                    tokio::time::sleep(if case.route == Route::OtherProxy {
                        STEP * 4
                    } else {
                        Duration::ZERO
                    })
                    .await;
                    run(reader, "COMMIT").await
                };
                let (ddl, (written, _)) = overlap(migrate, overlap(write(app, writes), release)).await;
                (ddl, written)
            }
            Moment::During => {
                let (first, rest) = writes.split_at(writes.rfind("UPDATE").unwrap());
                match attempt(app, first.trim_end_matches("; "), tag).await {
                    Ok(()) => overlap(migrate, write(app, rest)).await,
                    failed => (migrate.await, finish(app, failed).await),
                }
            }
            Moment::After => {
                let written = attempt(app, writes, tag).await;
                overlap(migrate, finish(app, written)).await
            }
        };
        if status == "blocked" {
            let api = self.coordinator.api();
            let shown = api.transaction(&xid).unwrap().1;
            let (branch, body) = (
                shown["branches"][0]["branch"].as_str().unwrap(),
                json!({"how": "keep-current", "by": "test", "reason": "test"}),
            );
            api.post(&format!("/v1/transactions/{xid}/branches/{branch}/resolve"), &body).unwrap();
            if case.route != Route::Direct {
                status = format!("blocked: {}", shown["reason"]);
            }
        }
        Answers { ddl, write, status }
    }
}

async fn check(kind: Kind) {
    let setting = |name: &str| std::env::var(name).ok().map(|value| value.parse::<usize>().expect(name));
    let (seed, count) =
        (setting("ATONE_SEED").unwrap_or(1), setting("ATONE_MIGRATION_CASES").unwrap_or(tier::pick(16, 400)));
    let mut all = cases(kind);
    all.shuffle(&mut StdRng::seed_from_u64(seed as u64));
    let (lab, mut failures) = (Lab::start(kind).await, Vec::new());
    for (number, case) in all.iter().take(count).enumerate() {
        failures.extend(lab.check(number, *case).await.err().map(|why| format!("{case:?}\n    {why}")));
    }
    println!("{kind:?}: {} of {} cases", count.min(all.len()), all.len());
    assert!(
        failures.is_empty(),
        "{kind:?}, seed {seed}: {} cases failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_mariadb() {
    check(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_postgresql_15() {
    check(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn on_mysql_9() {
    check(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn on_postgresql_18() {
    check(Kind::Pg18).await;
}
