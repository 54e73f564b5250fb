//! A statement name can be reused by SQL PREPARE or by a Parse too large to inspect. The proxy must not use
//! the old statement: the new one is captured or refused.

use crate::case::{TABLE, error_in, schema};
use atone_tests::postgres::{Raw, message};
use atone_tests::servers::Kind;

const WRITE: &str = "UPDATE t SET v = 0";

fn padded(sql: &str) -> String {
    format!("{sql} /* {} */", "x".repeat(1 << 20))
}

fn parse(name: &str, sql: &str) -> Vec<u8> {
    message::parse(name, sql, &[])
}

fn query(sql: &str) -> Vec<u8> {
    message::message(b'Q', &message::texts(&[sql]))
}

async fn synced(raw: &mut Raw, messages: &[Vec<u8>]) -> Vec<message::Message> {
    let all = [messages.concat(), message::message(b'S', b"")].concat();
    raw.send(&all).await.unwrap();
    raw.until(b'Z').await.unwrap()
}

/// The statement first prepared as `s`, and the commands that then prepare a write under that name.
fn ways() -> Vec<(&'static str, Vec<Vec<u8>>, bool)> {
    let close = || message::name(b'C', b'S', "s");
    vec![
        ("a large Parse", vec![close(), parse("s", &padded(WRITE))], false),
        ("a large Parse behind DEALLOCATE", vec![query("DEALLOCATE s"), parse("s", &padded(WRITE))], false),
        ("PREPARE", vec![query(&format!("DEALLOCATE s; PREPARE s AS {WRITE}"))], false),
        (
            "PREPARE in a large text",
            vec![query(&padded(&format!("DEALLOCATE s; PREPARE s AS {WRITE}")))],
            false,
        ),
        ("PREPARE inside", vec![query("DEALLOCATE s"), query(&format!("PREPARE s AS {WRITE}"))], true),
        ("DEALLOCATE ALL", vec![query("DEALLOCATE ALL"), query(&format!("PREPARE \"s\" AS {WRITE}"))], true),
        (
            "PREPARE of an escaped name",
            vec![query("DEALLOCATE s"), query(&format!("PREPARE U&\"\\0073\" AS {WRITE}"))],
            true,
        ),
        (
            "PREPARE by DO",
            vec![query("DEALLOCATE s"), query(&format!("DO $$BEGIN EXECUTE 'PREPARE s AS {WRITE}'; END$$"))],
            false,
        ),
        (
            "DISCARD ALL",
            vec![query("DISCARD ALL"), query(&format!("SET search_path = @; PREPARE s AS {WRITE}"))],
            false,
        ),
    ]
}

#[tokio::test]
async fn a_reused_name_never_means_the_old_statement() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "unseen_names", TABLE).await;
        let before = schema.dump().await;
        // Reads, session-only statements, another write, and an Atone function.
        for known in ["SELECT 1", "SET work_mem = '1MB'", "DELETE FROM c", "SELECT atone_xid()"] {
            for (how, messages, inside) in ways() {
                let place = format!("{kind:?}: {known}, then {how}");
                let mut raw = schema.raw(true).await.unwrap();
                assert_eq!(error_in(&synced(&mut raw, &[parse("s", known)]).await).0, "", "{place}");
                let begin = "SELECT atone_begin()";
                let mut xid = if inside { Some(raw.one(begin).await.unwrap()) } else { None };
                for message in messages {
                    let text = String::from_utf8(message).unwrap();
                    let answer = if text.starts_with('Q') {
                        let sql = text[5..].trim_end_matches('\0').replace('@', &schema.name);
                        raw.query(&sql).await.unwrap()
                    } else {
                        synced(&mut raw, &[text.into_bytes()]).await
                    };
                    assert_eq!(error_in(&answer).0, "", "{place}: {}", message::line(&answer));
                }
                if xid.is_none() {
                    xid = Some(raw.one(begin).await.unwrap());
                }
                let run = [message::bind("", "s", &[], &[]), message::execute("", 0)];
                let answer = synced(&mut raw, &run).await;
                let (state, sentence) = error_in(&answer);
                assert!(["", "0A000"].contains(&state.as_str()), "{place}: {state} {sentence}");
                let after = schema.dump().await;
                assert_eq!(after == before, !state.is_empty(), "{place}: {state} {sentence}\n{after}");
                let execute = raw.query("EXECUTE s").await.unwrap();
                let (state, sentence) = error_in(&execute);
                assert!(["", "0A000"].contains(&state.as_str()), "{place}: {state} {sentence}");
                assert_eq!(raw.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{place}");
                assert_eq!(schema.dump().await, before, "{place}");
                schema.wait_until_idle(&xid.unwrap()).await;
            }
        }
    }
}

/// A name keeps its meaning if a second Parse fails, as with PHP's persistent connections after a deployment.
/// It takes the new meaning if the first statement was closed.
#[tokio::test]
async fn a_name_that_was_prepared_twice() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "names_twice", TABLE).await;
        let before = schema.dump().await;
        let close = || message::name(b'C', b'S', "s");
        let bad = || parse("", "SELECT no_such_column");
        let ways = [
            vec![vec![parse("s", WRITE)], vec![parse("s", "SELECT 1")]],
            vec![vec![parse("s", "SELECT 1")], vec![close(), parse("s", WRITE)]],
            vec![vec![parse("s", WRITE)], vec![bad(), close(), parse("s", "SELECT 1")]],
            vec![vec![parse("s", "SELECT 1")], vec![close(), parse("s", WRITE), bad()]],
            vec![vec![parse("s", WRITE)], vec![parse("s", "SELECT 1"), parse("s", "SELECT 2")], vec![bad()]],
        ];
        for (at, way) in ways.into_iter().enumerate() {
            let mut raw = schema.raw(true).await.unwrap();
            for messages in way {
                synced(&mut raw, &messages).await;
            }
            let xid = raw.one("SELECT atone_begin()").await.unwrap();
            let run = [message::bind("", "s", &[], &[]), message::execute("", 0)];
            assert_eq!(error_in(&synced(&mut raw, &run).await), Default::default(), "{kind:?}: way {at}");
            assert_ne!(schema.dump().await, before, "{kind:?}: way {at}");
            assert_eq!(
                raw.one("SELECT atone_rollback()").await.unwrap(),
                "rolled_back",
                "{kind:?}: way {at}"
            );
            assert_eq!(schema.dump().await, before, "{kind:?}: way {at}");
            schema.wait_until_idle(&xid).await;
        }
    }
}

/// The unnamed statement, which every driver uses.
#[tokio::test]
async fn a_large_unnamed_statement() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "unnamed_large", TABLE).await;
        let before = schema.dump().await;
        let mut raw = schema.raw(true).await.unwrap();
        synced(&mut raw, &[parse("begin", "SELECT atone_begin()"), parse("", "SELECT 1")]).await;
        synced(&mut raw, &[parse("", &padded(WRITE))]).await;
        let enter = [message::bind("", "begin", &[], &[]), message::execute("", 0)];
        let answer = synced(&mut raw, &enter).await;
        let xid = answer.iter().find(|m| m.kind == b'D').map(|m| m.texts()[0].clone()).unwrap();
        let run = [message::bind("", "", &[], &[]), message::execute("", 0)];
        let (state, sentence) = error_in(&synced(&mut raw, &run).await);
        assert!(["", "0A000"].contains(&state.as_str()), "{kind:?}: {state} {sentence}");
        assert_eq!(schema.dump().await == before, !state.is_empty(), "{kind:?}: {state} {sentence}");
        // In a global transaction, statements of any size are inspected.
        let all = [vec![parse("", &padded(WRITE))], run.to_vec()].concat();
        assert_eq!(error_in(&synced(&mut raw, &all).await), Default::default(), "{kind:?}");
        assert_ne!(schema.dump().await, before, "{kind:?}");
        assert_eq!(raw.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump().await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}
