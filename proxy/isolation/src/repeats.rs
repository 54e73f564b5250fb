//! How often the proxy may run one statement again, in either dialect.
//!
//! A statement runs again, for example, if a transaction whose rows it has read is undone. All reasons share one budget.

/// How often a statement runs again without having waited for a key, for all reasons together.
pub const MAX_REPEATS: u32 = 32;

/// The repeats of one statement so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct Repeats(u32);

impl Repeats {
    /// Takes one run from the budget. Returns false if none is left.
    pub fn spend(&mut self) -> bool {
        self.0 += 1;
        self.0 <= MAX_REPEATS
    }

    /// Whether a run may still try to avoid a wait. Half of the budget is kept for the repeats that have no alternative.
    pub fn may_avoid_waits(&self) -> bool {
        self.0 < MAX_REPEATS / 2
    }
}
