//! Proxy crashes at each failpoint, and database crashes under load.

use crate::crash_postgres::bank::{ACCOUNTS, Bank, End, transfer};
use atone_tests::servers::Kind;
use atone_tests::wait;

/// Crashes at the first and at the second hit of a failpoint (the other branch, or the other decision), with clients
/// that commit and clients that roll back. The invariants must hold afterwards.
async fn crash_proxy_at(place: &str, ends: &'static [End]) {
    let bank = &mut Bank::open().await.expect("the servers start");
    for end in ends {
        'next: for time in [1, 2] {
            let failpoint = format!("{place}=abort@{time}");
            bank.fixture.proxy.restart_with(&failpoint).unwrap();
            let reported = format!("{failpoint}, {end:?}");
            for round in 0..6 {
                let ports = bank.ports();
                let client = tokio::spawn(async move { transfer(ports, round % ACCOUNTS, *end).await });
                // Restart the process at once, while the client is still in its transfer.
                let mut died = false;
                while !client.is_finished() {
                    tokio::time::sleep(wait::POLL_INTERVAL).await;
                    if !died && bank.fixture.proxy.has_ended() {
                        died = true;
                        bank.fixture.proxy.restart().unwrap();
                    }
                }
                bank.attempts.extend(client.await.expect("the client does not panic"));
                if died {
                    bank.check_invariants(&reported).await;
                    continue 'next;
                }
            }
            // Phase-two failpoints are reached after the client has its reply.
            let ended = bank.fixture.proxy.wait_for_end();
            ended.unwrap_or_else(|error| panic!("{reported} was never reached: {error}"));
            bank.fixture.proxy.restart().unwrap();
            bank.check_invariants(&reported).await;
        }
    }
    bank.check_recovered(place).await;
}

macro_rules! crash_tests {
    ($($test:ident at $place:literal while $($end:ident),+;)+) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "extended tier"]
            async fn $test() {
                crash_proxy_at($place, &[$(End::$end),+]).await;
            }
        )+
    };
}

crash_tests! {
    before_register at "proxy.before_register" while Commit;
    after_register at "proxy.after_register" while Commit;
    before_local_commit at "proxy.before_local_commit" while Commit;
    after_local_commit at "proxy.after_local_commit" while Commit, Rollback;
    in_phase_two_before_its_commit at "proxy.phase_two_before_commit" while Rollback, Disconnect;
    in_phase_two_after_its_commit at "proxy.phase_two_after_commit" while Rollback, Disconnect;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn database_crashes() {
    let bank = &mut Bank::open().await.expect("the servers start");
    for kind in [Kind::Pg15, Kind::Pg18, Kind::Pg15, Kind::Pg18] {
        let ports = bank.ports();
        let clients: Vec<_> = (0..ACCOUNTS)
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
        bank.fixture.database_mut(kind).restart().unwrap();
        for client in clients {
            bank.attempts.extend(client.await.expect("the client does not panic"));
        }
        bank.check_invariants(&format!("{kind:?} was killed")).await;
    }
    // The first attempt after a crash may use a broken connection.
    let after =
        wait::until("transfers work again", async || match transfer(bank.ports(), 0, End::Commit).await {
            Some(attempt) if attempt.reported.as_deref() == Some("committed") => Ok(attempt),
            other => Err(other),
        })
        .await;
    bank.attempts.push(after);
    bank.check_invariants("after the crashes").await;
}
