//! Spares a busy task from polling a future that is rarely ready, such as its signal to stop.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Polls a future only after that future has woken its task. `select!` polls all its branches whenever one of them does.
pub struct WhenWoken<'a> {
    future: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
    /// The waker of the last poll.
    signal: Option<Arc<Signal>>,
}

/// The waker that the inner future gets. It notes the wake-up, and passes it on to the task.
struct Signal {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl<'a> WhenWoken<'a> {
    /// Wraps a future.
    pub fn new(future: impl Future<Output = ()> + Send + 'a) -> Self {
        Self { future: Box::pin(future), signal: None }
    }

    fn poll_future(&mut self, task: &Waker) -> Poll<()> {
        let signal = Arc::new(Signal { is_woken: AtomicBool::new(false), task: task.clone() });
        self.signal = Some(Arc::clone(&signal));
        self.future.as_mut().poll(&mut Context::from_waker(&signal.into()))
    }
}

impl Future for WhenWoken<'_> {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match &self.signal {
            // The inner future has not woken the task since its last poll, and its waker still leads to this task.
            Some(last) if !last.is_woken.load(Ordering::Acquire) && last.task.will_wake(context.waker()) => {
                Poll::Pending
            }
            Some(_) | None => self.poll_future(context.waker()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    #[tokio::test]
    async fn other_wakeups_do_not_poll_the_future() {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let task = tokio::spawn(async move {
            let mut polls = 0;
            let rare = WhenWoken::new(poll_fn(|context| {
                polls += 1;
                Pin::new(&mut receiver).poll(context).map(drop)
            }));
            let busy = async {
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
                sender.send(()).unwrap();
            };
            tokio::join!(rare, busy);
            polls
        });
        assert_eq!(task.await.unwrap(), 2);
    }
}
