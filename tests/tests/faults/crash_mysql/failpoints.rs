//! A crash at each failpoint.

use crate::crash_mysql::bank::{Bank, End, transfer};
use atone_tests::servers::Durability;
use atone_tests::{Result, wait};

/// The process that crashes.
#[derive(Clone, Copy)]
enum Victim {
    Proxy,
    Coordinator,
}

impl Victim {
    fn restart(self, bank: &mut Bank, failpoints: &str) -> Result<()> {
        match self {
            Self::Proxy => bank.fixture.proxy.restart_with(failpoints),
            Self::Coordinator => bank.fixture.coordinator.restart_with(failpoints),
        }
    }

    fn has_ended(self, bank: &mut Bank) -> bool {
        match self {
            Self::Proxy => bank.fixture.proxy.has_ended(),
            Self::Coordinator => bank.fixture.coordinator.has_ended(),
        }
    }

    fn wait_for_end(self, bank: &mut Bank) -> Result<()> {
        match self {
            Self::Proxy => bank.fixture.proxy.wait_for_end(),
            Self::Coordinator => bank.fixture.coordinator.wait_for_end(),
        }
        .map(drop)
    }
}

/// Crashes at the first and at the second hit of a failpoint (the other branch, or the other decision), with clients
/// that commit and clients that roll back. The invariants must hold afterwards.
async fn crash_at(who: Victim, place: &str, ends: &'static [End]) {
    let bank = &mut Bank::open(Durability::Lazy).await.expect("the servers start");
    for end in ends {
        'next: for time in [1, 2] {
            let failpoint = format!("{place}=abort@{time}");
            let reported = format!("{failpoint}, {end:?}");
            if let Err(early) = who.restart(bank, &failpoint) {
                // Pending work reached the failpoint before the process was ready.
                println!("{reported}: {early}");
                who.restart(bank, "").unwrap();
                bank.check_invariants(&reported).await;
                who.restart(bank, &failpoint).unwrap();
            }
            for round in 0..6 {
                let ports = bank.ports();
                let client = tokio::spawn(async move { transfer(ports, round % 4, *end).await });
                // Restart the process at once, while the client is still in its transfer.
                let mut died = false;
                while !client.is_finished() {
                    tokio::time::sleep(wait::POLL_INTERVAL).await;
                    if !died && who.has_ended(bank) {
                        died = true;
                        who.restart(bank, "").unwrap();
                    }
                }
                bank.attempts.extend(client.await.expect("the client does not panic"));
                if died {
                    bank.check_invariants(&reported).await;
                    continue 'next;
                }
            }
            // Phase-two failpoints are reached after the client has its reply.
            who.wait_for_end(bank).unwrap_or_else(|error| panic!("{reported} was never reached: {error}"));
            who.restart(bank, "").unwrap();
            bank.check_invariants(&reported).await;
        }
    }
    bank.check_recovered(place).await;
}

macro_rules! crash_tests {
    ($($test:ident: $who:ident at $place:literal while $($end:ident),+;)+) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "extended tier"]
            async fn $test() {
                crash_at(Victim::$who, $place, &[$(End::$end),+]).await;
            }
        )+
    };
}

crash_tests! {
    proxy_before_register: Proxy at "proxy.before_register" while Commit;
    proxy_after_register: Proxy at "proxy.after_register" while Commit;
    proxy_before_local_commit: Proxy at "proxy.before_local_commit" while Commit;
    proxy_after_local_commit: Proxy at "proxy.after_local_commit" while Commit, Rollback;
    proxy_in_phase_two_before_its_commit: Proxy at "proxy.phase_two_before_commit" while Rollback, Disconnect;
    proxy_in_phase_two_after_its_commit: Proxy at "proxy.phase_two_after_commit" while Rollback, Disconnect;
    coordinator_before_register: Coordinator at "tc.before_register" while Commit;
    coordinator_after_register: Coordinator at "tc.after_register" while Commit;
    coordinator_before_decide: Coordinator at "tc.before_decide" while Commit, Rollback;
    coordinator_after_decide: Coordinator at "tc.after_decide" while Commit, Rollback;
    coordinator_before_dispatch: Coordinator at "tc.before_dispatch" while Commit, Rollback;
}
