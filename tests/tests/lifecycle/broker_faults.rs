//! Quotas, refusals, dead servers and binary payloads, with stand-ins for Kafka and RocketMQ.

mod stand_ins;

use crate::deployment::{app, create_shop, port, run, section, start};
use crate::modes::until_value;
use atone_tests::servers::{Database, Kind, Proxy, ports};
use atone_tests::session::Session;
use atone_tests::wait;
use mysql_async::prelude::Queryable;
use stand_ins::{Log, kafka, name_server, rocketmq_broker};
use std::net::TcpListener;
use tokio_postgres::types::Type;

const COUNT: &str = "SELECT count(*) FROM atone.outbox";
/// A record in Confluent's Avro framing.
const AVRO: &[u8] = b"\0\0\0\0\x07\xff\x96\x01";

struct Site {
    session: Session,
    direct: Session,
    proxy: Proxy,
    _database: Database,
}

fn target(name: &str, scheme: &str, ports: &[u16], keys: &str) -> String {
    let servers = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    format!("[[target]]\nname = '{name}'\nurl = '{scheme}://{servers}'\ntopic = 't'\n{keys}\n")
}

impl Site {
    async fn start(kind: Kind, targets: &str) -> Self {
        let database = Database::lease(kind).unwrap();
        let direct = create_shop(&database).await;
        let proxy = start(&(section(&database.url()) + "outbox = true\n" + targets)).unwrap();
        Self { session: app(kind, port(&proxy)).await, direct, proxy, _database: database }
    }

    async fn publish(&mut self, arguments: &str) {
        run(&mut self.session, &format!("SELECT atone_publish({arguments})")).await;
    }

    async fn drain(&mut self) {
        until_value(&mut self.direct, COUNT, "0").await;
    }

    fn calls(&self, outcome: &str) -> u64 {
        let metrics = self.proxy.coordinator_api().get_text("/metrics").unwrap().1;
        let name = format!("atone_target_calls_total{{outcome=\"{outcome}\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
    }
}

fn stored(payload: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    Some(payload.as_ref().to_vec())
}

#[tokio::test]
async fn a_kafka_quota_gives_one_copy_and_then_a_pause() {
    let log = Log::default();
    let targets = [("brief", 30), ("long", 600_000)]
        .map(|(name, throttle)| target(name, "kafka", &[kafka(throttle, &log)], "max_attempts = 1"));
    let mut site = Site::start(Kind::Pg15, &targets.concat()).await;
    site.publish("'long', 'k', 'first'").await;
    site.publish("'long', 'k', 'held back'").await;
    wait::until("it is held back", async || (site.calls("throttled") > 0).then_some(()).ok_or(())).await;
    for number in 0..4 {
        site.publish(&format!("'brief', 'k', '{number}'")).await;
    }
    let left = "SELECT string_agg(concat_ws(' ', payload, state, attempts), ',') FROM atone.outbox";
    until_value(&mut site.direct, left, "held back ready 0").await;
    assert_eq!(log.take(), ["first", "0", "1", "2", "3"].map(stored));
    assert_eq!(site.calls("failed"), 0);
}

#[tokio::test]
async fn a_silent_bootstrap_server_costs_no_attempt() {
    let (log, silent) = (Log::default(), TcpListener::bind("127.0.0.1:0").unwrap());
    let servers = [silent.local_addr().unwrap().port(), ports::free(), kafka(0, &log)];
    let targets = (0..12).map(|name| target(&name.to_string(), "kafka", &servers, "max_attempts = 1"));
    let mut site = Site::start(Kind::Pg15, &String::from_iter(targets)).await;
    for name in 0..12 {
        site.publish(&format!("'{name}', 'k', ''")).await;
    }
    site.drain().await;
    assert_eq!(log.take().len(), 12);
}

#[tokio::test]
async fn a_message_without_a_key_for_a_compacted_topic_is_given_up() {
    let mut site =
        Site::start(Kind::Pg15, &target("events", "kafka", &[kafka(0, &Log::default())], "")).await;
    site.publish("'events', NULL, ''").await;
    until_value(&mut site.direct, "SELECT concat(state, attempts) FROM atone.outbox", "gave_up1").await;
}

/// Publishes `AVRO` and then NULL as parameters, in each way that the driver has. Returns the number of ways.
async fn publish_parameters(session: &mut Session) -> usize {
    match session {
        Session::MySql(conn) => {
            for payload in [Some(AVRO), None] {
                conn.exec_drop("SELECT atone_publish('events', 'k', ?)", (payload,)).await.unwrap();
            }
            1
        }
        Session::Postgres(client) => {
            for (parameter, types) in [("$1", &[Type::BYTEA][..]), ("$1::bytea", &[])] {
                let sql = format!("SELECT atone_publish('events', 'k', {parameter})");
                let publish = client.prepare_typed(&sql, types).await.unwrap();
                for payload in [Some(AVRO), None] {
                    client.query_one(&publish, &[&payload]).await.unwrap();
                }
            }
            2
        }
    }
}

#[tokio::test]
async fn bytes_and_null_are_delivered_as_they_are() {
    for (kind, literals, unbound) in [
        (Kind::MySql, ["X'0000000007ff9601'", "_binary 0x0000000007FF9601"], "?"),
        (
            Kind::Pg15,
            [r"'\x0000000007ff9601'::bytea", r"(E'\\000\\000\\000\\000\\007\\377\\226\\001'::bytea)"],
            "$1",
        ),
    ] {
        let log = Log::default();
        let mut site = Site::start(kind, &target("events", "kafka", &[kafka(0, &log)], "")).await;
        run(&mut site.direct, include_str!("golden/outbox-v3-rows.sql")).await;
        site.drain().await;
        assert_eq!(log.take(), [stored(AVRO), None, stored("atone:01ARZ3NDEKTSV4RRFFQ69G5FA2:3:null")]);

        run(&mut site.session, "SELECT atone_begin()").await;
        let ways = publish_parameters(&mut site.session).await;
        for payload in [literals[0], literals[1], "NULL", "''"] {
            site.publish(&format!("'events', 'k', {payload}")).await;
        }
        run(&mut site.session, "SELECT atone_commit()").await;
        site.drain().await;
        let parameters = vec![[stored(AVRO), None]; ways].concat();
        assert_eq!(log.take(), [parameters, vec![stored(AVRO), stored(AVRO), None, stored("")]].concat());

        let of_size = |size| match kind.is_postgres() {
            true => format!(r"'\x{}'::bytea", "ff".repeat(size)),
            false => format!("X'{}'", "ff".repeat(size)),
        };
        for (payload, words) in
            [(unbound, "without a value"), (&of_size(767 * 1024 + 1), "exceeds the limit")]
        {
            let refused =
                site.session.query(&format!("SELECT atone_publish('events', 'k', {payload})")).await;
            let (_, message) = refused.unwrap_err();
            assert!(message.contains(words), "{message}");
        }
        site.publish(&format!("'events', 'k', {}", of_size(767 * 1024))).await;
        site.drain().await;
        assert!(log.take() == [stored(vec![0xff; 767 * 1024])]);
    }
}

#[tokio::test]
async fn what_rocketmq_has_stored_without_confirmation_is_delivered_and_counted() {
    let (log, codes) = (Log::default(), [10, 11, 12]);
    let servers = |code| [name_server(&[rocketmq_broker(code, &log)], false)];
    let targets = codes.map(|code| target(&code.to_string(), "rocketmq", &servers(code), ""));
    let mut site = Site::start(Kind::Pg15, &targets.concat()).await;
    for code in codes {
        site.publish(&format!(r"'{code}', 'k', '\xff00'::bytea")).await;
    }
    site.drain().await;
    assert_eq!((log.take(), site.calls("unconfirmed")), (vec![stored([0xff, 0]); 3], 3));
}

#[tokio::test]
async fn messages_without_a_key_avoid_dead_rocketmq_brokers() {
    let (log, silent) = (Log::default(), TcpListener::bind("127.0.0.1:0").unwrap());
    let brokers = [silent.local_addr().unwrap().port(), ports::free(), rocketmq_broker(0, &log)];
    let events = target("events", "rocketmq", &[name_server(&brokers, false)], "timeout_ms = 1000");
    let mut site = Site::start(Kind::Pg15, &events).await;
    for number in 0..30 {
        site.publish(&format!("'events', NULL, '{number}'")).await;
    }
    site.drain().await;
    let delivered = log.take();
    assert!((0..30).all(|number| delivered.contains(&stored(number.to_string()))));
}

#[tokio::test]
async fn the_route_of_an_old_name_server_is_read_and_a_stored_null_is_given_up() {
    let log = Log::default();
    let events = target("events", "rocketmq", &[name_server(&[rocketmq_broker(0, &log)], true)], "");
    let mut site = Site::start(Kind::Pg15, &events).await;
    // As if the target had been Kafka when they were published.
    run(&mut site.direct, include_str!("golden/outbox-v3-rows.sql")).await;
    until_value(&mut site.direct, "SELECT string_agg(state, ',') FROM atone.outbox", "gave_up").await;
    assert_eq!(log.take(), [stored(AVRO), stored("atone:01ARZ3NDEKTSV4RRFFQ69G5FA2:3:null")]);
}
