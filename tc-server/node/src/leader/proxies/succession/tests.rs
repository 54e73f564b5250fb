//! Sequences of reports, and the primary that results.

use super::*;
use atone_protocol::primaries::Evidence;

fn found(server: &str, address: &str, round: u64) -> Resource {
    let evidence = Evidence { round, ..Evidence::default() };
    Resource { primary: server.into(), address: address.into(), evidence, ..Resource::default() }
}

/// Proxies 0 and 1 find the server `first` at the address `db`.
fn two_proxies() -> Succession {
    let mut db = Succession::new(&Resource::default(), Primary::default(), 100);
    (0..2).for_each(|id| db.connect(SessionId(id), found("first", "db", 0)));
    db
}

fn probe(db: &mut Succession, id: u64, server: &str) {
    db.report(SessionId(id), found(server, "", db.round));
}

fn acting(db: &mut Succession) -> Option<&str> {
    db.decide();
    db.logged = db.primary.clone();
    Some(db.primary.server.as_str()).filter(|server| db.is_primary(server))
}

#[tokio::test(start_paused = true)]
async fn a_stale_report_does_not_restore_a_former_primary() {
    let mut db = two_proxies();
    let stale = found("first", "", db.round);
    probe(&mut db, 1, "second");
    db.report(SessionId(0), stale.clone());
    assert_eq!(acting(&mut db), None);
    tokio::time::advance(ROUND).await;
    assert_eq!(acting(&mut db), Some("second"));
    db.report(SessionId(0), stale);
    tokio::time::advance(ROUND).await;
    assert_eq!(acting(&mut db), None);
    probe(&mut db, 1, "second");
    assert_eq!(acting(&mut db), Some("second"));
    // A proxy that has seen the second primary can report that the first is back.
    probe(&mut db, 1, "first");
    assert_eq!(acting(&mut db), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn a_copy_does_not_succeed_while_the_primarys_proxies_restart() {
    for address in ["db", "elsewhere"] {
        let mut db = two_proxies();
        db.connect(SessionId(2), found("copy", address, 0));
        probe(&mut db, 2, "copy");
        probe(&mut db, 0, "first");
        db.views.retain(|id, _| id.0 == 2);
        for server in ["copy", "restarted copy", "restarted copy"] {
            tokio::time::advance(ROUND).await;
            probe(&mut db, 2, server);
            assert_eq!(acting(&mut db), Some("first"));
        }
        db.nominate(address).unwrap();
        assert_eq!(acting(&mut db), Some("restarted copy"));
    }
}

#[test]
fn an_address_may_move_for_one_proxy_after_the_other() {
    let mut db = two_proxies();
    probe(&mut db, 0, "second");
    probe(&mut db, 1, "first");
    assert_eq!(acting(&mut db), Some("first"));
    probe(&mut db, 1, "second");
    assert_eq!(acting(&mut db), Some("second"));
}

#[test]
fn a_server_may_restart_together_with_its_proxies() {
    let mut db = Succession::new(&Resource::default(), two_proxies().primary, 200);
    db.connect(SessionId(0), found("second", "db", 0));
    probe(&mut db, 0, "second");
    assert_eq!(acting(&mut db), Some("second"));
}
