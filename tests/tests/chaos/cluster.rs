//! The databases, coordinators and proxies under test.

use crate::disk::Disk;
use crate::links::Links;
use crate::service::{self, Server, Service};
use atone_tests::api::{Api, run_cli};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Coordinator, Database, Durability, Forwarder, Kind, Proxy, network, ports};
use atone_tests::{Context, Failure, Result, install, wait};
use std::path::PathBuf;
use std::sync::Arc;

pub(crate) const KINDS: [Kind; 3] = [Kind::MySql, Kind::Maria, Kind::Pg15];
const COORDINATORS: u8 = 3;
/// A long run uses up this budget for finished transactions, so that any further growth of a coordinator's memory is a leak.
const RETENTION_MIB: u32 = 4;
/// The `mode` of each database, by proxy. AT and XA branches therefore write the same rows.
pub(crate) const MODES: [[&str; 3]; 3] = [["at", "auto", "at"], ["xa"; 3], ["at"; 3]];
/// The proxy whose traffic is measured while another member is sick.
pub(crate) const HEALTHY_PROXY: usize = 0;
/// The proxy that falls sick.
pub(crate) const SICK_PROXY: usize = 2;

/// Which proxies a cluster has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proxies {
    /// An AT and an XA proxy.
    Direct,
    /// Those two, and one behind [`SickLinks`].
    WithSick,
}

/// The links of the proxy that falls sick.
pub(crate) struct SickLinks {
    pub to_leader: Forwarder,
    pub to_databases: Vec<Forwarder>,
}

/// The proxies' ports: by proxy, then by database.
pub(crate) type Ports = Vec<[u16; 3]>;

pub(crate) struct Cluster {
    pub databases: Vec<Database>,
    pub coordinators: Vec<Coordinator>,
    pub links: Links,
    pub proxies: Vec<Proxy>,
    sick_links: Option<SickLinks>,
    /// The last coordinator's disk.
    pub disk: Option<Disk>,
    pub ports: Ports,
    /// The program `atone`.
    pub cli: PathBuf,
    pub service: Arc<Service>,
    _server: Server,
}

/// Builds and installs everything, then enters a private network. Returns false if this user cannot create one.
pub(crate) fn enter_private_network(profile: Profile) -> Result<bool> {
    binaries(profile)?;
    for kind in KINDS {
        install::server(kind)?;
    }
    network::enter()
}

impl Cluster {
    pub(crate) async fn begin(own_network: bool, profile: Profile, wanted: Proxies) -> Result<Self> {
        let databases = std::thread::scope(|scope| {
            // Full durability, because faults kill them.
            let start = |kind: Kind| {
                let options: &[&str] =
                    if kind.is_postgres() { &["max_prepared_transactions=400"] } else { &[] };
                scope.spawn(move || Database::start_custom(kind, Durability::Full, options))
            };
            let starting: Vec<_> = KINDS.into_iter().map(start).collect();
            starting.into_iter().map(|one| one.join().expect("no panic")).collect::<Result<Vec<_>>>()
        })?;
        let more_tables = if wanted == Proxies::WithSick { crate::sickness::tables() } else { Vec::new() };
        crate::ledger::open(&databases, &more_tables).await?;
        let disk = Disk::mount()?;
        let data = disk.as_ref().map(Disk::data);
        let service_port = ports::free();
        let config =
            |host: &str| format!("retention_mib = {RETENTION_MIB}\n{}", service::section(host, service_port));
        let (links, coordinators) =
            Links::begin(own_network, profile, COORDINATORS, data.as_deref(), config)?;
        let addresses: Vec<String> = coordinators.iter().map(Coordinator::grpc).collect();
        let mut init = vec!["cluster", "init"];
        init.extend(addresses[1..].iter().map(String::as_str));
        let (code, _, error) = run_cli(&binaries(profile)?.atone, &coordinators[0].url(), &init)?;
        if code != 0 {
            return Err(Failure::new(error));
        }
        let proxy = |modes: [&str; 3], coordinators: &str, ports: &[u16]| {
            let section = |side: usize| {
                let mode = modes[side];
                let keys = format!(
                    "mode = \"{mode}\"\noutbox = true\nbarrier = true\n{}",
                    crate::stock::DECLARATION
                );
                Section::new(KINDS[side].resource(), &Database::url_at(KINDS[side], ports[side]), &keys)
            };
            let sections: Vec<Section> = (0..KINDS.len()).map(section).collect();
            Proxy::launch(profile, Some(coordinators), &sections, "")
        };
        let all_nodes = addresses.join(",");
        let direct = Vec::from_iter(databases.iter().map(Database::port));
        let mut proxies = MODES[..SICK_PROXY]
            .iter()
            .map(|modes| proxy(*modes, &all_nodes, &direct))
            .collect::<Result<Vec<_>>>()?;
        let mut sick_links = None;
        if wanted == Proxies::WithSick {
            let to_leader = Forwarder::to_address(&addresses[0])?;
            let to_databases = direct.iter().copied().map(Forwarder::to).collect::<Result<Vec<_>>>()?;
            let linked = Vec::from_iter(to_databases.iter().map(Forwarder::port));
            proxies.push(proxy(MODES[SICK_PROXY], &format!("{},{all_nodes}", to_leader.address()), &linked)?);
            sick_links = Some(SickLinks { to_leader, to_databases });
        }
        let ports: Ports = proxies.iter().map(|proxy| KINDS.map(|kind| proxy.port(kind))).collect();
        let service = Service::new(ports.clone());
        let server = service.listen(links.own_address(), service_port).await?;
        Ok(Self {
            databases,
            coordinators,
            links,
            proxies,
            sick_links,
            disk,
            ports,
            cli: binaries(profile)?.atone,
            service,
            _server: server,
        })
    }

    pub(crate) fn has_sick_proxy(&self) -> bool {
        self.sick_links.is_some()
    }

    pub(crate) fn sick_links(&self) -> Result<&SickLinks> {
        self.sick_links.as_ref().or_fail("no proxy has its own links")
    }

    /// Makes sure that the sick proxy's stream passes its link. After a broken stream, it may have found the leader's own address.
    pub(crate) async fn connect_sick_proxy_by_link(&mut self) -> Result<()> {
        let leader = self.coordinators[self.await_leader().await].grpc();
        let link = self.sick_links()?.to_leader.address();
        let uses_link = |proxy: &mut Proxy| {
            let log = proxy.log();
            let last = log.lines().rfind(|line| line.contains("connected to the coordinator"));
            last.is_some_and(|line| line.contains(&link))
        };
        self.sick_links()?.to_leader.redirect_to_address(&leader)?;
        let proxy = &mut self.proxies[SICK_PROXY];
        wait::until("the proxy has a stream", async || {
            let (code, body) = proxy.http().get_text("/v1/health")?;
            if code == 200 { Ok(()) } else { Err(Failure::new(body)) }
        })
        .await;
        if !uses_link(proxy) {
            // A new process tries the link first.
            proxy.restart()?;
            wait::until("the proxy uses its link", async || {
                if uses_link(proxy) { Ok(()) } else { Err("another address") }
            })
            .await;
        }
        Ok(())
    }

    /// The coordinators' data directories.
    pub(crate) fn data_directories(&self) -> Vec<PathBuf> {
        let mut directories = Vec::from_iter(self.coordinators.iter().map(Coordinator::data));
        if let Some(disk) = &self.disk {
            directories[self.coordinators.len() - 1] = disk.data();
        }
        directories
    }

    /// How often a running leader has been deposed.
    pub(crate) fn leadership_losses(&mut self) -> usize {
        self.coordinators.iter_mut().map(|node| node.log().matches("leadership lost").count()).sum()
    }

    /// Waits until each coordinator is a voter that is up and ready, and no other member is left.
    pub(crate) async fn await_all_voters(&self) {
        wait::until("all coordinators are voters", async || {
            let (_, status) = self.api().or_fail("there is no leader")?.get("/v1/cluster")?;
            let nodes = status["nodes"].as_array().or_fail("no nodes")?;
            let is_up = |node: &serde_json::Value| node["role"] == "voter" && node["state"] == "up";
            let is_ready =
                |node: &Coordinator| node.api().get("/v1/health").is_ok_and(|(code, _)| code == 200);
            let is_whole = nodes.len() == self.coordinators.len()
                && nodes.iter().all(is_up)
                && self.coordinators.iter().all(is_ready);
            is_whole.then_some(()).or_fail(&status)
        })
        .await;
    }

    pub(crate) async fn await_leader(&self) -> usize {
        wait::until("there is a leader", async || self.leader().ok_or("none")).await
    }

    /// The index of the leader, if there is one.
    pub(crate) fn leader(&self) -> Option<usize> {
        self.coordinators.iter().position(|coordinator| {
            let health = coordinator.api().get("/v1/health");
            health.is_ok_and(|(code, body)| {
                code == 200
                    && body["leader"] == body["node_id"]
                    && !body["proxies"].as_array().unwrap().is_empty()
            })
        })
    }

    /// The leader's API.
    pub(crate) fn api(&self) -> Option<Api> {
        self.leader().map(|leader| self.coordinators[leader].api())
    }
}
