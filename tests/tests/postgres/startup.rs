//! Unusual connection startups.

use crate::case::{TABLE, error_in, schema};
use atone_tests::postgres::message::{Message, line, message};
use atone_tests::postgres::{PgSchema, Raw};
use atone_tests::servers::Kind;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;

/// Directly, and through the proxy.
async fn both(
    schema: &PgSchema<'_>,
    protocol: u32,
    user: (&str, &str),
    parameters: &[(&str, &str)],
) -> [Raw; 2] {
    let ports = [schema.fixture.database(schema.kind).port(), schema.fixture.proxy.port(schema.kind)];
    let connect = |port| Raw::connect_by(protocol, port, user, SHOP, parameters);
    [connect(ports[0]).await.unwrap(), connect(ports[1]).await.unwrap()]
}

/// Everything except the cancel key, of which only the length is compared.
fn reported(greeting: &[Message]) -> String {
    let keys: Vec<usize> = greeting.iter().filter(|m| m.kind == b'K').map(|m| m.body.len()).collect();
    let rest = greeting.iter().filter(|m| m.kind != b'K').map(|m| m.to_string()).collect::<Vec<_>>();
    format!("{keys:?} {}", rest.join("; "))
}

/// Protocol 3.2 has longer cancel keys. The server reports unsupported versions and options.
#[tokio::test]
async fn versions_and_options_of_the_protocol() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "versions", TABLE).await;
        let options: [&[(&str, &str)]; 2] =
            [&[], &[("_pq_.test_protocol_negotiation", "x"), ("_pq_.other", "1")]];
        for (protocol, parameters) in
            [(0, 0), (2, 0), (2, 1), (9999, 0), (0, 1)].map(|(minor, at)| (3 << 16 | minor, options[at]))
        {
            let [direct, mut proxied] = both(&schema, protocol, APP, parameters).await;
            let (left, right) = (reported(&proxied.greeting), reported(&direct.greeting));
            assert_eq!(left, right, "{kind:?}: version {protocol:x}, {parameters:?}");
            let negotiated = proxied.greeting.iter().any(|m| m.kind == b'v');
            let unknown = protocol != 3 << 16 && (kind == Kind::Pg15 || protocol & 0xffff > 2);
            assert_eq!(negotiated, unknown || !parameters.is_empty(), "{kind:?}: version {protocol:x}");
            // A cancel key of any length finds its session, also in a global transaction.
            let xid = proxied.one("SELECT atone_begin()").await.unwrap();
            proxied.send(&message(b'Q', b"SELECT pg_sleep(600)\0")).await.unwrap();
            let watcher = schema.service().await.unwrap();
            atone_tests::wait::until("the statement sleeps", async || {
                let sql = "SELECT count(*) FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(600)' AND wait_event = 'PgSleep'";
                match atone_tests::postgres::sql::one(&watcher, sql).await.unwrap().as_deref() {
                    Some("0") => Err("nobody sleeps"),
                    _ => Ok(()),
                }
            })
            .await;
            proxied.cancel().await.unwrap();
            assert_eq!(error_in(&proxied.until(b'Z').await.unwrap()).0, "57014", "{kind:?}: {protocol:x}");
            assert_eq!(proxied.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
            schema.wait_until_idle(&xid).await;
        }
    }
}

/// Physical and logical replication connections are only relayed.
#[tokio::test]
async fn replication_connections_are_relayed() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "standby", TABLE).await;
        let [mut direct, mut proxied] = both(&schema, 3 << 16, SERVICE, &[("replication", "database")]).await;
        for statement in
            ["SHOW server_version", "CREATE_REPLICATION_SLOT x TEMPORARY PHYSICAL", "NONSENSE", "SELECT 1"]
        {
            let (left, right) =
                (proxied.query(statement).await.unwrap(), direct.query(statement).await.unwrap());
            // Both create a slot with the same name, which can exist only once.
            if !statement.starts_with("CREATE") {
                assert_eq!(line(&left), line(&right), "{kind:?}: {statement}");
            }
        }
        let identified = proxied.query("IDENTIFY_SYSTEM").await.unwrap();
        assert!(identified.iter().any(|m| m.kind == b'D'), "{kind:?}: {identified:?}");
        let (state, sentence) = error_in(&proxied.query("SELECT atone_begin()").await.unwrap());
        assert!(
            state == "55000" && sentence.contains("a replication connection cannot enter"),
            "{kind:?}: {state} {sentence}"
        );
    }
}

/// Fast-path function calls pass outside a global transaction and are refused inside one.
#[tokio::test]
async fn function_calls() {
    // int4abs, one argument in text, the result in text.
    let call = [&1251_u32.to_be_bytes()[..], &[0, 0, 0, 1, 0, 0, 0, 2], b"-7", &[0, 0]].concat();
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "calls", TABLE).await;
        let [mut direct, mut proxied] = both(&schema, 3 << 16, APP, &[]).await;
        let mut answers = Vec::new();
        for raw in [&mut direct, &mut proxied] {
            raw.send(&message(b'F', &call)).await.unwrap();
            answers.push(line(&raw.until(b'Z').await.unwrap()));
        }
        assert!(answers[0].starts_with("V "), "{kind:?}: {answers:?}");
        assert_eq!(answers[0], answers[1], "{kind:?}");
        let xid = proxied.one("SELECT atone_begin()").await.unwrap();
        proxied.send(&message(b'F', &call)).await.unwrap();
        assert_eq!(error_in(&proxied.until(b'Z').await.unwrap()).0, "0A000", "{kind:?}");
        assert_eq!(proxied.one("SELECT atone_commit()").await.unwrap(), "committed", "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

/// The server takes each prefix of a false Boolean word, in any case, for an ordinary session. That needs no privilege.
#[tokio::test]
async fn a_session_that_declines_replication_respects_global_locks() {
    let schema = schema(
        Kind::Pg15,
        "no_standby",
        "CREATE TABLE lamp (id int PRIMARY KEY, n int); INSERT INTO lamp VALUES (1, 5)",
    )
    .await;
    let [_, mut holder] = both(&schema, 3 << 16, APP, &[]).await;
    let xid = holder.one("SELECT atone_begin()").await.unwrap();
    let update = format!("UPDATE {}.lamp SET n = n - 1 WHERE id = 1", schema.name);
    holder.query(&update).await.unwrap();

    let prefixes =
        |word: &'static str, shortest: usize| (shortest..=word.len()).map(move |length| &word[..length]);
    let values = prefixes("false", 1).chain(prefixes("no", 1)).chain(prefixes("off", 2)).chain(["0"]);
    for value in values.flat_map(|value| [value.to_owned(), value.to_uppercase()]) {
        let [_, mut writer] = both(&schema, 3 << 16, APP, &[("replication", &value)]).await;
        writer.query("SET atone.lock_wait = 0").await.unwrap();
        let reply = writer.query(&update).await.unwrap();
        assert!(reply.iter().any(|message| message.kind == b'E'), "replication={value}: {}", line(&reply));
        assert_eq!(error_in(&reply).0, "55P03", "replication={value}");
    }
    assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
    schema.wait_until_idle(&xid).await;
}
