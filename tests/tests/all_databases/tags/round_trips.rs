//! A tag adds no round trip to the database.

use super::{create, run, tag};
use crate::shop::Shop;
use atone_tests::servers::RoundTripCounter;

pub(crate) async fn check(shop: &mut Shop) {
    let counter = RoundTripCounter::to(shop.database().port()).unwrap();
    shop.restart_at(counter.port(), "");
    let shop = &*shop;
    let xid = create(&mut shop.app().await).await;
    let trips = async |expected: usize, first: &str, round: &[&str]| {
        RoundTripCounter::in_a_round(expected, async |rounds| {
            let work = async |mut app| {
                run(&mut app, &[first]).await;
                for _ in 0..rounds {
                    run(&mut app, round).await;
                }
                app
            };
            counter.in_new_session(async || shop.app().await, work).await
        })
        .await
    };
    let read = format!("SELECT count(*) FROM t {}", tag(&xid));
    assert_eq!(trips(1, "SELECT 1", &[&read]).await, 1);
    assert_eq!(trips(3, "SELECT 1", &["BEGIN", &read, "COMMIT"]).await, 3);
    let control = ["SELECT atone_begin()", "SELECT atone_commit()"];
    assert_eq!(trips(0, "SELECT 1", &control).await, 0);
    let write = "UPDATE t SET v = v + 1 WHERE id = 1";
    let bound = trips(2, &format!("SELECT atone_join('{xid}')"), &[write]).await;
    // The write with its images, then the undo record with the commit.
    assert_eq!(bound, 2);
    assert_eq!(trips(bound, "SELECT 1", &[&format!("{write} {}", tag(&xid))]).await, bound);
}
