//! [`ReusableTimer`]: one timer for many waits that seldom run to their end.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{Mutex, PoisonError},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep_until};

/// A timer that stays registered with the runtime between waits.
///
/// A new `Sleep` takes the runtime's timer lock twice: to register, and when it is dropped. Moving a deadline further on takes no lock.
#[derive(Default)]
pub(crate) struct ReusableTimer(Mutex<Option<Pin<Box<Sleep>>>>);

impl ReusableTimer {
    /// Like `tokio::time::sleep`. Only one wait may run at a time.
    pub(crate) async fn sleep(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        poll_fn(|context| {
            let mut timer = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            timer.as_mut().poll(context)
        })
        .await;
    }
}
