//! The demo's servers: the distribution's MariaDB and PostgreSQL, a coordinator and a proxy.

use super::output;
use super::services::TIMEOUT_MS;
use atone_tests::install::Installation;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::target::Target;
use atone_tests::servers::{Coordinator, Database, Durability, Kind, Proxy, ports, temp_dir};
use atone_tests::{Context, Result, install};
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
    pub(crate) fn start() -> Result<Self> {
        output::section("Setup");
        temp_dir::use_disk();
        let profile = Profile::for_demo();
        let (installations, cli) = install_and_build(profile)?;
        install::step("starting private servers in a temporary directory");
        let [mariadb, postgres] = Database::each(KINDS, |kind| Database::start_with(kind, Durability::Full))?;
        let target = Target::start().or_fail("starting the payment service")?;
        let targets = target.section("payments", "") + &target.section("events", "");
        let coordinator = Coordinator::start_with(profile, &targets)?;
        let (gateway, web) = (ports::free(), ports::free());
        let section = format!(
            "[[gateway]]\nlisten = {gateway}\nupstream = \"http://127.0.0.1:{web}\"\ntimeout_ms = {TIMEOUT_MS}\nroutes = [\"POST /reviews/*\"]"
        );
        let databases = [
            (&mariadb, "mode = \"auto\""),
            (&postgres, &format!("outbox = true\n{}", super::flash_sale::DECLARATION)),
        ]
        .map(|(database, keys)| Section::of(database, keys));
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
    pub(crate) fn proxy_ports(&self) -> [u16; 2] {
        KINDS.map(|kind| self.proxy.port(kind))
    }
}

/// Installs the servers while Atone is built. Returns them, and the path of `atone`.
fn install_and_build(profile: Profile) -> Result<([Installation; 2], PathBuf)> {
    install::step("building atone-proxy, atone-tc and atone");
    let build = std::thread::spawn(move || binaries(profile));
    let installations = KINDS.map(install::server);
    // The build goes on, because the next attempt needs it too.
    if let Some(Err(failure)) = installations.iter().find(|installation| installation.is_err())
        && !build.is_finished()
    {
        eprintln!("{failure}\nYou can do that while the build finishes.");
    }
    let cli = build.join().ok().or_fail("the build has panicked")??.atone;
    let [mariadb, postgres] = installations;
    Ok(([mariadb?, postgres?], cli))
}
