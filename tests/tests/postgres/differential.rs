//! Outside a global transaction the proxy is transparent: each session is played directly and through the
//! proxy, and all responses must be equal.

use crate::case::{TABLE, schema};
use crate::differential_blocks::{BLOCKS, WELCOME};
use crate::differential_extended::EXTENDED;
use crate::differential_local_writes::LOCAL;
use crate::differential_parsing::PARSING;
use crate::differential_pipelines::{LOST, LOST_AND_MORE, WITHIN};
use crate::differential_simple::SIMPLE;
use atone_tests::postgres::script::play;
use atone_tests::postgres::{PgFixture, PgSchema, Raw, message, sql};
use atone_tests::servers::Kind;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::wait;
use std::fmt::Write;

/// The position at which a direct session meets a fault of the server, after which its replies are no reference.
///
/// PostgreSQL 18.6 gives this internal error for the next statement after a simple query inside a pipeline.
fn server_fault_in(direct: &[String]) -> Option<usize> {
    direct.iter().position(|line| line.contains(r#"C="XX000" M="StartTransactionCommand: unexpected state"#))
}

/// Plays a session directly and through the proxy, and returns the first difference.
async fn compare(schema: &PgSchema<'_>, name: &str, script: &str) -> Result<(), String> {
    schema.prepare(TABLE).await.expect("a fresh schema");
    let expected =
        play(script, async || schema.raw(false).await).await.expect("a session that the server knows");
    let right = schema.dump().await;
    schema.prepare(TABLE).await.expect("a fresh schema");
    let got = play(script, async || schema.raw(true).await).await;
    let got = got.map_err(|error| format!("{name}: {error}"))?;
    let server_fault = server_fault_in(&expected);
    let comparable = &expected[..server_fault.unwrap_or(expected.len())];
    for (at, (left, right)) in got.iter().zip(comparable).enumerate() {
        if left != right {
            let before = got[at.saturating_sub(4)..at].join("\n");
            return Err(format!("{name}: after\n{before}\nthrough the proxy:\n{left}\ndirect:\n{right}"));
        }
    }
    let ends_differ = match server_fault {
        Some(at) => got.len() < at,
        None => got.len() != expected.len() || schema.dump().await != right,
    };
    if ends_differ {
        return Err(format!("{name}: the ends differ:\n{got:#?}\nand\n{expected:#?}"));
    }
    Ok(())
}

/// Plays all sessions, even if some differ.
async fn differential(kind: Kind, sessions: &[(&str, &str)]) {
    let fixture = PgFixture::private(kind);
    let schema = PgSchema::new(&fixture, kind, "differential");
    let mut failed = Vec::new();
    for (name, script) in sessions {
        failed.extend(compare(&schema, name, script).await.err());
    }
    assert!(failed.is_empty(), "{} sessions differ on {kind:?}:\n{}", failed.len(), failed.join("\n---\n"));
}

/// Plays a session directly, and through the proxy with its first connection in a global transaction. All
/// messages up to a refusal must be equal, and the rollback must restore the initial rows.
async fn compare_inside(schema: &PgSchema<'_>, name: &str, script: &str) -> Result<Option<String>, String> {
    schema.prepare(TABLE).await.expect("a fresh schema");
    let expected =
        play(script, async || schema.raw(false).await).await.expect("a session that the server knows");
    let right = schema.dump().await;
    schema.prepare(TABLE).await.expect("a fresh schema");
    let before = schema.dump().await;
    let xid = std::sync::Mutex::new(None);
    let got = play(script, async || {
        let mut raw = schema.raw(true).await?;
        if xid.lock().unwrap().is_none() {
            let begun = raw.one("SELECT atone_begin()").await?;
            *xid.lock().unwrap() = Some(begun);
        }
        Ok(raw)
    })
    .await
    .map_err(|error| format!("{name}: {error}"))?;
    let xid = xid.lock().unwrap().take().expect("a global transaction");
    let left = schema.dump().await;
    schema.fixture.api().rollback(&xid).unwrap();
    let ended = schema.wait_until_idle(&xid).await;
    let refused = got.iter().position(|line| line.contains("M=\"atone: "));
    let same = got.iter().zip(&expected).position(|(left, right)| left != right);
    let server_fault = server_fault_in(&expected);
    let end = refused.into_iter().chain(server_fault).min().unwrap_or(got.len());
    if let Some(at) = same.filter(|at| *at < end) {
        let before = got[at.saturating_sub(4)..at].join("\n");
        return Err(format!(
            "{name}: after\n{before}\nin a global transaction:\n{}\ndirect:\n{}",
            got[at], expected[at]
        ));
    }
    if refused.is_none() && server_fault.is_none() && left != right {
        return Err(format!("{name}: phase one left something else"));
    }
    let several = script.lines().any(|line| line.trim_start().starts_with("2 "));
    if !several && schema.dump().await != before {
        return Err(format!("{name}: {ended}, but something is left: {}", schema.dump().await));
    }
    Ok(refused.map(|at| format!("{name}: {}", got[at])))
}

/// Plays all sessions in a global transaction. Exactly those in `refused` must be refused or differ, with the
/// given reason.
async fn differential_global(kind: Kind, sessions: &[(&str, &str)], refused: &[(&str, &str)]) {
    let mut fixture = PgFixture::private(kind);
    fixture.proxy.shorten_lock_wait().unwrap();
    let schema = PgSchema::new(&fixture, kind, "differential");
    let mut failed = Vec::new();
    for (name, script) in sessions {
        let known = refused.iter().find(|(session, _)| session == name);
        match (compare_inside(&schema, name, script).await, known) {
            (Ok(Some(why)) | Err(why), Some((_, words))) if why.contains(words) => {}
            (Ok(None), None) => {}
            (Ok(None), Some((_, words))) => failed.push(format!("{name}: not refused as {words}")),
            (Ok(Some(why)) | Err(why), _) => failed.push(why),
        }
    }
    assert!(failed.is_empty(), "{} sessions differ on {kind:?}:\n{}", failed.len(), failed.join("\n---\n"));
}

#[tokio::test]
async fn simple_queries_inside() {
    for kind in Kind::postgres_versions() {
        let refused = [
            ("notices", "CALL or DO"),
            ("writes and what they return", "TRUNCATE"),
            ("definitions", "ALTER"),
            ("two phases", "PREPARE TRANSACTION"),
            // The other session, outside any global transaction.
            ("a lock that is not free", "is locked by global transaction"),
        ];
        differential_global(kind, SIMPLE, &refused).await;
    }
}

#[tokio::test]
async fn extended_queries_inside() {
    for kind in Kind::postgres_versions() {
        differential_global(kind, EXTENDED, &[("a table that changes under a statement", "ALTER")]).await;
    }
}

#[tokio::test]
async fn simple_queries_on_15() {
    differential(Kind::Pg15, SIMPLE).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn simple_queries_on_18() {
    differential(Kind::Pg18, SIMPLE).await;
}

#[tokio::test]
async fn extended_queries_on_15() {
    differential(Kind::Pg15, EXTENDED).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn extended_queries_on_18() {
    differential(Kind::Pg18, EXTENDED).await;
}

#[tokio::test]
async fn local_writes_on_15() {
    differential(Kind::Pg15, LOCAL).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn local_writes_on_18() {
    differential(Kind::Pg18, LOCAL).await;
}

#[tokio::test]
async fn blocks_on_15() {
    differential(Kind::Pg15, BLOCKS).await;
    differential(Kind::Pg15, WELCOME).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn blocks_on_18() {
    differential(Kind::Pg18, BLOCKS).await;
    differential(Kind::Pg18, WELCOME).await;
}

/// Moves DDL outside transaction blocks to another session, because a global transaction refuses it.
fn aside(script: &str) -> String {
    let mut block = false;
    let mut reported = String::new();
    for line in script.lines().map(str::trim) {
        let text = line.strip_prefix("Q ").unwrap_or_default();
        let is = |words: &[&str]| words.iter().any(|word| text.starts_with(word));
        block = !is(&["COMMIT", "ROLLBACK"]) && (block || is(&["BEGIN"]));
        let defines = is(&["CREATE", "ALTER TABLE", "DROP", "GRANT", "REVOKE"]) && !text.contains("TEMP");
        reported += if defines && !block { "2 " } else { "" };
        reported += line;
        reported.push('\n');
    }
    reported
}

#[tokio::test]
async fn local_writes_inside() {
    for kind in Kind::postgres_versions() {
        let sessions: Vec<_> = LOCAL.iter().map(|(name, script)| (*name, aside(script))).collect();
        let sessions: Vec<_> = sessions.iter().map(|(name, script)| (*name, script.as_str())).collect();
        let refused = [
            ("views and rules", "something other than a table"),
            // The server's own error: RETURNING requires the SELECT privilege.
            ("tables that hide their rows", "violates row-level security policy"),
            ("temporary tables and new ones", "CREATE"),
            ("columns and tables of odd kinds", "no usable binary format"),
            ("definitions among writes", "CREATE"),
            ("procedures that end transactions", "CALL or DO"),
            ("locking reads that do not tell their rows", "anything but plain tables"),
            ("cursors that lock", "within a cursor, COPY, view"),
            // DISCARD ALL ends the binding, so later writes are not undone.
            ("names that are used again", "something is left"),
            ("two phases of a writer", "PREPARE TRANSACTION"),
            ("other settings of the session", "client_encoding is not UTF8"),
            // The notification is held until the global transaction is decided.
            ("functions over the protocol among writes", "direct:\n  A masked x"),
        ];
        differential_global(kind, &sessions, &refused).await;
    }
}

#[tokio::test]
async fn blocks_inside() {
    for kind in Kind::postgres_versions() {
        let refused = [
            ("what refuses blocks, behind a write", "VACUUM"),
            ("what refuses blocks, before a write", "VACUUM"),
            ("what refuses blocks, among local transactions of a text", "VACUUM"),
            ("what refuses blocks, in blocks", "VACUUM"),
            ("what refuses blocks, in pipelines", "VACUUM"),
            ("what needs blocks, among others of a text", "LOCK TABLE"),
            ("procedures among others of a text", "CREATE"),
        ];
        differential_global(kind, BLOCKS, &refused).await;
        differential_global(kind, WELCOME, &[]).await;
    }
}

#[tokio::test]
async fn queries_within_pipelines() {
    for kind in Kind::postgres_versions() {
        for sessions in [WITHIN, LOST, LOST_AND_MORE] {
            differential(kind, sessions).await;
        }
    }
}

#[tokio::test]
async fn queries_within_pipelines_inside() {
    for kind in Kind::postgres_versions() {
        let refused = [("what refuses blocks", "VACUUM"), ("what needs blocks", "LOCK TABLE")];
        differential_global(kind, WITHIN, &refused).await;
        differential_global(kind, LOST, &[]).await;
        // The branch was acknowledged but not committed, so the global transaction can only roll back.
        let refused = [("more writes", "failed")];
        differential_global(kind, LOST_AND_MORE, if kind == Kind::Pg18 { &refused } else { &[] }).await;
    }
}

#[tokio::test]
async fn syntax_errors_notices_and_rules() {
    for kind in Kind::postgres_versions() {
        differential(kind, PARSING).await;
    }
}

#[tokio::test]
async fn many_columns_and_many_messages() {
    let mut columns = String::from("Q SELECT 0 AS c0");
    (1..1600).for_each(|n| write!(columns, ", {n} AS c{n}").unwrap());
    let mut pipeline = String::from("P ins INSERT INTO t VALUES ($1, $2, $3) RETURNING v\n");
    for n in 100..600 {
        writeln!(pipeline, "B - ins {n} | {n} | row {n}\nE -\ns").unwrap();
    }
    pipeline += &"< Z\n".repeat(500);
    let script = format!("{columns}\n{pipeline}Q SELECT count(*), sum(v) FROM t");
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = PgSchema::new(&fixture, kind, "many");
        let schema_of = async |proxied| {
            schema.prepare(TABLE).await.unwrap();
            play(&script, async || schema.raw(proxied).await).await.unwrap()
        };
        let (expected, got) = (schema_of(false).await, schema_of(true).await);
        assert!(got == expected, "{kind:?}: {:?}", got.iter().zip(&expected).find(|(a, b)| a != b));
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn large_values() {
    let big = vec![0xa5; 20_000_000];
    for kind in Kind::postgres_versions() {
        let mut answers = Vec::new();
        let fixture = PgFixture::private(kind);
        let schema = PgSchema::new(&fixture, kind, "large");
        for proxied in [false, true] {
            schema.prepare("CREATE TABLE big (id int PRIMARY KEY, b bytea)").await.unwrap();
            let mut raw = schema.raw(proxied).await.unwrap();
            let insert = message::parse("", "INSERT INTO big VALUES (1, $1) RETURNING length(b)", &[]);
            let bind = message::bind("", "", &[(1, Some(big.clone()))], &[]);
            let sync = message::message(b'S', b"");
            raw.send(&[insert, bind, message::execute("", 0), sync].concat()).await.unwrap();
            let mut all = raw.until(b'Z').await.unwrap();
            all.extend(raw.query("SELECT b FROM big").await.unwrap());
            let text = format!("INSERT INTO big VALUES (2, '\\x{}')", "a5".repeat(big.len()));
            all.extend(raw.query(&text).await.unwrap());
            all.extend(raw.prepared("SELECT b FROM big WHERE id = 2", 1).await.unwrap());
            assert!(all.iter().any(|message| message.body.len() > big.len()), "{kind:?}: nothing large came");
            answers.push(message::line(&all));
        }
        assert_eq!(answers[1], answers[0], "{kind:?}: the left is through the proxy");
    }
}

#[tokio::test]
async fn a_cancel_request_reaches_the_statement() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "cancel", TABLE).await;
        let watcher = schema.service().await.unwrap();
        for text in ["SELECT pg_sleep(600)", "BEGIN; SELECT pg_sleep(600)"] {
            let mut raw = schema.raw(true).await.unwrap();
            raw.send(&message::message(b'Q', &message::texts(&[text]))).await.unwrap();
            wait::until("the statement sleeps", async || {
                let sql =
                    "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND usename = 'app'";
                match sql::one(&watcher, sql).await.unwrap().as_deref() {
                    Some("1") => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
            raw.cancel().await.unwrap();
            let answers = raw.until(b'Z').await.unwrap();
            let error = answers.iter().find(|answer| answer.kind == b'E').expect("an error");
            assert_eq!(error.field('C'), "57014", "{kind:?}: {error}");
        }
    }
}

#[tokio::test]
async fn startup_parameters_and_bad_logins_are_the_servers_own() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "startup", TABLE).await;
        let ports = [schema.fixture.database(kind).port(), schema.fixture.proxy.port(kind)];
        let parameters = [
            ("application_name", "näme"),
            ("client_encoding", "LATIN1"),
            ("DateStyle", "German"),
            ("TimeZone", "Asia/Tokyo"),
        ];
        let mut reported = Vec::new();
        for port in ports {
            let mut raw = Raw::connect(port, APP, SHOP, &parameters).await.unwrap();
            let mut log = message::line(&raw.greeting);
            log += &message::line(
                &raw.query("SELECT current_setting('DateStyle'), now() > '1.1.2020'").await.unwrap(),
            );
            for (user, database, more) in [
                ((APP.0, "wrong"), SHOP, ("application_name", "x")),
                (("nobody", "x"), SHOP, ("application_name", "x")),
                (APP, "nowhere", ("application_name", "x")),
                (APP, SHOP, ("no_such_setting", "1")),
                (APP, SHOP, ("client_encoding", "klingon")),
            ] {
                let refused = Raw::connect(port, user, database, &[more]).await;
                log += &format!("\n{}", refused.err().map(|error| error.to_string()).unwrap_or_default());
            }
            reported.push(log);
        }
        assert_eq!(reported[1], reported[0], "{kind:?}: the left is through the proxy");
    }
}
