//! Deadlocks across databases: each of two global transactions holds a row in one database that the other
//! needs. No single database sees the cycle, and no session waits at the coordinator. The sessions use one
//! proxy or two.

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{postgres, sql, wait};
use mysql_async::prelude::Queryable;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OnceCell};

const SCHEMA: &str = "shop_circles";
const KINDS: [Kind; 4] = [Kind::MySql, Kind::Maria, Kind::Pg15, Kind::Pg18];

/// The tests share a table.
static EXCLUSIVE: Mutex<()> = Mutex::const_new(());

/// An error code or SQLSTATE, and the message.
type Failed = (String, String);

/// A session of either dialect.
enum Session {
    MySql(Box<mysql_async::Conn>),
    Postgres(tokio_postgres::Client),
}

impl Session {
    async fn open(kind: Kind, port: u16, user: (&str, &str)) -> Self {
        if kind.is_postgres() {
            return Self::Postgres(postgres::sql::connect(port, user, None).await.unwrap());
        }
        let schema = (user == APP).then_some(SCHEMA);
        Self::MySql(Box::new(sql::connect(port, user, schema).await.unwrap()))
    }

    /// The values of the first column, separated by commas.
    async fn run(&mut self, text: &str) -> Result<String, Failed> {
        match self {
            Self::MySql(conn) => {
                let answer: Result<Vec<Option<String>>, _> = conn.query(text).await;
                match answer {
                    Ok(values) => Ok(values.into_iter().flatten().collect::<Vec<_>>().join(",")),
                    Err(mysql_async::Error::Server(error)) => Err((error.code.to_string(), error.message)),
                    Err(error) => Err((String::new(), error.to_string())),
                }
            }
            Self::Postgres(client) => match client.simple_query(text).await {
                Ok(messages) => Ok(messages
                    .iter()
                    .filter_map(|message| match message {
                        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                        _ => None,
                    })
                    .collect::<Vec<_>>()
                    .join(",")),
                Err(error) => Err(match error.as_db_error() {
                    Some(said) => (said.code().code().to_owned(), said.message().to_owned()),
                    None => (String::new(), error.to_string()),
                }),
            },
        }
    }

    async fn all(&mut self, texts: &[&str]) {
        for text in texts {
            self.run(text).await.unwrap_or_else(|error| panic!("{text}: {error:?}"));
        }
    }

    /// Cancels the connection's running statement, as a client does.
    async fn cancel(&mut self, port: u16) -> Cancel {
        if let Self::Postgres(client) = self {
            return Cancel::Postgres(client.cancel_token());
        }
        let id = self.run("SELECT CONNECTION_ID()").await.unwrap();
        Cancel::MySql(Self::open(Kind::MySql, port, APP).await, id)
    }

    /// Asserts that the session is usable and that no stale cancel request interrupts it.
    async fn is_usable(&mut self) {
        for _ in 0..3 {
            assert_eq!(self.run("SELECT 5").await, Ok("5".to_owned()));
        }
        let xid = self.run("SELECT atone_begin()").await.unwrap();
        self.all(&["UPDATE t SET v = v + 100 WHERE id = 9"]).await;
        assert_eq!(self.run("SELECT atone_commit()").await, Ok("committed".to_owned()), "{xid}");
    }
}

enum Cancel {
    MySql(Session, String),
    Postgres(tokio_postgres::CancelToken),
}

impl Cancel {
    async fn send(self) {
        match self {
            // The session may already be gone.
            Self::MySql(mut other, id) => drop(other.run(&format!("KILL QUERY {id}")).await),
            Self::Postgres(token) => token.cancel_query(tokio_postgres::NoTls).await.unwrap(),
        }
    }
}

struct Fixture {
    databases: Vec<Database>,
    _coordinator: Coordinator,
    proxies: [Proxy; 2],
}

impl Fixture {
    fn start() -> Self {
        let databases = std::thread::scope(|scope| {
            let start = KINDS.map(|kind| scope.spawn(move || Database::lease(kind)));
            start.into_iter().map(|one| one.join().unwrap().unwrap()).collect::<Vec<_>>()
        });
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let all: Vec<_> = databases.iter().collect();
        let proxy = || Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &all).unwrap();
        let proxies = [proxy(), proxy()];
        Self { databases, _coordinator: coordinator, proxies }
    }

    async fn shared() -> &'static Self {
        static SHARED: OnceCell<Fixture> = OnceCell::const_new();
        SHARED
            .get_or_init(async || {
                let fixture = tokio::task::spawn_blocking(Self::start).await.unwrap();
                for kind in KINDS {
                    let mut dba = fixture.direct(kind, SERVICE).await;
                    if !kind.is_postgres() {
                        dba.all(&[&format!("CREATE DATABASE {SCHEMA}"), &format!("USE {SCHEMA}")]).await;
                    }
                }
                fixture
            })
            .await
    }

    async fn direct(&self, kind: Kind, user: (&str, &str)) -> Session {
        let database = self.databases.iter().find(|database| database.kind() == kind).unwrap();
        Session::open(kind, database.port(), user).await
    }

    async fn app(&self, kind: Kind, proxy: usize) -> Session {
        Session::open(kind, self.proxies[proxy].port(kind), APP).await
    }
}

/// Two global transactions. The first holds row 1 of the first database, the second row 2 of the second. Each
/// has also written row 3 or 4 in the database where it will wait.
struct Facing {
    kinds: [Kind; 2],
    xids: [String; 2],
    /// Per transaction: the session that holds the row, and the session that will wait.
    first: [Session; 2],
    second: [Session; 2],
}

const WANTS_1: &str = "UPDATE t SET v = v + 10 WHERE id = 1";
const WANTS_2: &str = "UPDATE t SET v = v + 10 WHERE id = 2";

impl Facing {
    /// `proxies` serve the sessions of the first and the second transaction.
    async fn new(fixture: &Fixture, kinds: [Kind; 2], proxies: [usize; 4], alone: bool) -> Self {
        for kind in kinds {
            let mut dba = fixture.direct(kind, SERVICE).await;
            if !kind.is_postgres() {
                dba.all(&[&format!("USE {SCHEMA}")]).await;
            }
            dba.all(&[
                "DROP TABLE IF EXISTS t",
                "CREATE TABLE t (id INT PRIMARY KEY, v INT)",
                "INSERT INTO t VALUES (1, 1), (2, 2), (3, 3), (4, 4), (9, 9)",
            ])
            .await;
            if kind.is_postgres() {
                dba.all(&["GRANT ALL ON t TO app"]).await;
            }
        }
        let mut first = [fixture.app(kinds[0], proxies[0]).await, fixture.app(kinds[1], proxies[1]).await];
        let mut second = [fixture.app(kinds[1], proxies[2]).await, fixture.app(kinds[0], proxies[3]).await];
        let mut xids: Vec<String> = Vec::new();
        for sessions in [&mut first, &mut second] {
            // An xid begins with its proxy's estimate of the time, which may be some milliseconds off. The second must be younger.
            let mut xid = sessions[0].run("SELECT atone_begin()").await.unwrap();
            while xids.first().is_some_and(|older| xid < *older) {
                sessions[0].all(&["SELECT atone_rollback()"]).await;
                xid = sessions[0].run("SELECT atone_begin()").await.unwrap();
            }
            sessions[1].all(&[&format!("SELECT atone_join('{xid}')")]).await;
            xids.push(xid);
        }
        first[0].all(&["BEGIN", WANTS_1]).await;
        second[0].all(&["BEGIN", WANTS_2]).await;
        if !alone {
            first[1].all(&["BEGIN", "UPDATE t SET v = 30 WHERE id = 3"]).await;
            second[1].all(&["BEGIN", "UPDATE t SET v = 40 WHERE id = 4"]).await;
        }
        Self { kinds, xids: xids.try_into().unwrap(), first, second }
    }

    /// Each requests the other's row. Returns the second's error, its duration, and the first's pending
    /// statement.
    async fn meet(
        mut self,
        alone: bool,
    ) -> (Result<String, Failed>, Duration, tokio::task::JoinHandle<Result<(), Failed>>, [Session; 2]) {
        let [mut one, mut other] = self.first;
        let waits = tokio::spawn(async move {
            other.run(WANTS_2).await?;
            for session in [&mut one, &mut other] {
                if !alone {
                    session.run("COMMIT").await?;
                }
            }
            if alone {
                one.run("COMMIT").await?;
            }
            let status = one.run("SELECT atone_commit()").await?;
            assert_eq!(status, "committed");
            Ok(())
        });
        let begun = Instant::now();
        let answer = self.second[1].run(WANTS_1).await;
        (answer, begun.elapsed(), waits, self.second)
    }
}

fn is_deadlock(kind: Kind, code: &str) -> bool {
    code == if kind.is_postgres() { "40P01" } else { "1213" }
}

async fn values(fixture: &Fixture, kind: Kind) -> String {
    let mut dba = fixture.direct(kind, SERVICE).await;
    if !kind.is_postgres() {
        dba.all(&[&format!("USE {SCHEMA}")]).await;
    }
    dba.run("SELECT v FROM t ORDER BY id").await.unwrap()
}

/// The younger transaction is the deadlock victim and is rolled back. The older one continues.
async fn resolved(fixture: &Fixture, kinds: [Kind; 2], proxies: [usize; 4], alone: bool) {
    let place = format!("{kinds:?} through {proxies:?}, alone {alone}");
    let facing = Facing::new(fixture, kinds, proxies, alone).await;
    let (xids, [first, second]) = (facing.xids.clone(), facing.kinds);
    let series = format!("atone_proxy_deadlocks_total{{database=\"{}\"}}", first.resource());
    let counted = || fixture.proxies.iter().map(|proxy| proxy.http().counter(&series).unwrap()).sum::<u64>();
    let counted_before = counted();
    let (answer, took, waits, [mut one, mut other]) = facing.meet(alone).await;
    println!("{place}: {took:?}");
    let Err((code, message)) = answer else { panic!("{place}: the other transaction got {:?}", waits.await) };
    assert!(is_deadlock(first, &code), "{place}: {code} {message}");
    let cycle = format!("deadlock: {0:.14} waits for {1:.14} waits for {0:.14};", xids[1], xids[0]);
    assert!(message.contains(&cycle), "{place}: {message}");
    assert!(message.contains("roll back the global transaction"), "{place}: {message}");
    if !alone {
        // The transaction stays aborted until the client ends it.
        let (code, message) = other.run("UPDATE t SET v = 0 WHERE id = 4").await.expect_err(&place);
        assert!(["1213", "25P02"].contains(&code.as_str()), "{place}: {code} {message}");
        other.all(&["ROLLBACK"]).await;
    }
    assert_eq!(counted(), counted_before + 1, "{place}");
    one.all(&["ROLLBACK"]).await;
    let status = wait::until("the loser is undone", async || {
        match one.run(&format!("SELECT atone_rollback('{}')", xids[1])).await {
            Ok(status) if status == "rolled_back" => Ok(status),
            answer => Err(answer),
        }
    })
    .await;
    assert_eq!(status, "rolled_back");
    waits.await.unwrap().unwrap_or_else(|error| panic!("{place}: {error:?}"));
    // Row 3 of the database in which it waited belongs to the first transaction.
    let third = if alone { "3" } else { "30" };
    assert_eq!(values(fixture, first).await, "11,2,3,4,9", "{place}");
    assert_eq!(values(fixture, second).await, format!("1,12,{third},4,9"), "{place}");
    other.all(&["SELECT atone_leave()"]).await;
    other.is_usable().await;
    one.is_usable().await;
}

const ONE_PROXY: [usize; 4] = [0, 0, 0, 0];
const ONE_EACH: [usize; 4] = [0, 0, 1, 1];
const CROSSED: [usize; 4] = [0, 1, 0, 1];

#[tokio::test]
#[ignore = "extended tier"]
async fn the_younger_transaction_is_the_victim_of_a_cross_database_deadlock() {
    let _exclusive = EXCLUSIVE.lock().await;
    let fixture = Fixture::shared().await;
    for (kinds, proxies, alone) in [
        ([Kind::MySql, Kind::Maria], ONE_PROXY, false),
        ([Kind::Maria, Kind::MySql], ONE_EACH, false),
        ([Kind::Maria, Kind::MySql], CROSSED, true),
        ([Kind::MySql, Kind::Maria], CROSSED, true),
        ([Kind::Pg15, Kind::Pg18], ONE_PROXY, false),
        ([Kind::Pg18, Kind::Pg15], CROSSED, false),
        ([Kind::Pg18, Kind::Pg15], ONE_EACH, true),
        ([Kind::MySql, Kind::Pg15], ONE_EACH, false),
        ([Kind::Pg18, Kind::MySql], CROSSED, false),
        ([Kind::Pg15, Kind::Maria], ONE_PROXY, true),
    ] {
        resolved(fixture, kinds, proxies, alone).await;
    }
}

/// The cycle includes a session outside any global transaction. It waits for the older transaction's row and
/// holds a row that the younger one needs.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_cycle_through_a_local_transaction_is_detected() {
    let _exclusive = EXCLUSIVE.lock().await;
    let fixture = Fixture::shared().await;
    for kinds in [[Kind::MySql, Kind::Pg15], [Kind::Maria, Kind::Pg18], [Kind::Pg18, Kind::MySql]] {
        let Facing { first, second, xids, .. } = Facing::new(fixture, kinds, CROSSED, false).await;
        let ([mut holds, mut elder], [mut one, mut other]) = (first, second);
        let mut local = fixture.app(kinds[0], 0).await;
        local.all(&["BEGIN", "UPDATE t SET v = 90 WHERE id = 9"]).await;
        let between = tokio::spawn(async move { (local.run(WANTS_1).await.is_ok(), local) });
        let waits = tokio::spawn(async move { (elder.run(WANTS_2).await, elder) });
        let begun = Instant::now();
        let (code, message) = other.run("UPDATE t SET v = 91 WHERE id = 9").await.unwrap_err();
        println!("{kinds:?}: {:?}", begun.elapsed());
        assert!(is_deadlock(kinds[0], &code), "{kinds:?}: {code} {message}");
        let [by, from] = [
            format!("deadlock: {:.14} waits for connection ", xids[1]),
            format!(" waits for {:.14}", xids[0]),
        ];
        assert!(message.contains(&by) && message.contains(&from), "{kinds:?}: {message}");
        other.all(&["ROLLBACK", "SELECT atone_rollback()"]).await;
        one.all(&["ROLLBACK"]).await;
        let (went_on, mut elder) = waits.await.unwrap();
        went_on.unwrap();
        elder.all(&["COMMIT"]).await;
        holds.all(&["COMMIT"]).await;
        assert_eq!(holds.run("SELECT atone_commit()").await, Ok("committed".to_owned()));
        let (went_on, mut local) = between.await.unwrap();
        assert!(went_on, "{kinds:?}");
        local.all(&["ROLLBACK"]).await;
        assert_eq!(values(fixture, kinds[0]).await, "11,2,3,4,9", "{kinds:?}");
        other.is_usable().await;
    }
}

/// A client cancels the statement that is being chosen as victim. It gets either error, and no later
/// statement is interrupted.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_concurrent_cancel_interrupts_no_later_statement() {
    let _exclusive = EXCLUSIVE.lock().await;
    let fixture = Fixture::shared().await;
    let mut reported = Vec::new();
    for kinds in [[Kind::MySql, Kind::Pg18], [Kind::Maria, Kind::MySql], [Kind::Pg15, Kind::Maria]] {
        for after in [20, 50, 70, 110, 150] {
            let place = format!("{kinds:?} after {after} ms");
            let mut facing = Facing::new(fixture, kinds, ONE_EACH, false).await;
            let cancel = facing.second[1].cancel(fixture.proxies[1].port(kinds[0])).await;
            let cancelling = tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(after)).await;
                cancel.send().await;
            });
            let (answer, _, waits, [mut one, mut other]) = facing.meet(false).await;
            let Err((code, message)) = answer else {
                panic!("{place}: the other transaction got {:?}", waits.await)
            };
            let cancelled = if kinds[0].is_postgres() { "57014" } else { "1317" };
            assert!(code == cancelled || is_deadlock(kinds[0], &code), "{place}: {code} {message}");
            reported.push(code);
            cancelling.await.unwrap();
            for session in [&mut other, &mut one] {
                session.all(&["ROLLBACK", "SELECT atone_rollback()"]).await;
            }
            waits.await.unwrap().unwrap_or_else(|error| panic!("{place}: {error:?}"));
            other.is_usable().await;
            one.is_usable().await;
        }
    }
    println!("{reported:?}");
}

/// The lock is released while the statement is being chosen as victim. It succeeds or fails, and no later
/// statement is interrupted.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_victim_whose_lock_is_released_succeeds_or_fails_cleanly() {
    let _exclusive = EXCLUSIVE.lock().await;
    let fixture = Fixture::shared().await;
    let mut reported = Vec::new();
    for kinds in [[Kind::MySql, Kind::Pg18], [Kind::Maria, Kind::MySql], [Kind::Pg15, Kind::Maria]] {
        for after in [40, 45, 50, 55, 60, 80, 120, 160] {
            let place = format!("{kinds:?} after {after} ms");
            let Facing { first, second, .. } = Facing::new(fixture, kinds, ONE_EACH, false).await;
            let ([mut holds, mut waits], [mut one, mut other]) = (first, second);
            let waiting = tokio::spawn(async move { (waits.run(WANTS_2).await, waits) });
            let ends = tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(after)).await;
                (holds.run("ROLLBACK").await, holds)
            });
            let answer = other.run(WANTS_1).await;
            match &answer {
                Ok(_) => other.all(&["UPDATE t SET v = 41 WHERE id = 4", "COMMIT"]).await,
                Err((code, message)) => {
                    assert!(is_deadlock(kinds[0], code), "{place}: {code} {message}");
                    other.all(&["ROLLBACK"]).await;
                }
            }
            reported.push(answer.is_ok());
            one.all(&["COMMIT"]).await;
            // The victim has not repeated its write, so its strict transaction cannot commit.
            match one.run("SELECT atone_commit()").await {
                Ok(status) => assert!(answer.is_ok() && status == "committed", "{place}: {status}"),
                Err((_, message)) => {
                    assert!(answer.is_err() && message.contains("was not repeated"), "{place}: {message}")
                }
            }
            let expected = if answer.is_ok() { "11,2,3,41,9" } else { "1,2,3,4,9" };
            assert_eq!(values(fixture, kinds[0]).await, expected, "{place}");
            let (ended, mut holds) = ends.await.unwrap();
            ended.unwrap();
            let (_, mut waits) = waiting.await.unwrap();
            waits.all(&["ROLLBACK", "SELECT atone_rollback()"]).await;
            holds.all(&["SELECT atone_leave()"]).await;
            other.all(&["SELECT atone_leave()"]).await;
            other.is_usable().await;
        }
    }
    println!("{reported:?}");
}
