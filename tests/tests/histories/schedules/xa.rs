//! Schedules in `mode = "xa"`, with one local transaction in each global one. A plain read at READ COMMITTED must return what one
//! database would: the rows of the global transactions that have committed, and its own changes.

use super::fixture::{SCHEMA, create_schema};
use atone_tests::form::tagged;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::tier;
use rand::prelude::*;
use std::collections::BTreeMap;

const SESSIONS: usize = 4;
const KEYS: u32 = 6;
const STEPS: u32 = 40;

/// What the model knows of a session's global transaction.
#[derive(Default)]
struct Global {
    xid: String,
    /// The rows that it has locked, each with its value. `None`: the row does not exist.
    locked: BTreeMap<u32, Option<u32>>,
    /// Its local transaction has committed, so that only the decision is left.
    is_prepared: bool,
}

struct Schedule<'a> {
    random: StdRng,
    sessions: &'a mut [Session],
    globals: [Option<Global>; SESSIONS],
    committed: BTreeMap<u32, u32>,
    /// The statements so far, for the report of a failure.
    log: String,
}

impl Schedule<'_> {
    async fn run(&mut self, session: usize, sql: &str) -> String {
        self.log += &format!("{session}: {sql}\n");
        let rows = self.sessions[session].query(sql).await;
        rows.unwrap_or_else(|error| panic!("{}{error:?}", self.log)).concat().join(" ")
    }

    /// Runs the next statement of a session. `value` is new in this schedule.
    async fn step(&mut self, session: usize, value: u32) {
        let Some(mut global) = self.globals[session].take() else {
            let xid = self.run(session, "SELECT atone_create()").await;
            self.run(session, "BEGIN").await;
            self.globals[session] = Some(Global { xid, ..Global::default() });
            return;
        };
        if global.is_prepared {
            return self.decide(session, global).await;
        }
        let key = self.random.random_range(0..KEYS);
        let is_free = self.globals.iter().flatten().all(|other| !other.locked.contains_key(&key));
        match self.random.random_range(0..6) {
            0 => {
                self.run(session, "COMMIT").await;
                global.is_prepared = true;
            }
            1..4 if is_free => self.write(session, &mut global, key, value).await,
            _ => {
                let seen = (0..KEYS).filter_map(|key| Some(format!("{key} {}", self.value(&global, key)?)));
                let expected = Vec::from_iter(seen).join(" ");
                let read =
                    self.run(session, &tagged("SELECT id, v FROM item ORDER BY id", &global.xid)).await;
                assert_eq!(read, expected, "{}", self.log);
            }
        }
        self.globals[session] = Some(global);
    }

    fn value(&self, global: &Global, key: u32) -> Option<u32> {
        global.locked.get(&key).copied().unwrap_or_else(|| self.committed.get(&key).copied())
    }

    async fn write(&mut self, session: usize, global: &mut Global, key: u32, value: u32) {
        let (sql, after) = match (self.value(global, key), self.random.random_range(0..4)) {
            (None, _) => (format!("INSERT INTO item VALUES ({key}, {value})"), Some(value)),
            (Some(_), 0) => (format!("DELETE FROM item WHERE id = {key}"), None),
            (Some(old), 1) => (format!("SELECT v FROM item WHERE id = {key} FOR UPDATE"), Some(old)),
            (Some(_), _) => (format!("UPDATE item SET v = {value} WHERE id = {key}"), Some(value)),
        };
        self.run(session, &tagged(&sql, &global.xid)).await;
        global.locked.insert(key, after);
    }

    async fn decide(&mut self, session: usize, global: Global) {
        let commits = self.random.random_bool(0.6);
        let (function, status) =
            if commits { ("atone_commit", "committed") } else { ("atone_rollback", "rolled_back") };
        assert_eq!(
            self.run(session, &format!("SELECT {function}('{}')", global.xid)).await,
            status,
            "{}",
            self.log
        );
        for (key, value) in global.locked.into_iter().filter(|_| commits) {
            match value {
                Some(value) => self.committed.insert(key, value),
                None => self.committed.remove(&key),
            };
        }
    }

    /// Decides the open transactions, and compares the table with the model.
    async fn finish(&mut self) {
        for session in 0..SESSIONS {
            if let Some(global) = self.globals[session].take() {
                if !global.is_prepared {
                    self.run(session, "COMMIT").await;
                }
                self.decide(session, global).await;
            }
        }
        let expected =
            Vec::from_iter(self.committed.iter().map(|(key, value)| format!("{key} {value}"))).join(" ");
        assert_eq!(self.run(0, "SELECT id, v FROM item ORDER BY id").await, expected, "{}", self.log);
        self.run(0, "DELETE FROM item").await;
    }
}

async fn run(kind: Kind) {
    let _programs = crate::programs(Profile::Debug).await;
    let database = Database::lease(kind).unwrap();
    create_schema(kind, database.port(), SCHEMA).await.unwrap();
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let section = [Section::new(kind.resource(), &database.url(), "mode = \"xa\"")];
    let proxies =
        [(); 2].map(|()| Proxy::launch(Profile::Debug, Some(&coordinator.grpc()), &section, "").unwrap());
    let mut sessions = Vec::new();
    for number in 0..SESSIONS {
        let mut session = Session::open(kind, proxies[number % 2].port(kind), SCHEMA).await.unwrap();
        if !kind.is_postgres() {
            session.query("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await.unwrap();
        }
        sessions.push(session);
    }
    sessions[0].query("CREATE TABLE item (id int PRIMARY KEY, v int NOT NULL)").await.unwrap();

    for seed in super::seeds(tier::pick(20, 1000)) {
        let mut schedule = Schedule {
            random: StdRng::seed_from_u64(seed),
            sessions: &mut sessions,
            globals: Default::default(),
            committed: BTreeMap::new(),
            log: format!("ATONE_SCHEDULE_SEED={seed}\n"),
        };
        for value in 1..=STEPS {
            let session = schedule.random.random_range(0..SESSIONS);
            schedule.step(session, value).await;
        }
        schedule.finish().await;
    }
}

#[tokio::test]
async fn mysql_9() {
    run(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mariadb() {
    run(Kind::Maria).await;
}

#[tokio::test]
async fn postgresql_15() {
    run(Kind::Pg15).await;
}
