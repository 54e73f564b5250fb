//! Runs a coordinator or a proxy, which a test can kill and restart in place.

use super::binaries::{Profile, binaries};
use super::database::{Database, Kind};
use super::forwarder::Forwarder;
use super::network::{Host, Inside};
use super::ports;
use super::process::Process;
use super::temp_dir::TempDir;
use crate::api::Api;
use crate::{Context, Result};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// One of Atone's programs with its configuration.
struct Service {
    name: &'static str,
    program: PathBuf,
    /// The planted bug to enable, or empty.
    bug: &'static str,
    /// Further environment variables.
    env: &'static [(&'static str, &'static str)],
    /// Its network namespace, if it has its own.
    inside: Option<Inside>,
    process: Option<Process>,
    dir: TempDir,
}

impl Service {
    fn start(
        name: &'static str,
        profile: Profile,
        program: PathBuf,
        config: &dyn Fn(&TempDir) -> String,
    ) -> Result<Self> {
        Self::start_in(None, name, profile, program, config)
    }

    fn start_in(
        inside: Option<Inside>,
        name: &'static str,
        profile: Profile,
        program: PathBuf,
        config: &dyn Fn(&TempDir) -> String,
    ) -> Result<Self> {
        let bug = match profile {
            Profile::Planted(bug) => bug,
            Profile::Debug
            | Profile::Demo
            | Profile::Release
            | Profile::Previous(_)
            | Profile::Prebuilt(_) => "",
        };
        let dir = TempDir::new(name)?;
        let file = dir.join("config.toml");
        std::fs::write(&file, config(&dir)).or_fail(file.display())?;
        let mut service = Self { name, program, bug, env: &[], inside, process: None, dir };
        service.restart("")?;
        Ok(service)
    }

    /// Kills the process and starts it with the same configuration and these failpoints.
    fn restart(&mut self, failpoints: &str) -> Result<()> {
        self.process = None;
        let mut command =
            self.inside.map_or_else(|| Command::new(&self.program), |inside| inside.command(&self.program));
        command.arg("--config").arg(self.dir.join("config.toml"));
        command.env("ATONE_FAILPOINT", failpoints).env_remove("ATONE_SERVER");
        command.env("ATONE_PLANTED_BUG", self.bug).envs(self.env.iter().copied());
        let log = self.dir.join("log");
        let ready = |log: &str| log.matches(&format!("{} ready", self.name)).count();
        let before = ready(&std::fs::read_to_string(&log).unwrap_or_default());
        let mut process = Process::start(self.name, &mut command, &log)?;
        let text = || std::fs::read(&log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        process.until("its ready line", || (ready(&text().ok()?) > before).then_some(()))?;
        self.process = Some(process);
        Ok(())
    }

    fn process(&mut self) -> Result<&mut Process> {
        self.process.as_mut().or_fail(format!("{} was killed and not started again", self.name))
    }

    fn kill9(&mut self) {
        self.process = None;
    }
}

/// The methods that `Coordinator` and `Proxy` share.
macro_rules! common {
    ($type:ty) => {
        impl $type {
            /// Its configuration file.
            pub fn config(&self) -> PathBuf {
                self.0.dir.join("config.toml")
            }

            /// Kills it with SIGKILL. It keeps its directory and ports.
            pub fn kill9(&mut self) {
                self.0.kill9();
            }

            /// Restarts it with the same ports and directory, without failpoints.
            pub fn restart(&mut self) -> Result<()> {
                self.0.restart("")
            }

            /// Restarts it with these failpoints (`name=abort@2;name=pause:500`).
            pub fn restart_with(&mut self, failpoints: &str) -> Result<()> {
                self.0.restart(failpoints)
            }

            /// Restarts it with a failpoint that holds tasks between [`Self::hold`] and [`Self::release`].
            pub fn restart_with_hold_at(&mut self, failpoint: &str) -> Result<()> {
                self.restart_with(&format!("{failpoint}=hold:{}", self.0.dir.join("hold").display()))
            }

            /// Holds the tasks that reach the failpoint from now on.
            pub fn hold(&self) {
                std::fs::write(self.0.dir.join("hold"), "").expect("a writable directory");
            }

            /// Waits until this many tasks have been held.
            pub async fn await_held(&mut self, tasks: usize) {
                crate::wait::until("the tasks are held", async || {
                    let held = self.log().matches(": held").count();
                    if held >= tasks { Ok(()) } else { Err(held) }
                })
                .await;
            }

            /// Lets the held tasks go on.
            pub fn release(&self) {
                std::fs::remove_file(self.0.dir.join("hold")).expect("tasks are held");
            }

            /// Waits until it exits by itself, as it does at a failpoint.
            pub fn wait_for_end(&mut self) -> Result<std::process::ExitStatus> {
                self.0.process()?.wait_for_end()
            }

            /// Whether it has exited by itself.
            pub fn has_ended(&mut self) -> bool {
                self.0.process().is_ok_and(|process| process.exit_status().is_some())
            }

            /// Sends SIGTERM and waits for the exit.
            pub fn stop(&mut self) -> Result<std::process::ExitStatus> {
                self.0.process()?.stop()
            }

            /// Stops it and starts this program in its place.
            pub fn replace(&mut self, program: PathBuf) -> Result<()> {
                self.stop()?;
                self.0.program = program;
                self.restart()
            }

            /// Replaces a text in its configuration, and sends SIGHUP.
            pub fn reload_with(&mut self, old: &str, new: &str) -> Result<()> {
                let file = self.0.dir.join("config.toml");
                let text = std::fs::read_to_string(&file).or_fail(file.display())?;
                std::fs::write(&file, text.replace(old, new)).or_fail(file.display())?;
                crate::install::run(Command::new("sh").args(["-c", "kill -HUP $0", &self.pid()?.to_string()]))
                    .map(drop)
            }

            /// Its process id.
            pub fn pid(&mut self) -> Result<u32> {
                Ok(self.0.process()?.pid())
            }

            /// Its output so far.
            pub fn log(&mut self) -> String {
                self.0.process().map(|process| process.log()).unwrap_or_default()
            }
        }
    };
}

/// A running `atone-tc`, with its advertised gRPC address and its HTTP address.
pub struct Coordinator(Service, String, String);

/// The ports of a node that has its own IP address.
const OWN: (u16, u16) = (8091, 7091);

common!(Coordinator);

impl Coordinator {
    /// Starts one with an empty data directory.
    pub fn start(profile: Profile) -> Result<Self> {
        Self::start_with(profile, "")
    }

    /// Starts one with this text appended to its configuration.
    pub fn start_with(profile: Profile, more: &str) -> Result<Self> {
        let (grpc, http) = (ports::free(), ports::free());
        let service = Service::start("atone-tc", profile, binaries(profile)?.coordinator, &|dir| {
            format!(
                "listen = \"127.0.0.1:{grpc}\"\nhttp = \"127.0.0.1:{http}\"\ndata_dir = \"{}\"\n{more}",
                dir.join("data").display()
            )
        })?;
        Ok(Self(service, loopback(grpc), loopback(http)))
    }

    /// Starts a node that waits to join a cluster. All traffic to it passes through the returned forwarder.
    pub fn joining(profile: Profile, data: Option<&Path>) -> Result<(Self, Forwarder)> {
        Self::joining_with(profile, data, "")
    }

    /// Like `joining`, with this text appended to its configuration.
    pub fn joining_with(profile: Profile, data: Option<&Path>, more: &str) -> Result<(Self, Forwarder)> {
        let (grpc, http) = (ports::free(), ports::free());
        let way = Forwarder::to(grpc)?;
        let advertise = format!("advertise = \"{}\"\n{more}", loopback(way.port()));
        let service = join(None, profile, data, &loopback(grpc), &loopback(http), &advertise)?;
        Ok((Self(service, loopback(way.port()), loopback(http)), way))
    }

    /// Starts a node that waits to join a cluster. `relay` gets its port, and returns the one that others use.
    pub fn joining_behind(profile: Profile, relay: impl FnOnce(u16) -> u16) -> Result<Self> {
        let (grpc, http) = (ports::free(), loopback(ports::free()));
        let advertised = loopback(relay(grpc));
        let service =
            join(None, profile, None, &loopback(grpc), &http, &format!("advertise = \"{advertised}\""))?;
        Ok(Self(service, advertised, http))
    }

    /// Starts a node on its own host that waits to join a cluster. `more` is appended to its configuration.
    pub fn joining_on(host: &Host, profile: Profile, data: Option<&Path>, more: &str) -> Result<Self> {
        let at = |port| format!("{}:{port}", host.address());
        let (grpc, http) = (at(OWN.0), at(OWN.1));
        // The network is private to this test.
        let service =
            join(Some(host.inside()), profile, data, &grpc, &http, &format!("insecure = true\n{more}"))?;
        Ok(Self(service, grpc, http))
    }

    /// The address for proxies.
    pub fn grpc(&self) -> String {
        self.1.clone()
    }

    /// Its HTTP API.
    pub fn api(&self) -> Api {
        Api::at(&self.2)
    }

    /// Its default data directory.
    pub fn data(&self) -> PathBuf {
        self.0.dir.join("data")
    }

    /// The URL of its HTTP API, for the CLI.
    pub fn url(&self) -> String {
        format!("http://{}", self.2)
    }
}

fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn join(
    inside: Option<Inside>,
    profile: Profile,
    data: Option<&Path>,
    grpc: &str,
    http: &str,
    more: &str,
) -> Result<Service> {
    Service::start_in(inside, "atone-tc", profile, binaries(profile)?.coordinator, &|dir| {
        let data = data.map_or_else(|| dir.join("data"), Path::to_owned);
        let data = data.display();
        format!("join = true\nlisten = \"{grpc}\"\nhttp = \"{http}\"\ndata_dir = \"{data}\"\n{more}")
    })
}

/// A running `atone-proxy`.
pub struct Proxy(Service, Listeners);

common!(Proxy);

/// The ports of a proxy.
#[derive(Clone, Debug)]
struct Listeners {
    databases: BTreeMap<String, u16>,
    http: u16,
    coordinator_http: u16,
}

impl Listeners {
    fn new(databases: &[Section]) -> Self {
        let databases = databases.iter().map(|section| (section.name.clone(), ports::free())).collect();
        Self { databases, http: ports::free(), coordinator_http: ports::free() }
    }
}

/// What a debug proxy knows of a query's text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outline {
    /// All that it can read, as in a release.
    Parsed,
    /// Nothing: the outline of every query that names a table is `Unknown`. Writes keep theirs.
    Blind,
}

/// A `[[database]]` section, without its `listen`.
pub struct Section {
    name: String,
    url: String,
    keys: String,
}

impl Section {
    /// `keys` holds further lines.
    pub fn new(name: &str, url: &str, keys: &str) -> Self {
        Self { name: name.to_owned(), url: url.to_owned(), keys: keys.to_owned() }
    }

    /// The section of this server. `keys` holds further lines.
    pub fn of(database: &Database, keys: &str) -> Self {
        Self::new(database.kind().resource(), &database.url(), keys)
    }
}

/// Runs `atone-proxy --check` on these sections. The report is an error if a check fails.
pub fn doctor(databases: &[Section]) -> std::result::Result<String, String> {
    let dir = TempDir::new("doctor").expect("a directory");
    let file = dir.join("config.toml");
    std::fs::write(&file, toml(&dir, None, databases, &Listeners::new(databases))).expect("a writable file");
    let program = binaries(Profile::Debug).expect("the proxy builds").proxy;
    let output =
        Command::new(program).arg("--check").arg("--config").arg(file).output().expect("the proxy runs");
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(report) } else { Err(report) }
}

impl Proxy {
    /// Starts a proxy for these databases. `coordinator` is a comma-separated address list. Without it, the proxy
    /// embeds a coordinator.
    pub fn start(profile: Profile, coordinator: Option<&str>, databases: &[&Database]) -> Result<Self> {
        Self::start_with(profile, coordinator, databases, "")
    }

    /// Starts one with this text appended to its configuration.
    pub fn start_with(
        profile: Profile,
        coordinator: Option<&str>,
        databases: &[&Database],
        more: &str,
    ) -> Result<Self> {
        let databases: Vec<_> = databases.iter().map(|d| (d.kind(), d.port())).collect();
        Self::start_at(profile, coordinator, &databases, more)
    }

    /// Starts a proxy for databases of these kinds on these ports.
    pub fn start_at(
        profile: Profile,
        coordinator: Option<&str>,
        databases: &[(Kind, u16)],
        more: &str,
    ) -> Result<Self> {
        let section =
            |&(kind, port): &(Kind, u16)| Section::new(kind.resource(), &Database::url_at(kind, port), "");
        Self::launch(profile, coordinator, &databases.iter().map(section).collect::<Vec<_>>(), more)
    }

    /// Starts a debug proxy with these `[[database]]` sections.
    pub fn serving(coordinator: Option<&Coordinator>, databases: &[Section]) -> Result<Self> {
        Self::launch(Profile::Debug, coordinator.map(Coordinator::grpc).as_deref(), databases, "")
    }

    /// Starts a proxy with these `[[database]]` sections, and this text appended to its configuration.
    pub fn launch(
        profile: Profile,
        coordinator: Option<&str>,
        databases: &[Section],
        more: &str,
    ) -> Result<Self> {
        let listeners = Listeners::new(databases);
        let program = binaries(profile)?.proxy;
        let is_foreign = matches!(profile, Profile::Previous(_) | Profile::Prebuilt(_));
        let defaults = if is_foreign { safe_defaults_for(&program)? } else { "" };
        let service = Service::start("atone-proxy", profile, program, &|dir| {
            defaults.to_owned() + &toml(dir, coordinator, databases, &listeners) + "\n" + more
        })?;
        Ok(Self(service, listeners))
    }

    /// Starts a proxy with an embedded coordinator by a script, which gets the arguments of `atone-proxy` and runs
    /// `program` under a tool.
    pub fn launch_by(script: PathBuf, program: &Path, databases: &[Section], more: &str) -> Result<Self> {
        let defaults = safe_defaults_for(program)?;
        let listeners = Listeners::new(databases);
        let service = Service::start("atone-proxy", Profile::Release, script, &|dir| {
            defaults.to_owned() + &toml(dir, None, databases, &listeners) + "\n" + more
        })?;
        Ok(Self(service, listeners))
    }

    /// Restarts it with a short default lock wait, for tests that expect timeouts. A session that must not time out sets its own.
    pub fn shorten_lock_wait(&mut self) -> Result<()> {
        self.add_top_level_key(&format!("lock_wait_timeout_ms = {}", crate::wait::SHORT_LOCK_WAIT_MS))?;
        self.restart()
    }

    /// Adds a line to the start of its configuration, for its next start.
    pub fn add_top_level_key(&mut self, line: &str) -> Result<()> {
        let text = std::fs::read_to_string(self.config()).or_fail("the configuration")?;
        std::fs::write(self.config(), format!("{line}\n{text}")).or_fail("the configuration")
    }

    /// Like [`Self::shorten_lock_wait`], and without reservations. Statements then meet global locks at their commit, as after a failover.
    pub fn lose_reservations(&mut self) -> Result<()> {
        self.shorten_lock_wait()?;
        self.restart_with("proxy.reserve=fail")
    }

    /// Gives a new proxy this outline. A blind one needs a restart.
    pub fn set_outline(&mut self, outline: Outline) -> Result<()> {
        if outline == Outline::Parsed {
            return Ok(());
        }
        // After a kill, the first global write would wait for the old leases.
        self.stop()?;
        self.0.env = &[("ATONE_BLIND_OUTLINE", "1")];
        self.restart()
    }

    /// How many statements with an unknown part it has counted for this kind of database.
    pub fn unknown_statements(&self, kind: Kind) -> Result<u64> {
        let database = kind.resource();
        self.http().counter(&format!("atone_proxy_unknown_statements_total{{database=\"{database}\"}}"))
    }

    /// Restarts a proxy that embeds its coordinator, with other sections for the same databases.
    pub fn reconfigure(&mut self, databases: &[Section]) -> Result<()> {
        let config = self.config();
        let text = toml(&self.0.dir, None, databases, &self.1);
        std::fs::write(&config, text).or_fail(config.display())?;
        self.restart()
    }

    /// Its listening port for this kind of database.
    pub fn port(&self, kind: Kind) -> u16 {
        self.port_of(kind.resource())
    }

    /// Its listening port for the database of this name.
    pub fn port_of(&self, name: &str) -> u16 {
        *self.1.databases.get(name).expect(crate::tier::NEEDS_EXTENDED)
    }

    /// Restarts it so that its resident memory follows its allocations. By default, that also depends on whether the
    /// kernel has huge pages to give, and on when the allocator returns free pages.
    pub fn restart_to_measure_memory(&mut self) -> Result<()> {
        self.0.env = &[("MIMALLOC_ALLOW_THP", "0"), ("MIMALLOC_PURGE_DELAY", "0")];
        self.restart()
    }

    /// The most memory that it has used since [`Self::reset_peak_memory`], in bytes.
    pub fn peak_memory(&mut self) -> Result<usize> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()?)).or_fail("status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
        Ok(line.unwrap_or_default().trim().parse::<usize>().or_fail("VmHWM")? << 10)
    }

    /// Sets its peak memory to its current memory, and returns that.
    pub fn reset_peak_memory(&mut self) -> Result<usize> {
        std::fs::write(format!("/proc/{}/clear_refs", self.pid()?), "5").or_fail("clear_refs")?;
        self.peak_memory()
    }

    /// Its own HTTP port: health and metrics.
    pub fn http(&self) -> Api {
        Api::new(self.1.http)
    }

    /// The API of its embedded coordinator.
    pub fn coordinator_api(&self) -> Api {
        Api::new(self.1.coordinator_http)
    }
}

/// The line that gives a proxy of 0.7.0 today's defaults. Only that release lists the flag in its help.
fn safe_defaults_for(proxy: &Path) -> Result<&'static str> {
    let help = crate::install::run(Command::new(proxy).arg("--help"))?;
    Ok(if help.contains("--defaults") { "defaults = \"0.7\"\n" } else { "" })
}

fn toml(dir: &TempDir, coordinator: Option<&str>, databases: &[Section], listeners: &Listeners) -> String {
    let mut text = format!("data_dir = \"{}\"\n", dir.join("data").display());
    text += &format!("http = \"127.0.0.1:{}\"\n", listeners.http);
    text += &match coordinator {
        Some(addresses) => format!("coordinators = [\"{}\"]\n", addresses.replace(',', "\", \"")),
        None => format!("coordinator_http = \"127.0.0.1:{}\"\n", listeners.coordinator_http),
    };
    for Section { name, url, keys } in databases {
        let port = listeners.databases[name];
        let _ = write!(
            text,
            "\n[[database]]\nname = \"{name}\"\nlisten = \"127.0.0.1:{port}\"\nurl = \"{url}\"\n"
        );
        text.extend(keys.lines().map(|line| format!("{line}\n")));
    }
    text
}
