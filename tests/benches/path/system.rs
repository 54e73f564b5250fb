//! Three coordinators, two PostgreSQL 18 servers and some proxies, with a forwarder on each link.

use crate::flushes::SlowFlushes;
use crate::frames::FrameCounter;
use atone_tests::bench::lab::Server;
use atone_tests::bench::work::{Client, UNWRITTEN_ROW, create_tables};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Coordinator, Database, Durability, Forwarder, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{Context, Result, api::run_cli, wait};
use futures_util::future::try_join_all;
use std::time::Duration;
use tokio::task::JoinSet;

const KIND: Kind = Kind::Pg18;
/// How late a forwarder's timers are in a round trip, since they count whole milliseconds.
const LATENESS: Duration = Duration::from_millis(2);
const READ_INTERVAL: Duration = Duration::from_millis(250);

/// What a delay applies to.
#[derive(Clone, Copy)]
pub(crate) enum Delayed {
    /// Each round trip between two processes.
    Links,
    DatabaseLinks,
    /// Each flush of a coordinator's log.
    Flushes,
}

pub(crate) struct System {
    profile: Profile,
    mode: &'static str,
    readers: JoinSet<()>,
    /// Each has a link for each database.
    proxies: Vec<(Proxy, Vec<Forwarder>)>,
    /// The first one leads.
    coordinators: Vec<(Coordinator, Forwarder)>,
    servers: Vec<(Server, Forwarder)>,
    flushes: SlowFlushes,
    pub frames: FrameCounter,
}

impl System {
    /// Starts everything but the proxies, which will have this `mode`.
    pub(crate) async fn start(profile: Profile, mode: &'static str) -> Result<Self> {
        let mut servers = Vec::new();
        for _ in 0..2 {
            let mut server = Server::start(KIND, Durability::Full).await?;
            create_tables(&mut server).await?;
            let link = Forwarder::to(server.database.port())?;
            servers.push((server, link));
        }

        let programs = binaries(profile)?;
        let flushes = SlowFlushes::around(&programs.coordinator)?;
        let mut coordinators = Vec::new();
        for _ in 0..3 {
            let (mut node, link) = Coordinator::joining(profile, None)?;
            node.replace(flushes.script())?;
            coordinators.push((node, link));
        }
        let [leader, second, third] = [0, 1, 2].map(|node| &coordinators[node].0);
        let (code, _, error) =
            run_cli(&programs.atone, &leader.url(), &["cluster", "init", &second.grpc(), &third.grpc()])?;
        (code == 0).then_some(()).or_fail(error)?;
        let frames = FrameCounter::to(leader.grpc())?;
        Ok(Self {
            profile,
            mode,
            readers: JoinSet::new(),
            proxies: Vec::new(),
            coordinators,
            servers,
            flushes,
            frames,
        })
    }

    /// Starts proxies until there are this many. Each has ordinary reads, and so wants a current view of the locks.
    pub(crate) async fn grow_to(&mut self, proxies: usize) -> Result<()> {
        let keys = format!("mode = '{}'", self.mode);
        let sections =
            Vec::from_iter(self.servers.iter().map(|(server, link)| {
                Section::new(&server.name(), &Database::url_at(KIND, link.port()), &keys)
            }));
        for number in self.proxies.len()..proxies {
            let proxy = Proxy::launch(self.profile, Some(&self.frames.address), &sections, "")?;
            let links = self
                .servers
                .iter()
                .map(|(server, _)| Forwarder::to(proxy.port_of(&server.name())))
                .collect::<Result<_>>()?;
            self.proxies.push((proxy, links));
            for mut session in self.connect(number).await?.0 {
                self.readers.spawn(async move {
                    let read = format!("SELECT v FROM account WHERE id = {UNWRITTEN_ROW}");
                    while session.query(&read).await.is_ok() {
                        tokio::time::sleep(READ_INTERVAL).await;
                    }
                });
            }
        }
        Ok(())
    }

    pub(crate) async fn connect(&self, proxy: usize) -> Result<Client> {
        let sessions = self.proxies[proxy].1.iter().map(|link| Session::open(KIND, link.port(), "shop"));
        Ok(Client(try_join_all(sessions).await?))
    }

    pub(crate) fn delay(&self, delayed: Delayed, delay: Duration) -> Result<()> {
        let to_databases = self.servers.iter().map(|(_, link)| link);
        match delayed {
            Delayed::Flushes => self.flushes.delay(delay)?,
            Delayed::DatabaseLinks => to_databases.for_each(|link| link.delay(delay / 2)),
            Delayed::Links => {
                let to_proxies = self.proxies.iter().flat_map(|(_, links)| links);
                let to_coordinators = self.coordinators.iter().map(|(_, link)| link);
                for link in to_databases.chain(to_proxies).chain(to_coordinators) {
                    link.delay(delay.saturating_sub(LATENESS) / 2);
                }
            }
        }
        Ok(())
    }

    /// Ends all delays, and waits for phase two, which would be in the next transaction's way.
    pub(crate) async fn settle(&self) -> Result<()> {
        self.delay(Delayed::Links, Duration::ZERO)?;
        self.delay(Delayed::Flushes, Duration::ZERO)?;
        let leader = self.coordinators[0].0.api();
        (leader.counter("atone_raft_leader")? == 1)
            .then_some(())
            .or_fail("an election has spoiled the counts")?;
        wait::until("phase two has ended", async || match leader.counter("atone_transactions_unfinished") {
            Ok(0) => Ok(()),
            other => Err(other),
        })
        .await;
        Ok(())
    }
}
