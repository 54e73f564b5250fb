//! The two test tiers. `cargo test` runs the quick tier. `cargo test-full` sets `ATONE_TEST_TIER=full`, which selects
//! larger runs and more server versions, and also runs the tests that are marked `#[ignore = "full tier"]`.

/// Whether this is a run of the full tier.
pub fn is_full() -> bool {
    match std::env::var("ATONE_TEST_TIER").as_deref() {
        Ok("full") => true,
        Ok("quick") | Err(_) => false,
        Ok(other) => panic!("ATONE_TEST_TIER is '{other}': use 'quick' or 'full'"),
    }
}

/// The value for the current tier.
pub fn pick<T>(quick: T, full: T) -> T {
    if is_full() { full } else { quick }
}
