//! Finds the database servers, and installs those that are missing.
//!
//! MariaDB and the older PostgreSQL are the distribution's. Debian 12 has no MySQL and no PostgreSQL 18, so those come from
//! conda-forge, unless an environment variable names an existing installation. No system service is started.

use super::{apt, cache, find, lock, program, remove_dir, run, step};
use crate::servers::Kind;
use crate::{Context, Failure, Result};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::{env, fmt, fs};

/// Debian's packages read this file before they create a PostgreSQL cluster.
const NO_CLUSTER: &str = "/etc/postgresql-common/createcluster.d/atone-tests.conf";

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
        Kind::Maria => {
            // The `-core` packages have the programs without a system service.
            let server = program("mariadbd", &["mariadb-server-core", "mariadb-client-core"])?;
            Installation::new("MariaDB", server, program("mariadb", &["mariadb-client-core"])?)?
        }
        Kind::MySql => {
            let bin = conda_forge("mysql-9", "ATONE_MYSQL_BIN", &["mysql-server=9", "mysql-client=9"])?;
            Installation::new("MySQL", bin.join("mysqld"), bin.join("mysql"))?
        }
        Kind::Pg15 => Installation::postgres(&distribution_postgres()?)?,
        Kind::Pg18 => {
            Installation::postgres(&conda_forge("postgres-18", "ATONE_POSTGRES_18_BIN", &["postgresql=18"])?)?
        }
    };
    found.insert(kind, installation.clone());
    Ok(installation)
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

fn distribution_postgres() -> Result<PathBuf> {
    if let Some(bin) = env::var_os("ATONE_POSTGRES_BIN") {
        return Ok(bin.into());
    }
    let _lock = lock("apt")?;
    if installed_postgres().is_none() {
        apt_install_postgres()?;
    }
    installed_postgres().ok_or_else(|| {
        Failure::new("PostgreSQL is not found: set ATONE_POSTGRES_BIN to the directory that holds `postgres`")
    })
}

/// The oldest supported version in the usual places of Debian and Red Hat, or else the one on PATH.
fn installed_postgres() -> Option<PathBuf> {
    let places = |major| [format!("/usr/lib/postgresql/{major}/bin"), format!("/usr/pgsql-{major}/bin")];
    let packaged = (15..=25).flat_map(places).map(PathBuf::from).find(|bin| bin.join("postgres").is_file());
    packaged.or_else(|| Some(find("postgres")?.canonicalize().ok()?.parent()?.to_owned()))
}

fn apt_install_postgres() -> Result<()> {
    let file = Path::new(NO_CLUSTER);
    if super::is_root() && find("apt-get").is_some() {
        fs::create_dir_all(file.parent().or_fail(NO_CLUSTER)?).or_fail(NO_CLUSTER)?;
        fs::write(file, "create_main_cluster = false\n").or_fail(NO_CLUSTER)?;
    }
    let installed = apt::install(&["postgresql", "postgresql-client"]);
    // The file exists only if it was written above.
    let _ = fs::remove_file(file);
    installed
}
