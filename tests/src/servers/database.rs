//! A private database server of any kind, with the accounts that the tests use.

use super::postgres::SHOP;
use super::process::Process;
use super::temp_dir::TempDir;
use super::{mysql, pool, ports, postgres};
use crate::install::{self, Installation};
use crate::{Context, Result, tier};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The proxy's service account. Tests also use it for set-up.
pub const SERVICE: (&str, &str) = ("service", "secret");

/// The application's account. It has all privileges on schemas whose names start with `shop`, and no others.
pub const APP: (&str, &str) = ("app", "app-password");

/// A database product and version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, PartialOrd, Ord)]
pub enum Kind {
    /// The distribution's MariaDB.
    Maria,
    /// MySQL 9.
    MySql,
    /// The distribution's PostgreSQL: version 15 on Debian 12, which the tests expect.
    Pg15,
    /// PostgreSQL 18.
    Pg18,
}

impl Kind {
    /// The kinds that speak the MySQL protocol.
    pub const MYSQL_FAMILY: [Self; 2] = [Self::MySql, Self::Maria];

    /// All PostgreSQL versions.
    pub const POSTGRES: [Self; 2] = [Self::Pg15, Self::Pg18];

    /// The PostgreSQL versions of the current tier: 15, and in the full tier also 18.
    pub fn postgres_versions() -> impl Iterator<Item = Self> + Clone {
        Self::POSTGRES.into_iter().take(tier::pick(1, Self::POSTGRES.len()))
    }

    /// MariaDB in the quick tier, MySQL in the extended tier, and both in the full tier.
    pub fn mysql_servers() -> Vec<Self> {
        match tier::current() {
            tier::Tier::Quick => vec![Self::Maria],
            tier::Tier::Extended => vec![Self::MySql],
            tier::Tier::Full => Self::MYSQL_FAMILY.to_vec(),
        }
    }

    /// Whether it speaks the PostgreSQL protocol.
    pub fn is_postgres(self) -> bool {
        Self::POSTGRES.contains(&self)
    }

    /// Its resource name in the tests' proxies.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Maria => "accounts",
            Self::MySql => "orders",
            Self::Pg15 => "ledger",
            Self::Pg18 => "archive",
        }
    }
}

/// A further release of a kind, for the full tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Release {
    /// MySQL 8.0.
    MySql80,
    /// MySQL 8.4.
    MySql84,
    /// MariaDB 11.8.
    Maria118,
}

impl Release {
    /// The kind that its servers report.
    pub fn kind(self) -> Kind {
        match self {
            Self::MySql80 | Self::MySql84 => Kind::MySql,
            Self::Maria118 => Kind::Maria,
        }
    }
}

/// Whether commits are flushed to disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// Commits are not flushed. This is enough unless the test kills the server.
    Lazy,
    /// A commit is flushed before the server acknowledges it.
    Full,
}

/// Everything that is needed to start, or restart, one server process.
pub(super) struct Launch {
    pub kind: Kind,
    pub installation: Installation,
    pub port: u16,
    pub durability: Durability,
    /// Extra command-line flags for MySQL and MariaDB, or `name=value` settings for PostgreSQL.
    pub options: Vec<String>,
    pub dir: TempDir,
}

impl Launch {
    /// Prepares a server with a new port and an empty directory.
    pub(crate) fn new(kind: Kind, durability: Durability, options: &[&str]) -> Result<Self> {
        Self::of(kind, install::server(kind)?, durability, options)
    }

    fn of(kind: Kind, installation: Installation, durability: Durability, options: &[&str]) -> Result<Self> {
        Ok(Self {
            kind,
            installation,
            port: ports::free(),
            durability,
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            dir: TempDir::new(&format!("{kind:?}").to_lowercase())?,
        })
    }

    /// Prepares another server of the same release, without options.
    fn sibling(&self) -> Result<Self> {
        Self::of(self.kind, self.installation.clone(), Durability::Lazy, &[])
    }

    /// The data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn spawn(&self) -> Result<Process> {
        if self.kind.is_postgres() { postgres::spawn(self) } else { mysql::spawn(self) }
    }

    /// Starts the server on a copy of this data directory, with these empty files added.
    fn start_from(self, data: &Path, files: &[&str]) -> Result<Server> {
        copy(data, &self.data())?;
        files.iter().try_for_each(|file| std::fs::write(self.data().join(file), "").or_fail(file))?;
        // This file holds MySQL's `server_uuid`. Each copy must generate its own.
        let _ = std::fs::remove_file(self.data().join("auto.cnf"));
        Ok(Server { process: self.spawn()?, launch: self })
    }

    /// Starts the server on a copy of the cached template, which is much faster than initialising a data directory.
    pub(crate) fn start(self) -> Result<Server> {
        let name = format!("template-{:?}-{}", self.kind, self.installation.version).to_lowercase();
        let template = install::once(&name, |cached| {
            install::step(&format!("initialising a data directory for {}", self.installation));
            // Not in the cache itself: the user that runs PostgreSQL may be unable to write there.
            let first = self.sibling()?;
            let dir = if self.kind.is_postgres() {
                postgres::initialise(first)?
            } else {
                mysql::initialise(first)?
            };
            copy(&dir.join("data"), &cached.join("data"))
        })?;
        self.start_from(&template.join("data"), &[])
    }
}

/// A server process with its files.
pub(super) struct Server {
    // Fields drop in order: the process must be gone before its directory is removed.
    process: Process,
    pub launch: Launch,
}

/// A running database server.
pub struct Database {
    /// `None` only during `drop`.
    server: Option<Server>,
    lease: Option<pool::Lease>,
}

impl Database {
    /// A server in its initial state, for the caller alone. It may come from the pool, and returns there when dropped.
    pub fn lease(kind: Kind) -> Result<Self> {
        let (server, lease) = pool::lease(kind)?;
        Ok(Self { server: Some(server), lease })
    }

    /// Starts a new server with lazy commits.
    pub fn start(kind: Kind) -> Result<Self> {
        Self::start_with(kind, Durability::Lazy)
    }

    /// Starts a new server.
    pub fn start_with(kind: Kind, durability: Durability) -> Result<Self> {
        Self::start_custom(kind, durability, &[])
    }

    /// Starts a new server with lazy commits and extra options: flags for MySQL and MariaDB (`--tls-version=`), or
    /// settings for PostgreSQL (`ssl=on`).
    pub fn start_with_options(kind: Kind, options: &[&str]) -> Result<Self> {
        Self::start_custom(kind, Durability::Lazy, options)
    }

    /// Starts a new server with this durability and extra options.
    pub fn start_custom(kind: Kind, durability: Durability, options: &[&str]) -> Result<Self> {
        Launch::new(kind, durability, options)?.start().map(Self::unpooled)
    }

    /// Starts a new server with durable commits on this port.
    pub fn start_on(kind: Kind, port: u16) -> Result<Self> {
        let launch = Launch { port, ..Launch::new(kind, Durability::Full, &[])? };
        // Another server there would pass the readiness check.
        ports::probe(port).or_fail(format!("{} cannot listen on port {port}", launch.installation))?;
        launch.start().map(Self::unpooled)
    }

    /// Starts a new server of another release, with lazy commits and extra flags.
    pub fn start_release(release: Release, options: &[&str]) -> Result<Self> {
        let launch = Launch::of(release.kind(), install::release(release)?, Durability::Lazy, options)?;
        launch.start().map(Self::unpooled)
    }

    /// Gets one server of each kind from `start`, in parallel.
    pub fn each<const N: usize>(
        kinds: [Kind; N],
        start: impl Fn(Kind) -> Result<Self> + Sync,
    ) -> Result<[Self; N]> {
        let start = &start;
        let started: Result<Vec<Self>> = std::thread::scope(|scope| {
            let threads = kinds.map(|kind| scope.spawn(move || start(kind)));
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        Ok(started?.try_into().unwrap_or_else(|_| unreachable!("one server per kind")))
    }

    fn unpooled(server: Server) -> Self {
        Self { server: Some(server), lease: None }
    }

    fn server(&self) -> &Server {
        self.server.as_ref().expect("present until dropped")
    }

    fn process(&mut self) -> &mut Process {
        &mut self.server.as_mut().expect("present until dropped").process
    }

    /// Its kind.
    pub fn kind(&self) -> Kind {
        self.server().launch.kind
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.server().launch.port
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.server().process.pid()
    }

    /// Kills it with SIGKILL. `restart` brings it back with what it had written.
    pub fn kill9(&mut self) {
        if self.kind().is_postgres() { self.process().kill9_with_children() } else { self.process().kill9() }
    }

    /// Kills it, if it runs, and starts it again with the same port and directory.
    pub fn restart(&mut self) -> Result<()> {
        self.kill9();
        self.respawn()
    }

    /// Shuts it down cleanly and starts it again.
    pub fn reboot(&mut self) -> Result<()> {
        self.stop()?;
        self.respawn()
    }

    /// Starts a second server on a copy of this server's data. This server restarts for the copy. Its later commits are
    /// missing from the copy, as they would be after a failover that loses them.
    pub fn fork(&mut self) -> Result<Self> {
        self.fork_with(&[], &[])
    }

    /// Like [`Self::fork`]. The copy gets these options, and these empty files in its data directory.
    pub fn fork_with(&mut self, options: &[&str], files: &[&str]) -> Result<Self> {
        self.stop()?;
        let mut launch = self.server().launch.sibling()?;
        launch.options.extend(options.iter().map(|option| (*option).to_owned()));
        let copy = launch.start_from(&self.server().launch.data(), files);
        self.respawn()?;
        copy.map(Self::unpooled)
    }

    fn stop(&mut self) -> Result<()> {
        // On SIGTERM, PostgreSQL would wait for its clients to disconnect.
        let signal = if self.kind().is_postgres() { "INT" } else { "TERM" };
        match self.process().stop_by(signal) {
            // MariaDB may wait forever for a connection that arrived during its shutdown. Its log is flushed by then.
            Err(_) if self.kind() == Kind::Maria && self.process().log().contains("did not exit") => {
                self.kill9();
                Ok(())
            }
            stopped => stopped.map(drop),
        }
    }

    fn respawn(&mut self) -> Result<()> {
        *self.process() = self.server().launch.spawn()?;
        Ok(())
    }

    /// Its directory. The data directory is `data` in it.
    pub fn dir(&self) -> &Path {
        self.server().launch.dir.path()
    }

    /// Its URL for a proxy's configuration, with the service account.
    pub fn url(&self) -> String {
        Self::url_at(self.kind(), self.port())
    }

    /// The URL of a server of this kind on any port.
    pub fn url_at(kind: Kind, port: u16) -> String {
        let (user, password) = SERVICE;
        match kind {
            Kind::Maria | Kind::MySql => format!("mysql://{user}:{password}@127.0.0.1:{port}"),
            Kind::Pg15 | Kind::Pg18 => format!("postgres://{user}:{password}@127.0.0.1:{port}/{SHOP}"),
        }
    }

    /// The vendor's command-line client, without arguments.
    pub fn client(&self) -> Command {
        Command::new(&self.server().launch.installation.client)
    }

    /// Another of the vendor's programs, such as `pgbench`.
    pub fn program(&self, name: &str) -> Command {
        Command::new(self.server().launch.installation.server.with_file_name(name))
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let (Some(server), Some(lease)) = (self.server.take(), self.lease.take()) {
            pool::release(server, lease);
        }
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    install::run(Command::new("cp").args(["-a", "--reflink=auto"]).arg(from).arg(to)).map(drop)
}
