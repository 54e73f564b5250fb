//! The databases, coordinators and proxies under test.

use crate::disk::Disk;
use crate::links::Links;
use crate::service::{self, Server, Service};
use atone_tests::api::{Api, atone};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Coordinator, Database, Durability, Kind, Proxy, network, ports};
use atone_tests::{Failure, Result, install};
use std::sync::Arc;

pub const KINDS: [Kind; 3] = [Kind::MySql, Kind::Maria, Kind::Pg15];
const COORDINATORS: u8 = 3;
/// The `mode` of each database, by proxy. AT and XA branches therefore write the same rows.
pub const MODES: [[&str; 3]; 2] = [["at", "auto", "at"], ["xa"; 3]];

/// The proxies' ports: by proxy, then by database.
pub type Ports = Vec<[u16; 3]>;

pub struct Cluster {
    pub databases: Vec<Database>,
    pub coordinators: Vec<Coordinator>,
    pub links: Links,
    pub proxies: Vec<Proxy>,
    /// The last coordinator's disk.
    pub disk: Option<Disk>,
    pub ports: Ports,
    /// `None` if the cluster starts with a previous release, which runs only AT branches.
    pub service: Option<Arc<Service>>,
    _server: Option<Server>,
}

/// Builds and installs everything, then enters a private network. Returns false if this user cannot create one.
pub fn enter_private_network(profile: Profile) -> Result<bool> {
    binaries(profile)?;
    for kind in KINDS {
        install::server(kind)?;
    }
    network::enter()
}

impl Cluster {
    pub async fn begin(own_network: bool, profile: Profile) -> Result<Self> {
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
        crate::ledger::open(&databases).await?;
        let disk = Disk::mount()?;
        let data = disk.as_ref().map(Disk::data);
        let (all_kinds, service_port) = (!matches!(profile, Profile::Previous(_)), ports::free());
        let target =
            |host: &str| if all_kinds { service::section(host, service_port) } else { String::new() };
        let (links, coordinators) =
            Links::begin(own_network, profile, COORDINATORS, data.as_deref(), target)?;
        let addresses: Vec<String> = coordinators.iter().map(Coordinator::grpc).collect();
        let mut init = vec!["cluster", "init"];
        init.extend(addresses[1..].iter().map(String::as_str));
        let (code, _, error) = atone(&coordinators[0].url(), &init)?;
        if code != 0 {
            return Err(Failure::new(error));
        }
        let proxy = |modes: [&str; 3]| {
            let section = |(database, mode): (&Database, &str)| {
                let keys = format!(
                    "mode = \"{mode}\"\noutbox = true\nbarrier = true\n{}",
                    crate::stock::DECLARATION
                );
                Section::new(database.kind().resource(), &database.url(), if all_kinds { &keys } else { "" })
            };
            let sections: Vec<Section> = databases.iter().zip(modes).map(section).collect();
            Proxy::launch(profile, Some(&addresses.join(",")), &sections, "")
        };
        let proxies = MODES.into_iter().map(proxy).collect::<Result<Vec<_>>>()?;
        let ports: Ports = proxies.iter().map(|proxy| KINDS.map(|kind| proxy.port(kind))).collect();
        let service = all_kinds.then(|| Service::new(ports.clone()));
        let server = match &service {
            Some(service) => Some(service.listen(links.own_address(), service_port).await?),
            None => None,
        };
        Ok(Self { databases, coordinators, links, proxies, disk, ports, service, _server: server })
    }

    /// The index of the leader, if there is one.
    pub fn leader(&self) -> Option<usize> {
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
    pub fn api(&self) -> Option<Api> {
        self.leader().map(|leader| self.coordinators[leader].api())
    }
}
