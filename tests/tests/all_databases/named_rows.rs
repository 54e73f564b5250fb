//! A statement that names its row concerns that row and no other, however it gives the key and whatever its session may see.

mod failed_reads;
mod keys;
mod schemas;
mod tenants;

use crate::lock_waits::Tagged;
use crate::shop::Shop;
use atone_tests::session::ServerError;

/// Runs work that must wait for the holder, which then rolls back.
async fn after_rollback<T: std::fmt::Debug>(
    shop: &Shop,
    mut holder: Tagged,
    case: &str,
    work: impl Future<Output = Result<T, ServerError>>,
) -> T {
    let api = shop.proxy.coordinator_api();
    let mut work = std::pin::pin!(work);
    tokio::select! {
        result = &mut work => panic!("{:?}, {case}: no wait, but {result:?}", shop.kind),
        () = api.await_waiters(&holder.xid, 1) => {}
    }
    let (result, ()) = tokio::join!(work, holder.decide("rollback"));
    result.expect(case)
}
