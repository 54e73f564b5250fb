//! Three coordinators, two PostgreSQL 18 servers, a busy proxy, and some quiet ones.

use atone_tests::bench::lab::{Server, cpu_seconds};
use atone_tests::bench::work::{Client, Work, create_tables};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Coordinator, Durability, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{Context, Failure, Result, api::run_cli};
use futures_util::future::try_join_all;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const KIND: Kind = Kind::Pg18;
const CLIENTS: usize = 16;
/// How often each quiet proxy gets a local write for each database.
const QUIET_INTERVAL: Duration = Duration::from_millis(800);

/// The CPU time for one transaction, in milliseconds.
#[derive(Clone, Copy)]
pub(crate) struct Cost {
    pub databases: f64,
    pub leader: f64,
    pub busy_proxy: f64,
}

pub(crate) struct System {
    _quiet_writers: JoinSet<()>,
    clients: Vec<Client>,
    /// The first one is the busy one.
    proxies: Vec<Proxy>,
    /// The first one leads.
    coordinators: Vec<Coordinator>,
    servers: Vec<Server>,
}

async fn connect(proxy: &Proxy, servers: &[Server]) -> Result<Client> {
    let sessions = servers.iter().map(|server| Session::open(KIND, proxy.port_of(&server.name()), "shop"));
    Ok(Client(try_join_all(sessions).await?))
}

impl System {
    /// Each proxy has these `keys` for its databases.
    pub(crate) async fn start(profile: Profile, proxies: usize, keys: &str) -> Result<Self> {
        let mut servers = Vec::new();
        for _ in 0..2 {
            let mut server = Server::start(KIND, Durability::Full).await?;
            create_tables(&mut server).await?;
            servers.push(server);
        }

        let join = |_| Coordinator::joining_behind(profile, |port| port);
        let coordinators = (0..3).map(join).collect::<Result<Vec<_>>>()?;
        let addresses = Vec::from_iter(coordinators.iter().map(Coordinator::grpc));
        let init = ["cluster", "init", &addresses[1], &addresses[2]];
        let (code, _, error) = run_cli(&binaries(profile)?.atone, &coordinators[0].url(), &init)?;
        (code == 0).then_some(()).or_fail(error)?;

        let sections = Vec::from_iter(
            servers.iter().map(|server| Section::new(&server.name(), &server.database.url(), keys)),
        );
        let launch = |_| Proxy::launch(profile, Some(&addresses.join(",")), &sections, "");
        let proxies = (0..proxies).map(launch).collect::<Result<Vec<_>>>()?;
        let mut quiet_writers = JoinSet::new();
        for proxy in &proxies[1..] {
            for mut session in connect(proxy, &servers).await?.0 {
                quiet_writers.spawn(async move {
                    while session.query("UPDATE account SET note = 'x' WHERE id = -1").await.is_ok() {
                        tokio::time::sleep(QUIET_INTERVAL).await;
                    }
                });
            }
        }
        let clients = try_join_all((0..CLIENTS).map(|_| connect(&proxies[0], &servers))).await?;
        Ok(Self { _quiet_writers: quiet_writers, clients, proxies, coordinators, servers })
    }

    /// Runs transactions for this long, and until their undo records are deleted.
    pub(crate) async fn run(&mut self, work: Work, duration: Duration) -> Result<Cost> {
        let groups = [
            Vec::from_iter(self.servers.iter().map(|server| server.database.pid())),
            vec![self.coordinators[0].pid()?],
            vec![self.proxies[0].pid()?],
        ];
        let before = groups.each_ref().map(|pids| cpu_seconds(pids));
        let end = Instant::now() + duration;
        let repeat = async |client: &mut Client| {
            let mut done = 0;
            while Instant::now() < end {
                client.run(work).await?;
                done += 1;
            }
            Ok::<u32, Failure>(done)
        };
        let done: u32 = try_join_all(self.clients.iter_mut().map(repeat)).await?.iter().sum();
        for server in &mut self.servers {
            server.drain("atone.undo_log").await?;
        }

        let still_leads = self.coordinators[0].api().counter("atone_raft_leader")? == 1;
        still_leads.then_some(()).or_fail("an election has spoiled the figures")?;
        let each = |group: usize| (cpu_seconds(&groups[group]) - before[group]) * 1000.0 / f64::from(done);
        Ok(Cost { databases: each(0), leader: each(1), busy_proxy: each(2) })
    }
}
