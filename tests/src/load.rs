//! Keeps heavy tests from starving the other tests on a shared fixture.
//!
//! A test with hundreds of clients or very large statements can occupy the shared proxy for longer than the lock timeouts
//! of its neighbours. Such a test calls `run_alone` first. Every other test holds a shared permit from its first use of a
//! shared fixture until its thread exits.

use std::cell::RefCell;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

static GATE: RwLock<()> = RwLock::new(());

enum Permit {
    None,
    Shared { _guard: RwLockReadGuard<'static, ()> },
    Alone,
}

thread_local! {
    static PERMIT: RefCell<Permit> = const { RefCell::new(Permit::None) };
}

/// While this lives, no other test uses a shared fixture.
pub struct Alone {
    _guard: RwLockWriteGuard<'static, ()>,
}

impl Drop for Alone {
    fn drop(&mut self) {
        PERMIT.set(Permit::None);
    }
}

/// Waits until the running tests have finished with the shared fixtures, and keeps new ones out.
pub fn run_alone() -> Alone {
    // With `--test-threads=1`, this thread still holds the permit of the previous test.
    PERMIT.set(Permit::Alone);
    Alone { _guard: GATE.write().unwrap_or_else(PoisonError::into_inner) }
}

/// Takes the shared permit for the test on this thread. A test that locks a mutex of its own must call this first:
/// otherwise it could hold that mutex while it queues behind a heavy test, and deadlock.
pub fn enter() {
    // A test's own helper threads must not queue behind a heavy test that waits for that test.
    if std::thread::current().name().is_none_or(|name| name.starts_with("tokio-")) {
        return;
    }
    PERMIT.with_borrow_mut(|permit| {
        if let Permit::None = permit {
            *permit = Permit::Shared { _guard: GATE.read().unwrap_or_else(PoisonError::into_inner) };
        }
    });
}
