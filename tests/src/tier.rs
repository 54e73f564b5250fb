//! The three test tiers, which `ATONE_TEST_TIER` selects.
//!
//! * `quick` is `cargo test`. It needs only MariaDB and PostgreSQL 15.
//! * `extended` is what `.ci/extended` adds: MySQL and PostgreSQL 18, the other test binaries, and the tests that are marked
//!   `#[ignore = "extended tier"]`.
//! * `full` is `cargo test-full`: all of that with larger runs and more variants, and the tests marked `#[ignore = "full tier"]`.

/// The message for a server that the quick tier does not start.
pub const NEEDS_EXTENDED: &str = "this test needs another server: set ATONE_TEST_TIER=extended";

/// A test tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tier {
    /// The default.
    Quick,
    /// The rest of CI.
    Extended,
    /// Everything.
    Full,
}

/// The tier of this run.
pub fn current() -> Tier {
    match std::env::var("ATONE_TEST_TIER").as_deref() {
        Ok("quick") | Err(_) => Tier::Quick,
        Ok("extended") => Tier::Extended,
        Ok("full") => Tier::Full,
        Ok(other) => panic!("ATONE_TEST_TIER is '{other}': use 'quick', 'extended' or 'full'"),
    }
}

/// Whether this is a run of the full tier.
pub fn is_full() -> bool {
    current() == Tier::Full
}

/// `full` in the full tier, and `usual` in the others.
pub fn pick<T>(usual: T, full: T) -> T {
    if is_full() { full } else { usual }
}

/// All variants of a test in the full tier, and the `named` ones in the others.
pub fn sample<T: Clone + PartialEq>(named: &[T], all: &[T]) -> Vec<T> {
    let some: Vec<T> = all.iter().filter(|variant| named.contains(variant)).cloned().collect();
    if is_full() || some.is_empty() { all.to_vec() } else { some }
}
