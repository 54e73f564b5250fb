//! In a global transaction the proxy responds exactly like the database, except where it refuses. Each
//! session is played through the proxy with its first connection in a global transaction, and directly
//! without the refused statements. All packets must be equal, and the rollback must restore the initial rows.

use crate::differential::{connect, in_lanes, is_large, tables_for};
use crate::differential_binary::BINARY;
use crate::differential_local_writes::GUARDED;
use crate::differential_refused::{self as refused, Refused};
use crate::differential_text::TEXT;
use crate::differential_transactions::{TRACKED, TRANSACTIONS};
use atone_tests::Result;
use atone_tests::fixture::{Fixture, Schema};
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::script::play;
use atone_tests::servers::Kind;
use std::cell::RefCell;

/// A client's line and the response.
type Turn<'a> = (&'a str, &'a [String]);

fn round_trips(log: &[String]) -> Vec<Turn<'_>> {
    let starts: Vec<usize> = (0..log.len()).filter(|at| !log[*at].starts_with("  ")).collect();
    let ends = starts.iter().skip(1).copied().chain([log.len()]);
    starts.iter().zip(ends).map(|(start, end)| (log[*start].as_str(), &log[start + 1..end])).collect()
}

/// The line without the session's number.
fn said<'a>(turn: &Turn<'a>) -> &'a str {
    turn.0.split_once(' ').map_or("", |(_, line)| line)
}

fn is_refused(turn: &Turn<'_>) -> bool {
    turn.1.iter().any(|packet| packet.contains("atone: "))
}

/// Plays a session. Its first connection, if any, runs `first` beforehand.
async fn played(
    schema: &Schema<'_>,
    (port, capabilities): (u16, Capabilities),
    script: &str,
    first: &str,
) -> Result<(Vec<String>, String)> {
    let answer = RefCell::new(None);
    let log = play(script, async || {
        let mut raw = connect(schema, port, capabilities).await?;
        if answer.borrow().is_none() {
            let one = raw.one(first).await?;
            answer.replace(Some(one));
        }
        Ok(raw)
    })
    .await?;
    Ok((log, answer.into_inner().unwrap_or_default()))
}

/// Returns the refused lines with their errors, or the first difference from the direct session.
async fn compare(
    schema: &Schema<'_>,
    (kind, capabilities): (Kind, Capabilities),
    name: &str,
    script: &str,
) -> std::result::Result<Vec<String>, String> {
    let failed = |error| format!("{name}: {error}");
    schema.prepare(kind, &tables_for(script)).await.expect("a fresh schema");
    let before = schema.dump(kind).await;
    let proxy = (schema.fixture.proxy.port(kind), capabilities);
    // Large statements can exceed the default timeout on a busy machine.
    let (log, xid) =
        played(schema, proxy, script, "SELECT atone_begin('differential', 600000)").await.map_err(failed)?;
    let left = schema.dump(kind).await;
    let got = round_trips(&log);
    schema.fixture.api().rollback(&xid).unwrap();
    let ended = schema.wait_until_idle(&xid).await;
    let after = schema.dump(kind).await;

    schema.prepare(kind, &tables_for(script)).await.expect("a fresh schema");
    let lines = script.lines().map(str::trim).filter(|line| !line.is_empty());
    let lines = lines.zip(&got).filter(|(_, turn)| !is_refused(turn)).map(|(line, _)| line);
    let passed = lines.collect::<Vec<_>>().join("\n");
    let direct = (schema.fixture.database(kind).port(), capabilities);
    let (log, _) = played(schema, direct, &passed, "SELECT '' AS xid").await.map_err(failed)?;
    let right = schema.dump(kind).await;
    let expected = round_trips(&log);

    let passed: Vec<_> = got.iter().filter(|turn| !is_refused(turn)).collect();
    for (at, (got, expected)) in passed.iter().zip(&expected).enumerate() {
        if *got != expected {
            let before: Vec<_> = passed[at.saturating_sub(3)..at].iter().map(|turn| turn.0).collect();
            return Err(format!(
                "{name}: after {before:?}\n{}\nin a global transaction:\n{}\ndirect:\n{}",
                got.0,
                got.1.join("\n"),
                expected.1.join("\n")
            ));
        }
    }
    if left != right {
        return Err(format!("{name}: phase one left something else:\n{left}\nnot\n{right}"));
    }
    if !leaves(script) && after != before {
        return Err(format!("{name}: {ended}, but something is left:\n{after}\nnot\n{before}"));
    }
    Ok(got
        .iter()
        .filter(|turn| is_refused(turn))
        .map(|turn| format!("{} {}", said(turn), turn.1.concat()))
        .collect())
}

/// Whether any connection of the session is ever outside the global transaction.
fn leaves(script: &str) -> bool {
    let out = ["2 ", "reset", "user "];
    script.lines().any(|line| out.iter().any(|word| line.trim_start().starts_with(word)))
}

/// Plays all sessions. Exactly the lines in the first list that names the session must be refused.
async fn differential(kind: Kind, schema: &str, sessions: &[(&str, &str)], refused: &[Refused]) {
    // Covers both capability sets without playing everything twice.
    let capabilities = if kind == Kind::Maria { Capabilities::Old } else { Capabilities::New };
    differential_of((kind, capabilities), schema, sessions, refused).await;
}

async fn differential_of(
    (kind, capabilities): (Kind, Capabilities),
    schema: &str,
    sessions: &[(&str, &str)],
    refused: &[Refused],
) {
    let play = async |schema: &Schema<'_>, name: &str, script: &str| {
        let known = refused.iter().copied().flatten().find(|(session, _)| *session == name);
        let known = known.map_or(&[][..], |(_, lines)| lines);
        match compare(schema, (kind, capabilities), name, script).await {
            Ok(lines) if begin_as(&lines, known) => None,
            Ok(lines) => Some(format!("{name}: refused are {lines:#?}, not {known:#?}")),
            Err(why) => Some(why),
        }
    };
    let private = sessions.iter().any(is_large).then(Fixture::private);
    let fixture = private.as_ref().unwrap_or_else(|| Fixture::shared());
    let failed = in_lanes((fixture, kind), schema, sessions, play).await;
    assert!(failed.is_empty(), "{} sessions differ on {kind:?}:\n{}", failed.len(), failed.join("\n---\n"));
}

fn begin_as(lines: &[String], known: &[&str]) -> bool {
    lines.len() == known.len() && lines.iter().zip(known).all(|(line, known)| line.starts_with(known))
}

#[tokio::test]
#[ignore = "extended tier"]
async fn text_inside_on_mysql() {
    differential(Kind::MySql, "inside_text_mysql", TEXT, &[refused::TEXT]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn text_inside_on_mariadb() {
    differential(Kind::Maria, "inside_text_mariadb", TEXT, &[refused::TEXT]).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn binary_inside_on_mysql() {
    differential(Kind::MySql, "inside_binary_mysql", BINARY, &[refused::BINARY_BY_MYSQL, refused::BINARY])
        .await;
}

#[tokio::test]
async fn binary_inside_on_mariadb() {
    differential(Kind::Maria, "inside_binary_mariadb", BINARY, &[refused::BINARY]).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn transactions_inside_on_mysql() {
    differential(Kind::MySql, "inside_transactions_mysql", TRANSACTIONS, &[refused::TRANSACTIONS]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn transactions_inside_on_mariadb() {
    differential(Kind::Maria, "inside_transactions_mariadb", TRANSACTIONS, &[refused::TRANSACTIONS]).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn guarded_inside_on_mysql() {
    differential(Kind::MySql, "inside_guarded_mysql", GUARDED, &[refused::GUARDED]).await;
}

#[tokio::test]
async fn guarded_inside_on_mariadb() {
    differential(Kind::Maria, "inside_guarded_mariadb", GUARDED, &[refused::GUARDED]).await;
}

#[tokio::test]
async fn tracked_inside_on_both() {
    for kind in Kind::mysql_servers() {
        differential_of((kind, Capabilities::New), "inside_tracked", TRACKED, &[]).await;
    }
}
