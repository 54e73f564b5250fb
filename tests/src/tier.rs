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

/// All the variants of a test in the full tier, and every second one in the quick tier. The test's name decides which.
pub fn half<T>(variants: impl IntoIterator<Item = T>) -> Vec<T> {
    let all: Vec<T> = variants.into_iter().collect();
    if is_full() || all.len() < 2 {
        return all;
    }
    let first = std::thread::current().name().map_or(0, str::len) % 2;
    all.into_iter().skip(first).step_by(2).collect()
}
