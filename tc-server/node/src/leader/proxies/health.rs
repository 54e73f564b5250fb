//! The leader's one notion of a healthy proxy. The leader consults it to grant leases, to assign the tasks of phase two, and to
//! list problems for operators.
//!
//! The leader pings each proxy over its *stream*, which is the proxy's connection to the leader. So the round trip includes the
//! network, the stream's queue and the proxy's CPU. The reply names the databases that do not answer the proxy. Health is only a
//! preference: the leader avoids a proxy for a database while a healthier one serves it. Correctness never depends on the choice.
//!
//! Each check of a proxy, `Health::judge`, notes its present `Symptom`s. An `Episode` joins the symptoms that follow each other
//! closely, and its age gives the `Fitness`. A proxy's *peers* are the other proxies that share a database with it, and its delay
//! is compared with theirs. A `resource` is the name of a database.

use atone_protocol::messages::Pong;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

pub(in crate::leader) const PING_INTERVAL: Duration = Duration::from_millis(250);
/// For a proxy without peers. Its replies only tell operators whether its databases are served.
const LONE_PING_INTERVAL: Duration = Duration::from_secs(1);
/// A proxy's delay is the median of this many round trips.
const SAMPLES: usize = 5;
/// A proxy is silent with this many unanswered pings. Unlike a time, the count does not grow while the leader itself is paused.
const SILENT_PINGS: usize = 4;
/// A proxy is slow if its delay exceeds this multiple of its peers' delay by [`SLOW_MARGIN`].
const SLOW_FACTOR: u32 = 3;
const SLOW_MARGIN: Duration = Duration::from_millis(15);
/// Operators hear of a symptom once it has lasted this long. A shorter one is a burst of load.
const SHOWN_AFTER: Duration = Duration::from_millis(1_500);
/// How long a proxy must be free of symptoms before it counts as healthy again. The time doubles with each relapse, so that it
/// does not flap.
const RECOVERY: Duration = Duration::from_secs(3);
/// The longest such time. A proxy that has been healthy for this long starts anew.
pub(super) const MAX_RECOVERY: Duration = Duration::from_secs(30);

/// How fit a proxy is for one database, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::leader) enum Fitness {
    Healthy,
    Recovering,
    Slow,
    /// It is silent, or cut off from the database.
    Unusable,
}

/// Why a proxy is unhealthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::leader) enum Symptom {
    Slow { delay: Duration, usual: Duration },
    Silent,
    CutOff,
}

impl Symptom {
    /// The name in JSON and metrics.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Slow { .. } => "slow",
            Self::Silent => "silent",
            Self::CutOff => "no database",
        }
    }

    pub(crate) fn describe(self) -> String {
        match self {
            Self::Slow { delay, usual } => format!(
                "it is slow, and answers in {} ms where its peers take {} ms",
                delay.as_millis(),
                usual.as_millis()
            ),
            Self::Silent => "it is silent".to_owned(),
            Self::CutOff => "it cannot reach the database".to_owned(),
        }
    }
}

/// The latest period in which a proxy's stream, or its way to one database, was unhealthy.
struct Episode {
    symptom: Symptom,
    first_seen: Instant,
    last_seen: Instant,
    /// How long the symptom must stay away before the proxy counts as healthy.
    recovery: Duration,
}

impl Episode {
    /// The episode after a symptom was seen now.
    fn after(previous: Option<Self>, symptom: Symptom, now: Instant) -> Self {
        let new = Self { symptom, first_seen: now, last_seen: now, recovery: RECOVERY };
        match previous {
            // The proxy had not recovered yet, so the episode goes on.
            Some(old) if now - old.last_seen < old.recovery => Self { symptom, last_seen: now, ..old },
            // It had recovered only recently. This is a relapse, and takes twice as long to recover from.
            Some(old) if now - old.last_seen < old.recovery + MAX_RECOVERY => {
                Self { recovery: (2 * old.recovery).min(MAX_RECOVERY), ..new }
            }
            Some(_) | None => new,
        }
    }

    fn fitness(&self, judged_at: Instant) -> Fitness {
        match self.symptom {
            _ if judged_at - self.last_seen >= self.recovery => Fitness::Healthy,
            // The last check has not seen the symptom, but the recovery time is not over.
            _ if judged_at > self.last_seen => Fitness::Recovering,
            Symptom::Slow { .. } => Fitness::Slow,
            Symptom::Silent | Symptom::CutOff => Fitness::Unusable,
        }
    }

    /// The symptom to show to operators, if it has lasted long enough and the proxy has not recovered. Silence is shown at once,
    /// since it takes several unanswered pings to begin with.
    fn cause(&self, judged_at: Instant) -> Option<Symptom> {
        let is_lasting = self.symptom == Symptom::Silent || self.last_seen - self.first_seen >= SHOWN_AFTER;
        (is_lasting && self.fitness(judged_at) != Fitness::Healthy).then_some(self.symptom)
    }
}

/// What the leader has measured on one stream.
#[derive(Default)]
struct Measurements {
    pings: u64,
    /// The oldest `SAMPLES` pings without a reply, each with its number and the time at which it was sent.
    unanswered: VecDeque<(u64, Instant)>,
    /// The latest round trips, newest first.
    round_trips: VecDeque<Duration>,
    /// The databases that did not answer the proxy, as of its last reply.
    unreached: BTreeSet<String>,
}

/// One proxy's health.
pub(in crate::leader) struct Health {
    measured: Measurements,
    /// The latest episode of being slow or silent, which concerns all its databases.
    of_stream: Option<Episode>,
    /// The latest episode of being cut off from each database, by resource name.
    of_databases: BTreeMap<String, Episode>,
    judged_at: Instant,
}

impl Health {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            measured: Measurements::default(),
            of_stream: None,
            of_databases: BTreeMap::new(),
            judged_at: now,
        }
    }

    /// The proxy has opened another stream. That alone does not make it healthy.
    pub(crate) fn reconnected(self) -> Self {
        Self { measured: Measurements::default(), ..self }
    }

    pub(crate) fn judged_at(&self) -> Instant {
        self.judged_at
    }

    /// Notes that a ping is sent, and returns its number.
    pub(crate) fn ping(&mut self, now: Instant) -> u64 {
        let measured = &mut self.measured;
        measured.pings += 1;
        if measured.unanswered.len() < SAMPLES {
            measured.unanswered.push_back((measured.pings, now));
        }
        measured.pings
    }

    /// For a proxy without peers. No other could take over its work, so this clears its episodes and it counts as healthy.
    /// Returns the number of a ping, if one is due.
    pub(crate) fn ping_alone(&mut self, now: Instant) -> Option<u64> {
        self.of_stream = None;
        self.of_databases = BTreeMap::new();
        (now - self.judged_at >= LONE_PING_INTERVAL).then(|| {
            self.judged_at = now;
            self.ping(now)
        })
    }

    /// Why the proxy cannot work on this database at the moment, if it cannot.
    pub(crate) fn obstacle(&self, resource: &str) -> Option<Symptom> {
        if self.measured.unanswered.len() >= SILENT_PINGS {
            return Some(Symptom::Silent);
        }
        self.measured.unreached.contains(resource).then_some(Symptom::CutOff)
    }

    /// Takes a reply, which also stands for those to all earlier pings.
    pub(crate) fn pong(&mut self, pong: Pong, now: Instant) {
        let measured = &mut self.measured;
        while let Some(&(_, sent)) = measured.unanswered.front().filter(|(number, _)| *number <= pong.number)
        {
            measured.round_trips.push_front(now - sent);
            measured.unanswered.pop_front();
        }
        measured.round_trips.truncate(SAMPLES);
        measured.unreached = pong.unreached.into_iter().collect();
    }

    /// The median of the latest round trips, where an unanswered ping counts with its age. `None` if there are too few.
    pub(crate) fn delay(&self, now: Instant) -> Option<Duration> {
        let ages = self.measured.unanswered.iter().map(|(_, sent)| now - *sent);
        let mut samples = Vec::from_iter(ages.chain(self.measured.round_trips.iter().copied()).take(SAMPLES));

        // Sort the longest first, and take the third. That is the median of five. It needs only three samples, because the
        // missing ones count as short.
        samples.sort_unstable_by(|one, other| other.cmp(one));
        samples.get(SAMPLES / 2).copied()
    }

    /// Notes the present symptoms. `usual` is the delay of its peers.
    pub(crate) fn judge(&mut self, usual: Option<Duration>, now: Instant) {
        self.judged_at = now;
        let symptom = match self.delay(now).zip(usual) {
            _ if self.measured.unanswered.len() >= SILENT_PINGS => Some(Symptom::Silent),
            Some((delay, usual)) if delay > usual * SLOW_FACTOR + SLOW_MARGIN => {
                Some(Symptom::Slow { delay, usual })
            }
            Some(_) | None => None,
        };
        if let Some(symptom) = symptom {
            self.of_stream = Some(Episode::after(self.of_stream.take(), symptom, now));
        }
        for resource in &self.measured.unreached {
            let episode = Episode::after(self.of_databases.remove(resource), Symptom::CutOff, now);
            self.of_databases.insert(resource.clone(), episode);
        }
    }

    /// Its fitness as far as its stream decides that.
    pub(crate) fn of_stream(&self) -> Fitness {
        self.of_stream.as_ref().map_or(Fitness::Healthy, |episode| episode.fitness(self.judged_at))
    }

    /// Its fitness for one database: the worse of that of its stream and that of its way to the database.
    pub(crate) fn fitness(&self, resource: &str) -> Fitness {
        let of_database = self.of_databases.get(resource).map(|episode| episode.fitness(self.judged_at));
        self.of_stream().max(of_database.unwrap_or(Fitness::Healthy))
    }

    /// Why it is unhealthy, for operators. A cause that concerns only one database comes with its name.
    pub(crate) fn causes(&self) -> impl Iterator<Item = (Option<&str>, Symptom)> {
        let of_databases =
            self.of_databases.iter().map(|(resource, episode)| (Some(resource.as_str()), episode));
        let all = self.of_stream.iter().map(|episode| (None, episode)).chain(of_databases);
        all.filter_map(|(resource, episode)| Some((resource, episode.cause(self.judged_at)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds in which the proxy answers after this many milliseconds, or never, and its peers after one.
    fn run(health: &mut Health, rounds: usize, delay_ms: Option<u64>, unreached: &[&str]) -> Fitness {
        for _ in 0..rounds {
            let now = health.judged_at();
            let number = health.ping(now);
            if let Some(delay) = delay_ms.map(Duration::from_millis) {
                health.pong(
                    Pong { number, unreached: unreached.iter().map(ToString::to_string).collect() },
                    now + delay,
                );
            }
            health.judge(Some(Duration::from_millis(1)), now + PING_INTERVAL);
        }
        health.fitness("orders")
    }

    #[test]
    fn two_late_replies_do_not_count_and_each_relapse_doubles_the_recovery() {
        let health = &mut Health::new(Instant::now());
        assert_eq!(run(health, 5, Some(5), &[]), Fitness::Healthy);
        for recovery_rounds in [12, 24, 48] {
            assert_eq!(run(health, 2, Some(200), &[]), Fitness::Healthy);
            assert_eq!(run(health, 1, Some(200), &[]), Fitness::Slow);
            assert_eq!(run(health, 2, Some(1), &[]), Fitness::Slow);
            assert_eq!(run(health, recovery_rounds - 1, Some(1), &[]), Fitness::Recovering);
            assert_eq!(run(health, 1, Some(1), &[]), Fitness::Healthy);
        }
    }

    #[test]
    fn silence_concerns_all_databases_and_a_cut_only_one() {
        let mut health = Health::new(Instant::now());
        assert_eq!(run(&mut health, 8, Some(1), &["stock"]), Fitness::Healthy);
        assert_eq!(health.fitness("stock"), Fitness::Unusable);
        assert_eq!(run(&mut health, SILENT_PINGS, None, &[]), Fitness::Unusable);
        assert_eq!(Vec::from_iter(health.causes().map(|(resource, _)| resource)), [None, Some("stock")]);
        assert_eq!(run(&mut health.reconnected(), 1, Some(1), &[]), Fitness::Recovering);
    }
}
