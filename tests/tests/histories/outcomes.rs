//! Waits for the coordinator's outcome of global transactions, and compares it with what their clients saw.

use crate::fixture::Fixture;
use atone_tests::history::Outcome;
use atone_tests::wait;

/// A global transaction as its client saw it.
#[derive(Clone, Debug)]
pub(crate) struct ClientView {
    pub xid: String,
    pub reported: Option<String>,
    /// Whether a crash may have lost the transaction. The coordinator answers a begin before it logs it (docs/contributing/protocol.md,
    /// "Begin"). False once the client has seen a branch commit or an outcome, because both follow the begin in the log.
    pub may_be_unlogged: bool,
}

/// Waits until it is committed, rolled back or blocked.
pub(crate) async fn outcome(fixture: &Fixture, transaction: &ClientView) -> Outcome {
    let ClientView { xid, reported, may_be_unlogged } = transaction;
    let api = fixture.api();
    let outcome = wait::until(&format!("{xid} has ended"), async || {
        let (code, body) = api.transaction(xid).map_err(|error| error.to_string())?;
        match (code, body["status"].as_str()) {
            (200, Some("committed")) => Ok(Outcome::Committed),
            (200, Some("rolled_back")) => Ok(Outcome::RolledBack),
            // As for any rollback, the checker then requires that none of its writes remains.
            (404, _) if *may_be_unlogged => Ok(Outcome::RolledBack),
            (200, Some("blocked")) => {
                let reasons = body["branches"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|branch| branch["reason"].to_string());
                println!("{xid} is blocked: {}", reasons.collect::<Vec<_>>().join(" "));
                Ok(Outcome::Blocked)
            }
            _ => Err(format!("{code} {body}")),
        }
    })
    .await;
    let right = match reported.as_deref() {
        Some("committed") => outcome == Outcome::Committed,
        Some("rolled_back") => outcome == Outcome::RolledBack,
        // The client saw an undecided status or an error.
        Some(_) | None => true,
    };
    assert!(right, "{xid}: its client saw {reported:?}, and it is {outcome}");
    outcome
}
