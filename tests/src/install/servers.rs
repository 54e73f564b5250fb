//! Finds the database servers, and installs those that are missing.
//!
//! MariaDB and the older PostgreSQL are the distribution's: root installs them, and other users unpack them into the cache. Debian 12 has no MySQL and no PostgreSQL 18, so those come from
//! conda-forge. MariaDB 11.8 and PgBouncer come from Debian 13. An environment variable can name an existing installation
//! instead. No system service is started.

use super::debian::{self, Source, Unpacker};
use super::missing::{self, Software};
use super::{apt, cache, find, is_root, lock, program, remove_dir, run, step};
use crate::servers::{Kind, Release};
use crate::{Context, Failure, Result};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::{env, fmt, fs};

/// Debian's packages read this file before they create a PostgreSQL cluster.
const NO_CLUSTER: &str = "/etc/postgresql-common/createcluster.d/atone-tests.conf";

/// These have the programs without a system service.
const MARIADB_PACKAGES: [&str; 2] = ["mariadb-server-core", "mariadb-client-core"];
const POSTGRES_MAJORS: RangeInclusive<u32> = 15..=25;

/// The programs of one database server.
#[derive(Clone)]
pub struct Installation {
    product: &'static str,
    /// For example `10.11.6`.
    pub version: String,
    /// `mysqld`, `mariadbd` or `postgres`.
    pub server: PathBuf,
    /// `mysql`, `mariadb` or `psql`.
    pub client: PathBuf,
}

impl Installation {
    fn new(product: &'static str, server: PathBuf, client: PathBuf) -> Result<Self> {
        let text = run(Command::new(&server).arg("--version"))?;
        let word = text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit()));
        let word = word.or_fail(format!("{} --version printed no version: {text}", server.display()))?;
        let version = word.chars().take_while(|c| c.is_ascii_digit() || *c == '.').collect();
        Ok(Self { product, version, server, client })
    }

    fn postgres(bin: &Path) -> Result<Self> {
        Self::new("PostgreSQL", bin.join("postgres"), bin.join("psql"))
    }
}

impl fmt::Display for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.product, self.version)
    }
}

/// Finds or installs a server.
pub fn server(kind: Kind) -> Result<Installation> {
    static FOUND: Mutex<BTreeMap<Kind, Installation>> = Mutex::new(BTreeMap::new());
    let mut found = FOUND.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(installation) = found.get(&kind) {
        return Ok(installation.clone());
    }
    let installation = match kind {
        Kind::Maria => distribution_mariadb().map_err(|why| with_all_missing(&why))?,
        Kind::MySql => {
            let bin = conda_forge("mysql-9", "ATONE_MYSQL_BIN", &["mysql-server=9", "mysql-client=9"])?;
            Installation::new("MySQL", bin.join("mysqld"), bin.join("mysql"))?
        }
        Kind::Pg15 => {
            Installation::postgres(&distribution_postgres().map_err(|why| with_all_missing(&why))?)?
        }
        Kind::Pg18 => {
            Installation::postgres(&conda_forge("postgres-18", "ATONE_POSTGRES_18_BIN", &["postgresql=18"])?)?
        }
    };
    found.insert(kind, installation.clone());
    Ok(installation)
}

/// Finds or installs one of the further releases that the full tier tests.
pub fn release(release: Release) -> Result<Installation> {
    let mysql = |version: &str, variable| {
        let packages = [format!("mysql-server={version}"), format!("mysql-client={version}")];
        let bin = conda_forge(&format!("mysql-{version}"), variable, &[&packages[0], &packages[1]])?;
        Installation::new("MySQL", bin.join("mysqld"), bin.join("mysql"))
    };
    match release {
        Release::MySql80 => mysql("8.0", "ATONE_MYSQL_80_BIN"),
        Release::MySql84 => mysql("8.4", "ATONE_MYSQL_84_BIN"),
        Release::Maria118 => mariadb_11(),
    }
}

fn mariadb_11() -> Result<Installation> {
    if let Some(bin) = env::var_os("ATONE_MARIADB_118_BIN").map(PathBuf::from) {
        return Installation::new("MariaDB", bin.join("mariadbd"), bin.join("mariadb"));
    }
    // `mariadb-server` has the authentication plugins.
    unpack_mariadb("mariadb-11.8", Source::Trixie, &["mariadb-server"])
}

fn unpack_mariadb(name: &str, source: Source, alone: &[&str]) -> Result<Installation> {
    let directories =
        r#"--basedir="$usr" --lc-messages-dir="$usr/share/mariadb" --plugin-dir="$usr/lib/mysql/plugin""#;
    let usr = debian::unpack(name, source, |unpacker| {
        unpacker.extract(&MARIADB_PACKAGES, alone)?;
        let share = if unpacker.files("share/mariadb").is_ok() { "share/mariadb" } else { "share/mysql" };
        unpacker.wrap("sbin/mariadbd", &directories.replace("share/mariadb", share))?;
        ["bin/mariadb", "bin/my_print_defaults", "bin/resolveip"]
            .iter()
            .try_for_each(|path| unpacker.wrap(path, ""))
    })?;
    Installation::new("MariaDB", usr.join("sbin/mariadbd"), usr.join("bin/mariadb"))
}

/// Finds or installs PgBouncer. Installing the system's package would start a service.
pub fn pgbouncer() -> Result<PathBuf> {
    if let Some(program) = find("pgbouncer") {
        return Ok(program);
    }
    let libraries = ["libc6", "libcares2", "libevent-2.1-7t64", "libpam0g", "libssl3t64", "libsystemd0"];
    let usr = debian::unpack("pgbouncer", Source::Trixie, |unpacker| {
        unpacker.extract(&libraries, &["pgbouncer"])?;
        unpacker.wrap("sbin/pgbouncer", "")
    })?;
    Ok(usr.join("sbin/pgbouncer"))
}

/// Finds or installs Patroni and etcd. Returns their directory.
pub fn patroni() -> Result<PathBuf> {
    let bin = conda_forge("patroni", "ATONE_PATRONI_BIN", &["etcd", "python=3.12", "pip"])?;
    let _lock = lock("patroni")?;
    if !bin.join("patroni").is_file() {
        step("installing Patroni");
        let packages = ["patroni[etcd3]==4.1.6", "psycopg[binary]==3.3.11"];
        run(Command::new(bin.join("python")).args(["-m", "pip", "install", "--quiet"]).args(packages))?;
    }
    Ok(bin)
}

/// Finds or installs Helm.
pub fn helm() -> Result<PathBuf> {
    Ok(conda_forge("helm", "ATONE_HELM_BIN", &["kubernetes-helm"])?.join("helm"))
}

/// Finds or installs Java 8, the oldest release that the Java package supports.
pub fn java_8() -> Result<PathBuf> {
    Ok(conda_forge("java-8", "ATONE_JAVA8_BIN", &["openjdk=8"])?.join("java"))
}

/// The program directory that `variable` names, or else that of a conda environment in the cache.
fn conda_forge(name: &str, variable: &str, packages: &[&str]) -> Result<PathBuf> {
    if let Some(bin) = env::var_os(variable) {
        return Ok(bin.into());
    }
    // A conda environment cannot be renamed, so a marker file shows that it is complete.
    let prefix = cache().join(format!("conda-{name}"));
    let marker = prefix.join("atone-installed");
    let _lock = lock(name)?;
    if !marker.exists() {
        let installer = ["micromamba", "mamba", "conda"].into_iter().find_map(find).or_fail(format!(
            "the tests need {name}: put micromamba, mamba or conda on PATH to install it from conda-forge, \
             or set {variable} to the directory that holds its server and client programs"
        ))?;
        step(&format!("installing {} from conda-forge", packages.join(" ")));
        remove_dir(&prefix)?;
        let mut command = Command::new(installer);
        command.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]);
        run(command.arg("--prefix").arg(&prefix).args(packages))?;
        fs::write(&marker, "").or_fail(marker.display())?;
    }
    Ok(prefix.join("bin"))
}

/// Whether missing packages are installed in the system.
fn installs() -> bool {
    is_root() && find("apt-get").is_some()
}

/// Lists everything that the user must install, so that one command suffices.
fn with_all_missing(why: &Failure) -> Failure {
    let all = [
        (Software::MariaDb, has_mariadb()),
        (Software::Postgres, installed_postgres().is_some()),
        (Software::OpenSsl, find("openssl").is_some()),
    ];
    let missing =
        Vec::from_iter(all.into_iter().filter(|(_, is_there)| !is_there).map(|(software, _)| software));
    if missing.is_empty() { Failure::new(why.to_string()) } else { missing::failure(&missing, why) }
}

fn has_mariadb() -> bool {
    ["mariadbd", "mariadb", "mariadb-install-db"].into_iter().all(|name| find(name).is_some())
}

fn distribution_mariadb() -> Result<Installation> {
    if !has_mariadb() && !installs() {
        return unpack_mariadb("mariadb", Source::System, &[]);
    }
    Installation::new(
        "MariaDB",
        program("mariadbd", &MARIADB_PACKAGES)?,
        program("mariadb", &MARIADB_PACKAGES)?,
    )
}

fn distribution_postgres() -> Result<PathBuf> {
    let _lock = lock("apt")?;
    if let Some(bin) = installed_postgres() {
        return Ok(bin);
    }
    if !installs() {
        let usr = debian::unpack("postgresql", Source::System, unpack_postgres)?;
        return postgres_below(&usr).or_fail(format!("there is no postgres in {}", usr.display()));
    }
    apt_install_postgres()?;
    installed_postgres()
        .or_fail("PostgreSQL is not found: set ATONE_POSTGRES_BIN to the directory that holds `postgres`")
}

/// `ATONE_POSTGRES_BIN`, or the oldest supported version in the usual places, or else the one on PATH.
fn installed_postgres() -> Option<PathBuf> {
    let on_path = || Some(find("postgres")?.canonicalize().ok()?.parent()?.to_owned());
    env::var_os("ATONE_POSTGRES_BIN")
        .map(PathBuf::from)
        .or_else(|| {
            ["/usr", "/usr/local", "/opt/homebrew"]
                .iter()
                .find_map(|prefix| postgres_below(Path::new(prefix)))
        })
        .or_else(on_path)
}

/// In the places of Debian, Red Hat and Homebrew.
fn postgres_below(usr: &Path) -> Option<PathBuf> {
    let places = |major| {
        [
            format!("lib/postgresql/{major}/bin"),
            format!("pgsql-{major}/bin"),
            format!("opt/postgresql@{major}/bin"),
        ]
    };
    POSTGRES_MAJORS.flat_map(places).map(|bin| usr.join(bin)).find(|bin| bin.join("postgres").is_file())
}

fn unpack_postgres(unpacker: &Unpacker<'_>) -> Result<()> {
    let offered = unpacker.names("postgresql-")?;
    let major = POSTGRES_MAJORS.into_iter().find(|major| offered.contains(&format!("postgresql-{major}")));
    let major = major
        .or_fail("apt offers no such version. ATONE_POSTGRES_BIN can name the directory of another build")?;
    unpacker.extract(&[&format!("postgresql-{major}"), &format!("postgresql-client-{major}")], &[])?;
    unpacker
        .files(&format!("lib/postgresql/{major}/bin"))?
        .iter()
        .try_for_each(|path| unpacker.wrap(path, ""))
}

fn apt_install_postgres() -> Result<()> {
    let file = Path::new(NO_CLUSTER);
    fs::create_dir_all(file.parent().or_fail(NO_CLUSTER)?).or_fail(NO_CLUSTER)?;
    fs::write(file, "create_main_cluster = false\n").or_fail(NO_CLUSTER)?;
    let installed = apt::install(&["postgresql", "postgresql-client"]);
    fs::remove_file(file).or_fail(NO_CLUSTER)?;
    installed
}
