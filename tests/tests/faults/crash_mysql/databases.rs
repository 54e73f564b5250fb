//! kill -9 of a database under load. Its commits are on disk, and Atone must recover everything else.

use crate::crash_mysql::bank::{Bank, End, transfer};
use atone_tests::servers::Durability;
use atone_tests::servers::Kind;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn database_crashes() {
    let bank = &mut Bank::open(Durability::Full).await.expect("the servers start");
    for kind in [Kind::MySql, Kind::Maria, Kind::MySql, Kind::Maria] {
        let ports = bank.ports();
        let clients: Vec<_> = (0..4)
            .map(|client| {
                tokio::spawn(async move {
                    let mut attempts = Vec::new();
                    for round in 0..12 {
                        let end = if round % 3 == 2 { End::Rollback } else { End::Commit };
                        attempts.extend(transfer(ports, client, end).await);
                    }
                    attempts
                })
            })
            .collect();
        tokio::time::sleep(std::time::Duration::from_millis(150)).await;
        match kind {
            Kind::MySql => bank.fixture.database_mut(Kind::MySql).restart().unwrap(),
            _ => bank.fixture.database_mut(Kind::Maria).restart().unwrap(),
        }
        for client in clients {
            bank.attempts.extend(client.await.expect("the client does not panic"));
        }
        bank.check_invariants(&format!("{kind:?} was killed")).await;
    }
    bank.check_recovered("after the crashes").await;
}
