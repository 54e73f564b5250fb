//! The command line.

use crate::links::Delay;
use crate::setup::{AtoneClient, BESIDE, SeataStore, Setup, System};
use atone_tests::servers::{Kind, binaries::Profile};
use atone_tests::{Context, Failure, Result};
use std::{fmt, str::FromStr, time::Duration};

pub(crate) const USAGE: &str = "usage: cargo bench --bench comparison -- [PART...] [OPTION...]

parts (default: all)
  seata     transactions per second of the same JDBC statements in each mode
  cpu       CPU time of the database and the proxy for one UPDATE by key
  tables    CPU time of a PostgreSQL branch among many tables
  modes     latency and rate of messages, and rate of sagas
  backlog   rate at which 10,000 and 100,000 waiting messages are delivered

options
  --cells LIST    for seata: SERVER:WORKLOAD:CLIENTS, such as mysql:update:16,postgres:hot:64
                  workloads: tpcc, update, order (SELECT, UPDATE, INSERT), prepared (order, prepared on a MySQL server),
                  hot (one row), rollback, call (order on one row, with 20 ms between the branches), counter (call, on a counter)
  --delay MS      for seata: added to each round trip on every link; Atone then has three coordinators
  --modes LIST    for seata: see below; default: all but atone-xa, and with --delay also
                  xa-relay-beside, atone-beside and atone-java-beside
  --store SERVER  for the mode seata-db: the kind of server that holds Seata's tables; default: that of the first cell
  --plans         for seata, on PostgreSQL: also count the statements and plans, which slows the servers down
  --servers LIST  for cpu, modes and backlog: mysql, mariadb, postgres, postgres15; default: mysql,postgres
  --seconds N     length of one measurement (3)
  --rounds N      interleaved rounds (3)
  --warm FACTOR   scales the JVMs' warm-up (1)
  --tables N      for tables (10000)
  --binaries DIR  use atone-proxy, atone-tc and atone from DIR, and build nothing

modes
  local           local transactions only
  xa              plain XA, without a proxy or a log
  xa-relay        plain XA through a relay that only copies bytes
  seata           Seata with its file store, which does not wait for the disk
  seata-sync      Seata with its file store, flushed at each write
  seata-db        Seata with its database store, on a further database server
  seata-on-atone  Seata's client and one atone-tc
  atone           tagged statements
  atone-session   atone_join; in tpcc, atone_join_local
  atone-java      the Java package's AtoneDataSource
  atone-xa        tagged statements with mode = \"xa\"; cannot run together with the three modes above
  MODE-beside     with --delay, for xa-relay and the four modes above: no delay between the application and the relay or proxy";

const CELLS: &str = "mysql:tpcc:8,postgres:tpcc:8,mysql:update:1,mysql:update:16,mysql:order:16,mysql:prepared:16,mysql:hot:64,mysql:rollback:16,\
    mysql:call:32,mysql:counter:32,postgres:update:16,postgres:order:16,postgres:rollback:16,postgres15:order:16";
const SERVERS: [(&str, Kind); 4] =
    [("mysql", Kind::MySql), ("mariadb", Kind::Maria), ("postgres", Kind::Pg18), ("postgres15", Kind::Pg15)];
const MODES: &str =
    "local,xa,xa-relay,seata,seata-sync,seata-db,seata-on-atone,atone,atone-session,atone-java";
/// The further default modes with `--delay`.
const MODES_BESIDE: &str = "xa-relay-beside,atone-beside,atone-java-beside";
const WORKLOADS: [(&str, Workload); 8] = [
    ("tpcc", Workload::Tpcc),
    ("prepared", Workload::Prepared),
    ("call", Workload::Call),
    ("counter", Workload::Counter),
    ("update", Workload::Update),
    ("order", Workload::Order),
    ("hot", Workload::Hot),
    ("rollback", Workload::Rollback),
];
const PARTS: [(&str, Part); 5] = [
    ("seata", Part::Seata),
    ("cpu", Part::Cpu),
    ("tables", Part::Tables),
    ("modes", Part::Modes),
    ("backlog", Part::Backlog),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Seata,
    Cpu,
    Tables,
    Modes,
    Backlog,
}

/// `Bench.java` defines these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Workload {
    Tpcc,
    Update,
    Order,
    Hot,
    Rollback,
    Prepared,
    Call,
    Counter,
}

/// One row of the comparison with Seata.
#[derive(Clone, Copy)]
pub(crate) struct Cell {
    pub kind: Kind,
    pub workload: Workload,
    pub clients: u32,
}

impl Cell {
    /// The name of its pair of connection pools.
    pub(crate) fn pools(&self) -> String {
        format!("{:?}{}", self.kind, if self.workload == Workload::Prepared { "Prepared" } else { "" })
    }

    fn parse(text: &str) -> Result<Self> {
        let [server, workload, clients] = text.split(':').collect::<Vec<_>>()[..] else {
            return Err(Failure::new(format!("the cell {text} is not SERVER:WORKLOAD:CLIENTS")));
        };
        Ok(Self {
            kind: one_of(&SERVERS, server)?,
            workload: one_of(&WORKLOADS, workload)?,
            clients: positive(clients)?,
        })
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {:?}, {} clients", self.kind, self.workload, self.clients)
    }
}

pub(crate) struct Options {
    pub parts: Vec<Part>,
    pub cells: Vec<Cell>,
    pub modes: Vec<Setup>,
    store: Option<Kind>,
    pub servers: Vec<Kind>,
    pub seconds: f64,
    pub rounds: usize,
    pub warm: f64,
    pub delay: Delay,
    pub counts_plans: bool,
    pub tables: u32,
    pub profile: Profile,
}

impl Options {
    pub(crate) fn parse(args: &[String]) -> Result<Self> {
        let mut options = Self {
            parts: Vec::new(),
            cells: list(CELLS, Cell::parse)?,
            modes: Vec::new(),
            store: None,
            servers: vec![Kind::MySql, Kind::Pg18],
            seconds: 3.0,
            rounds: 3,
            warm: 1.0,
            delay: Delay::default(),
            counts_plans: false,
            tables: 10_000,
            profile: Profile::OWN,
        };
        let mut args = args.iter().map(String::as_str);
        while let Some(arg) = args.next() {
            // `cargo bench` appends `--bench`.
            let mut value =
                || args.next().filter(|value| *value != "--bench").or_fail(format!("{arg} needs a value"));
            match arg {
                "--bench" => {}
                "--plans" => options.counts_plans = true,
                "--cells" => options.cells = list(value()?, Cell::parse)?,
                "--modes" => options.modes = list(value()?, parse_mode)?,
                "--store" => options.store = Some(one_of(&SERVERS, value()?)?),
                "--servers" => options.servers = list(value()?, |server| one_of(&SERVERS, server))?,
                "--seconds" => options.seconds = positive(value()?)?,
                "--rounds" => options.rounds = positive(value()?)?,
                "--delay" => {
                    options.delay =
                        Delay(Duration::try_from_secs_f64(positive::<f64>(value()?)? / 1e3).or_fail(arg)?)
                }
                "--warm" => options.warm = positive(value()?)?,
                "--tables" => options.tables = positive(value()?)?,
                "--binaries" => options.profile = Profile::prebuilt(value()?),
                _ if arg.starts_with('-') => {
                    return Err(Failure::new(format!("unknown option {arg}\n\n{USAGE}")));
                }
                _ => options.parts.push(one_of(&PARTS, arg)?),
            }
        }
        if options.parts.is_empty() {
            options.parts = PARTS.map(|(_, part)| part).to_vec();
        }
        if options.modes.is_empty() {
            options.modes = list(MODES, parse_mode)?;
            if !options.delay.0.is_zero() {
                options.modes.extend(list(MODES_BESIDE, parse_mode)?);
            }
        }
        if options.counts_plans && !options.cells.iter().all(|cell| cell.kind.is_postgres()) {
            return Err(Failure::new("--plans needs --cells with only PostgreSQL"));
        }
        options.check_modes()?;
        Ok(options)
    }

    fn check_modes(&self) -> Result<()> {
        for (at, mode) in self.modes.iter().enumerate() {
            if self.modes[..at].contains(mode) {
                return Err(Failure::new(format!("--modes lists {mode} twice")));
            }
            if mode.is_beside && self.delay.0.is_zero() {
                return Err(Failure::new(format!("{mode} needs --delay")));
            }
            let needs_at_mode = matches!(mode.system, System::Atone(client) if client != AtoneClient::XaTags);
            if needs_at_mode && self.runs(System::Atone(AtoneClient::XaTags)) {
                return Err(Failure::new(format!("atone-xa cannot run together with {mode}")));
            }
        }
        if self.store.is_some() && !self.runs(System::Seata(SeataStore::Database)) {
            return Err(Failure::new("--store needs the mode seata-db"));
        }
        Ok(())
    }

    pub(crate) fn runs(&self, system: System) -> bool {
        self.modes.iter().any(|mode| mode.system == system)
    }

    /// The kind of server that holds Seata's database store.
    pub(crate) fn store(&self) -> Kind {
        self.store.unwrap_or(self.cells[0].kind)
    }

    pub(crate) fn starts_seata(&self) -> bool {
        self.parts.contains(&Part::Seata) && self.modes.iter().any(|mode| mode.system.uses_seata_client())
    }
}

fn parse_mode(text: &str) -> Result<Setup> {
    let name = text.strip_suffix(BESIDE).unwrap_or(text);
    let system = one_of(&System::ALL.map(|system| (system.name(), system)), name)?;
    let is_beside = text.ends_with(BESIDE);
    if is_beside && !system.is_proxied() {
        return Err(Failure::new(format!("{text} is not a mode: {name} has no proxy or relay")));
    }
    Ok(Setup { system, is_beside })
}

fn list<T>(text: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
    text.split(',').map(parse).collect()
}

fn one_of<T: Copy>(known: &[(&str, T)], text: &str) -> Result<T> {
    let names: Vec<&str> = known.iter().map(|(name, _)| *name).collect();
    let found = known.iter().find(|(name, _)| *name == text).map(|(_, value)| *value);
    found.or_fail(format!("{text} is not one of {}", names.join(", ")))
}

fn positive<T: FromStr + PartialOrd + Default>(text: &str) -> Result<T> {
    text.parse()
        .ok()
        .filter(|number| *number > T::default())
        .or_fail(format!("{text} is not a positive number"))
}
