//! Concurrent global transactions, of which every second one is rolled back.

use crate::shop::{Shop, pooled, run};
use futures_util::future::join_all;

const CLIENTS: u32 = 4;
const TRANSACTIONS: u32 = 10;

/// Runs the transactions with the numbers from 100 on. `work` gives the statements of one, which may contain `BEGIN` and `COMMIT`.
/// Returns the numbers of those that have committed, in order and separated by spaces.
pub(crate) async fn with_rollbacks(shop: &Shop, work: impl Fn(u32) -> String) -> String {
    let client = async |first: u32| {
        let app = &mut pooled(shop).await;
        for number in first..first + TRANSACTIONS {
            let (xid, _) = super::undecided(app, &work(number)).await;
            if number % 2 == 0 {
                assert_eq!(run(app, &format!("SELECT atone_commit('{xid}')")).await, "committed");
            } else {
                super::roll_back(app, &xid).await;
            }
        }
    };
    join_all((0..CLIENTS).map(|index| client(100 + index * TRANSACTIONS))).await;
    Vec::from_iter((100..100 + CLIENTS * TRANSACTIONS).step_by(2).map(|number| number.to_string())).join(" ")
}
