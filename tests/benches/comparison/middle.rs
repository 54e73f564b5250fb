//! The processes that a mode needs besides the application and its databases.

use crate::java::{Java, SeataServer};
use crate::options::Options;
use crate::setup::{SeataStore, System};
use crate::store::DatabaseStore;
use atone_tests::Result;
use atone_tests::bench::{lab::Server, relay::Relay};
use atone_tests::servers::{Coordinator, Proxy, ports};

#[derive(Default)]
pub(crate) struct Middle {
    /// For each database server, the port to which the application sends its statements.
    pub sql_ports: Vec<u16>,
    /// The port of the coordinator of Seata's client.
    pub seata_port: Option<u16>,
    /// The process of Atone's proxy, or of the coordinator of Seata's client.
    pub main_pid: Option<u32>,
    /// The proxy's coordinators, unless it embeds one.
    cluster_pids: Vec<u32>,
    relays: Vec<Relay>,
    _coordinator: Option<Coordinator>,
    _seata: Option<SeataServer>,
    pub store: Option<DatabaseStore>,
}

impl Middle {
    /// Starts what `system` needs. All modes of Atone share the proxy and its cluster.
    pub(crate) async fn start(
        system: System,
        options: &Options,
        java: &Java,
        servers: &[Server],
        proxy: &mut Proxy,
        cluster_pids: &[u32],
    ) -> Result<Self> {
        let database_ports = servers.iter().map(|server| server.database.port());
        let direct = Self { sql_ports: database_ports.clone().collect(), ..Self::default() };
        match system {
            System::Local | System::Xa => Ok(direct),
            System::XaRelay => {
                let relays = database_ports.map(|port| Relay::start(options.delay.before(port)));
                let relays = relays.collect::<Result<Vec<_>>>()?;
                Ok(Self { sql_ports: relays.iter().map(Relay::port).collect(), relays, ..direct })
            }
            System::Seata(kind) => {
                let (settings, store) = match kind {
                    SeataStore::File => (Vec::new(), None),
                    SeataStore::FlushedFile => (vec!["store.file.flushDiskMode=sync".to_owned()], None),
                    SeataStore::Database => {
                        let store = DatabaseStore::start(options.store()).await?;
                        (store.settings(options.delay), Some(store))
                    }
                };
                let seata = java.server(&settings)?;
                let main_pid = Some(seata.process.pid());
                Ok(Self { seata_port: Some(seata.port), main_pid, _seata: Some(seata), store, ..direct })
            }
            System::SeataOnAtone => {
                let port = ports::free();
                let config = format!("[seata]\nlisten = {port}");
                let mut coordinator = Coordinator::start_with(options.profile, &config)?;
                let main_pid = Some(coordinator.pid()?);
                Ok(Self { seata_port: Some(port), main_pid, _coordinator: Some(coordinator), ..direct })
            }
            System::Atone(_) => {
                let sql_ports = servers.iter().map(|server| proxy.port_of(&server.name())).collect();
                Ok(Self {
                    sql_ports,
                    main_pid: Some(proxy.pid()?),
                    cluster_pids: cluster_pids.to_vec(),
                    ..direct
                })
            }
        }
    }

    /// The processes whose CPU time counts as the middle's.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let mut pids = Vec::from_iter(self.main_pid);
        pids.extend(&self.cluster_pids);
        pids.extend(self.relays.iter().map(Relay::pid));
        pids.extend(self.store.as_ref().map(DatabaseStore::pid));
        pids
    }
}
