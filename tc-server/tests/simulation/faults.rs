//! Fault injection. Faults start one after another, and long ones overlap.

use crate::disk::reboot;
use crate::environment::Place;
use crate::scenario::{DATABASES, NODES, Scenario};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How long an election may take when the leader's death is the only fault. Proxies must then find the new leader, and
/// clients may lose 3 s in total.
const MAX_ELECTION: Duration = Duration::from_millis(2_500);

/// How long a leader's death may stop all commits.
const MAX_STALL: Duration = Duration::from_secs(3);

/// The faults of a run.
#[derive(Clone, Copy)]
pub(crate) enum Faults {
    /// All kinds.
    Any,
    /// Only leader crashes, each of which must be followed by a prompt election.
    Successions,
    /// Only followers that are cut off and return, none of which may cause an election.
    Returns,
}

/// Injects faults forever.
pub(crate) async fn inject(scenario: &Arc<Scenario>, fault_mode: Faults) {
    match fault_mode {
        Faults::Any => all_faults(scenario).await,
        Faults::Successions => successions(scenario).await,
        Faults::Returns => returns(scenario).await,
    }
}

async fn successions(scenario: &Arc<Scenario>) {
    let (env, coordinators) = (&scenario.env, &scenario.coordinators);
    env.stop_faults();
    loop {
        sleep(env.ms(500..4_000)).await;
        let Some((leader, _)) = coordinators.leaders().next() else { continue };
        coordinators.kill(leader);
        let died = Instant::now();
        while coordinators.leaders().next().is_none() {
            if died.elapsed() > MAX_ELECTION {
                return env.violate(|| format!("there is no leader {MAX_ELECTION:?} after a leader's death"));
            }
            sleep(Duration::from_millis(10)).await;
        }
        env.log(|| format!("a new leader is elected after {:?}", died.elapsed()));
        // The random clients may all be waiting for locks or rolling back, and request no commit.
        if timeout_at(died + MAX_STALL, scenario.commit_empty()).await != Ok(true) {
            return env.violate(|| format!("nothing is committed within {MAX_STALL:?} of a leader's death"));
        }
        env.log(|| format!("the first commit comes after {:?}", died.elapsed()));
        sleep(env.ms(0..2_000)).await;
        coordinators.start(leader);
    }
}

async fn returns(scenario: &Arc<Scenario>) {
    let (env, coordinators) = (&scenario.env, &scenario.coordinators);
    env.stop_faults();
    // Let the messages arrive that were delayed before.
    sleep(Duration::from_secs(3)).await;
    loop {
        let Some((node, leader)) = coordinators.leaders().next() else {
            return env.violate(|| "there is no leader, although no fault has begun".to_owned());
        };
        let follower = (node + env.random(1..NODES)) % NODES;
        partition(scenario, follower).await;
        sleep(env.ms(1_000..3_000)).await;
        if !coordinators.leaders().any(|(_, now)| Arc::ptr_eq(&now, &leader)) {
            return env
                .violate(|| format!("the return of node {} has deposed a healthy leader", follower + 1));
        }
    }
}

async fn all_faults(scenario: &Arc<Scenario>) {
    loop {
        sleep(scenario.env.ms(100..3_000)).await;
        let scenario = Arc::clone(scenario);
        let fault = scenario.env.random(0..if scenario.env.mix.targets { 106 } else { 100 });
        tokio::spawn(async move { inject_one(&scenario, fault).await });
    }
}

async fn inject_one(scenario: &Arc<Scenario>, fault: u32) {
    let env = &scenario.env;
    let node = env.random(0..NODES);
    let leader = scenario.coordinators.leaders().next().map_or(node, |(leader, _)| leader);
    match fault {
        0..12 => restart_nodes(scenario, &[node]).await,
        12..24 => restart_nodes(scenario, &[leader]).await,
        // A power cut.
        24..28 => restart_nodes(scenario, &(0..NODES).collect::<Vec<_>>()).await,
        28..32 => scenario.coordinators.maintain(leader).await,
        32..36 => {
            // One membership change at a time, as an operator would do.
            if let Ok(_exclusive) = scenario.members.try_lock() {
                scenario.coordinators.replace(node).await;
            }
        }
        36..48 => partition(scenario, if env.with_percent(50) { leader } else { node }).await,
        48..52 => {
            env.log(|| format!("the disk of node {} is full", node + 1));
            scenario.coordinators.fill_disk(node);
        }
        52..56 => {
            let Some(running) = scenario.coordinators.running(leader) else { return };
            env.log(|| format!("the disk of node {} is slow", leader + 1));
            running.disk.slow(true);
            sleep(env.ms(200..3_000)).await;
            running.disk.slow(false);
        }
        56..62 => {
            let ahead = match env.random(0..10) {
                0 => crate::environment::MAX_START_SKEW_MS,
                1..4 => 86_400_000,
                4 => -86_400_000,
                _ => env.random(-8_000..8_000),
            };
            env.log(|| format!("the clock of node {} is {ahead} ms ahead", node + 1));
            scenario.coordinators.set_clock(node, ahead);
        }
        62..76 => {
            let proxies = scenario.all_proxies();
            let number = env.random(0..proxies.len());
            if !proxies[number].alive.is_cancelled() {
                proxies[number].die();
                sleep(reboot(env)).await;
                scenario.restart_proxy(number);
            }
        }
        76..84 => {
            let database = &scenario.databases[env.random(0..DATABASES)];
            database.die();
            sleep(reboot(env)).await;
            database.start();
        }
        100.. => {
            scenario.targets.set_down(true);
            sleep(env.ms(100..3_000)).await;
            scenario.targets.set_down(false);
        }
        _ => fail_over(scenario, env.random(0..DATABASES)).await,
    }
}

async fn restart_nodes(scenario: &Arc<Scenario>, nodes: &[usize]) {
    nodes.iter().for_each(|node| scenario.coordinators.kill(*node));
    for node in nodes {
        sleep(reboot(&scenario.env)).await;
        scenario.coordinators.start(*node);
    }
}

/// Drops a node's incoming messages, its outgoing messages, or both. Proxies may still reach it.
async fn partition(scenario: &Arc<Scenario>, node: usize) {
    let env = &scenario.env;
    let (incoming, outgoing) = match env.random(0..4) {
        0 => (true, false),
        1 => (false, true),
        _ => (true, true),
    };
    env.log(|| {
        format!("node {} is partitioned: drops incoming {incoming}, drops outgoing {outgoing}", node + 1)
    });
    let me = Place::Node(node);
    let with_proxies = env.with_percent(50);
    let nodes = (0..NODES).filter(|other| *other != node).map(Place::Node);
    let proxies = (0..scenario.all_proxies().len()).filter(|_| with_proxies).map(Place::Proxy);
    let others: Vec<Place> = nodes.chain(proxies).collect();
    for other in &others {
        if incoming {
            env.cut(*other, me);
        }
        if outgoing {
            env.cut(me, *other);
        }
    }
    sleep(env.ms(100..5_000)).await;
    for other in &others {
        env.heal(*other, me);
        env.heal(me, *other);
    }
}

/// Promotes a standby. Running proxies learn of it before a client can request a commit of what it lost.
async fn fail_over(scenario: &Arc<Scenario>, number: usize) {
    let database = &scenario.databases[number];
    database.die();
    sleep(scenario.env.ms(20..500)).await;
    database.fail_over();
    let Some(epoch) = database.epoch() else { return };
    for proxy in scenario.all_proxies().iter().filter(|proxy| !proxy.alive.is_cancelled()) {
        proxy.observe_primary(number, epoch, None);
    }
}

/// Resets the clocks and starts everything that is down.
pub(crate) fn recover(scenario: &Arc<Scenario>) {
    (0..NODES).for_each(|node| {
        scenario.coordinators.set_clock(node, 0);
        scenario.coordinators.start(node);
    });
    scenario.databases.iter().for_each(|database| database.start());
    for (number, proxy) in scenario.all_proxies().iter().enumerate() {
        if proxy.alive.is_cancelled() {
            scenario.restart_proxy(number);
        }
    }
}
