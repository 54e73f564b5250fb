//! The demo's servers: the distribution's MariaDB and PostgreSQL, a coordinator and a proxy.

use super::output;
use crate::servers::atone::Section;
use crate::servers::binaries::{Profile, binaries};
use crate::servers::target::Target;
use crate::servers::{Coordinator, Database, Durability, Kind, Proxy, ports, temp_dir};
use crate::{Context, Result, install};
use std::path::PathBuf;

const KINDS: [Kind; 2] = [Kind::Maria, Kind::Pg15];

pub(super) struct Servers {
    pub mariadb: Database,
    pub postgres: Database,
    pub coordinator: Coordinator,
    pub proxy: Proxy,
    /// The payment service and the event consumer.
    pub target: Target,
    /// The ports of the proxy's HTTP gateway, and of the web service behind it.
    pub gateway: u16,
    pub web: u16,
    /// The path of `atone`.
    pub cli: PathBuf,
}

impl Servers {
    pub fn start() -> Result<Self> {
        output::section("Setup");
        temp_dir::use_disk();
        // Before the build, so that the user learns of a missing server early.
        let installations = [install::server(KINDS[0])?, install::server(KINDS[1])?];
        install::step("building atone-proxy, atone-tc and atone");
        let profile = profile();
        let cli = binaries(profile)?.atone;
        install::step("starting private servers in a temporary directory");
        let [mariadb, postgres] = Database::each(KINDS, |kind| Database::start_with(kind, Durability::Full))?;
        let target = Target::start().or_fail("starting the payment service")?;
        let targets = target.section("payments", "") + &target.section("events", "");
        let coordinator = Coordinator::start_with(profile, &targets)?;
        let (gateway, web) = (ports::free(), ports::free());
        let section = format!(
            "[[gateway]]\nlisten = {gateway}\nupstream = \"http://127.0.0.1:{web}\"\nroutes = [\"POST /reviews/*\"]"
        );
        let databases = [
            (&mariadb, "mode = \"auto\""),
            (&postgres, &format!("outbox = true\n{}", super::flash_sale::DECLARATION)),
        ]
        .map(|(database, keys)| Section::read_checked(database, keys));
        let proxy = Proxy::launch(profile, Some(&coordinator.grpc()), &databases, &section)?;
        for (installation, database) in installations.iter().zip([&mariadb, &postgres]) {
            let ports = format!("port {}, proxied on port {}", database.port(), proxy.port(database.kind()));
            output::event(&installation.to_string(), &ports);
        }
        output::event("atone-tc", &format!("the coordinator, with its HTTP API at {}", coordinator.url()));
        output::note("The shop's services use ordinary drivers, and connect only to the proxy's ports.");
        Ok(Self { mariadb, postgres, coordinator, proxy, target, gateway, web, cli })
    }

    /// The proxy's ports for MariaDB and PostgreSQL.
    pub fn proxy_ports(&self) -> [u16; 2] {
        KINDS.map(|kind| self.proxy.port(kind))
    }
}

/// The profile that built this program, so that Atone shares its compiled dependencies: `demo` under `cargo demo`, and
/// the debug profile under `cargo test`.
fn profile() -> Profile {
    let in_demo_dir =
        std::env::current_exe().is_ok_and(|exe| exe.parent().is_some_and(|dir| dir.ends_with("demo")));
    if in_demo_dir { Profile::Demo } else { Profile::Debug }
}
