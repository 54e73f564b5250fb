//! The targets that coordinators call, and the network to them. Calls fail, arrive late, and lose their replies.

mod consumer;
mod participant;

pub(crate) use participant::DECLINE;

use crate::bugs::Bug;
use crate::checker::Checker;
use crate::database::Database;
use crate::environment::Env;
use atone_protocol::targets::Policy;
use atone_tc_server::parts::{self, Call, Failure, Receipt, Target, Transport};
use consumer::Consumer;
use futures_util::future::BoxFuture;
use participant::Participant;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The target whose calls are retried without a limit.
pub(crate) const PATIENT: &str = "patient";
/// The target with `max_attempts`. Its branches can become blocked.
pub(crate) const LIMITED: &str = "limited";
/// The limit for one attempt.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(800);

/// The services behind all targets.
pub(crate) struct Targets {
    env: Arc<Env>,
    pub participant: Participant,
    pub consumer: Consumer,
    down: AtomicBool,
}

impl Targets {
    pub(crate) fn new(env: &Arc<Env>, checker: &Arc<Checker>, databases: &[Arc<Database>]) -> Arc<Self> {
        Arc::new(Self {
            env: Arc::clone(env),
            participant: Participant::new(env, checker),
            consumer: Consumer::new(env, checker, databases),
            down: AtomicBool::new(false),
        })
    }

    /// Stops or starts the services.
    pub(crate) fn set_down(&self, down: bool) {
        self.env.log(|| format!("the targets are down: {down}"));
        self.down.store(down, Relaxed);
    }

    /// Makes one attempt. A call that was sent arrives even if its sender dies or stops waiting.
    pub(crate) async fn call(self: Arc<Self>, call: Call) -> Result<(), Failure> {
        if self.env.has(Bug::FailedStepStays) && self.participant.compensates_unacknowledged(&call) {
            return Ok(());
        }
        let (reply, answer) = oneshot::channel();
        tokio::spawn(async move {
            let happens = |percent| !self.env.faults_stopped() && self.env.with_percent(percent);
            sleep(if happens(5) { self.env.ms(500..3_000) } else { self.env.delay() }).await;
            if self.down.load(Relaxed) || happens(8) {
                return;
            }
            let result = match call.path.is_empty() {
                true => {
                    self.consumer.receive(&call);
                    Ok(())
                }
                false => self.participant.handle(&call),
            };
            sleep(self.env.delay()).await;
            let succeeded = result.is_ok();
            if !happens(8) && reply.send(result).is_ok() && succeeded {
                self.participant.acknowledge(&call);
            }
        });
        answer.await.unwrap_or_else(|_| Err("the connection is lost".to_owned().into()))
    }
}

/// The targets of one coordinator process.
pub(crate) fn configure(targets: &Weak<Targets>, alive: &CancellationToken) -> parts::Targets {
    let target = |(name, max_attempts): (&str, _)| {
        let transport = Box::new(Link { targets: targets.clone(), alive: alive.clone() });
        let policy = Policy { max_attempts, timeout: TIMEOUT, max_concurrency: 8, ..Policy::default() };
        (name.to_owned(), Target::new(policy, transport, Default::default()))
    };
    [(PATIENT, None), (LIMITED, Some(2))].into_iter().map(target).collect()
}

struct Link {
    targets: Weak<Targets>,
    alive: CancellationToken,
}

impl Transport for Link {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Receipt, Failure>> {
        match self.targets.upgrade().filter(|_| !self.alive.is_cancelled()) {
            Some(targets) => Box::pin(async { targets.call(call).await.map(|()| Receipt::Confirmed) }),
            None => Box::pin(std::future::pending()),
        }
    }

    fn has_paths(&self) -> bool {
        true
    }

    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }
}
