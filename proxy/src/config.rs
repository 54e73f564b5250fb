//! The configuration file. Every error names the file and the key, and says how to fix it.

use atone_protocol::tls::{Files, Peer, Tls as Certificate};
use serde::Deserialize;
use std::{
    collections::BTreeSet,
    fmt::Debug,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The service account has three pools, and a rollback uses more than one.
const MIN_SERVICE_CONNECTIONS: usize = 8;

/// `proxy.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The coordinators' gRPC addresses. If empty, an embedded coordinator runs.
    #[serde(default)]
    pub coordinators: Vec<String>,
    /// The embedded coordinator's data directory.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// The address for health and metrics.
    #[serde(default = "default_http")]
    pub http: SocketAddr,
    /// The address of the embedded coordinator's HTTP API.
    #[serde(default = "default_coordinator_http")]
    pub coordinator_http: SocketAddr,
    /// With `coordinators`: this proxy's client certificate. Otherwise: the certificate of the embedded
    /// coordinator's HTTP API.
    pub coordinator_tls: Option<Files>,
    /// The tokens for the embedded coordinator's HTTP API.
    pub coordinator_tokens_file: Option<PathBuf>,
    /// Allows remote access to that API without TLS and tokens.
    #[serde(default)]
    pub coordinator_insecure: bool,
    /// How long a COMMIT waits for global locks, in milliseconds; at most 3000.
    #[serde(default = "default_lock_wait")]
    pub lock_wait_timeout_ms: u64,
    /// The most rows that one branch may change.
    #[serde(default = "default_max_rows")]
    pub max_rows: usize,
    /// How long sessions may take to finish their local transactions at shutdown, in seconds.
    #[serde(default = "default_drain")]
    pub drain_timeout_s: u64,
    /// The databases.
    #[serde(default, rename = "database")]
    pub databases: Vec<Database>,
    /// TLS towards clients.
    pub tls: Option<Tls>,
    /// The file that it was read from.
    #[serde(skip)]
    file: Option<PathBuf>,
}

/// A database server behind the proxy.
#[derive(Deserialize, Clone, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Database {
    /// The resource name. It is recorded in the database and cannot change.
    pub name: String,
    /// Where applications connect.
    pub listen: SocketAddr,
    /// The server and the service account.
    pub url: String,
    /// A file that holds the account's password.
    pub password_file: Option<PathBuf>,
    /// Whether writes outside global transactions are checked. The default is `guard`.
    pub local_writes: Option<LocalWrites>,
    /// Its sessions see only the global transactions of this tenant.
    pub tenant: Option<String>,
    /// PostgreSQL: roles whose tables' code may run with the rights of the service account.
    #[serde(default)]
    pub trusted_owners: Vec<String>,
    /// PostgreSQL: create the schema `atone` although a publication FOR ALL TABLES would publish it.
    #[serde(default)]
    pub allow_publication: bool,
    /// The most connections that the service account keeps in its pools.
    #[serde(default = "default_max_service_connections")]
    pub max_service_connections: usize,
    /// An idle service connection is closed after this many seconds.
    #[serde(default = "default_service_idle_timeout")]
    pub service_idle_timeout_s: u64,
}

/// How writes outside global transactions are handled.
#[derive(Debug, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum LocalWrites {
    /// They wait for globally locked rows, and fail after the lock wait.
    Guard,
    /// They are relayed without a check.
    Pass,
}

/// The certificate that the proxy shows to clients.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// The certificate chain, in PEM.
    pub certificate: PathBuf,
    /// The private key, in PEM.
    pub key: PathBuf,
}

fn default_data_dir() -> PathBuf {
    "./atone-data".into()
}

fn default_http() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7092))
}

fn default_coordinator_http() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7091))
}

fn default_lock_wait() -> u64 {
    500
}

fn default_drain() -> u64 {
    30
}

fn default_max_rows() -> usize {
    100_000
}

fn default_max_service_connections() -> usize {
    36
}

fn default_service_idle_timeout() -> u64 {
    60
}

// Not derived, because the URL holds a password.
impl std::fmt::Debug for Database {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Database")
            .field("name", &self.name)
            .field("listen", &self.listen)
            .finish_non_exhaustive()
    }
}

/// A database's wire protocol and SQL dialect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// MySQL and MariaDB.
    MySql,
    /// PostgreSQL.
    Postgres,
}

/// A database's address and service account.
#[derive(Clone, PartialEq)]
pub struct Account {
    /// The dialect, from the URL's scheme.
    pub dialect: Dialect,
    /// PostgreSQL: the protected database.
    pub database: String,
    /// Host name or address.
    pub host: String,
    /// Port.
    pub port: u16,
    /// User.
    pub user: String,
    /// Password.
    pub password: String,
    /// PostgreSQL: roles whose tables' code may run with the rights of this account.
    pub trusted_owners: Vec<String>,
    /// PostgreSQL: the schema `atone` may be created although it would be published.
    pub allow_publication: bool,
    /// The most pooled connections; at least [`MIN_SERVICE_CONNECTIONS`].
    pub max_connections: usize,
    /// An idle pooled connection is closed after this long.
    pub idle_timeout: Duration,
}

/// Formats a parse error with its line and key. The `toml` crate would print the whole line, which may hold a
/// password.
fn without_values(text: &str, error: &toml::de::Error) -> String {
    let Some(span) = error.span() else { return error.message().to_owned() };
    let before = text[..span.start].rsplit('\n').next().unwrap_or_default();
    let line = text[..span.start].matches('\n').count() + 1;
    let key = before.split_once('=').map(|(key, _)| key.trim());
    let plain = |key: &&str| key.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b));
    let key = key.filter(plain).map_or_else(String::new, |key| format!(", {key}"));
    format!("line {line}{key}: {}", error.message())
}

impl Config {
    /// Reads and checks the file.
    pub fn load(path: &Path) -> Result<Self, String> {
        let at = |e: String| format!("{}: {e}", path.display());
        let text = std::fs::read_to_string(path).map_err(|e| at(format!("cannot be read: {e}")))?;
        let config: Self = toml::from_str(&text).map_err(|e| at(without_values(&text, &e)))?;
        config.check().map_err(at)?;
        Ok(Self { file: Some(path.to_owned()), ..config })
    }

    /// Reads its file again.
    pub fn reread(&self) -> Result<Self, String> {
        Self::load(self.file.as_deref().ok_or("the proxy was started without a configuration file")?)
    }

    /// Where it came from, for messages.
    pub fn source(&self) -> String {
        self.file.as_ref().map_or_else(|| "command line".to_owned(), |file| file.display().to_string())
    }

    /// The client certificate for the coordinators. The embedded coordinator needs none.
    pub fn certificate(&self) -> Result<Option<Arc<Certificate>>, String> {
        let files = self.coordinator_tls.as_ref().filter(|_| !self.coordinators.is_empty());
        files.map(Certificate::of_proxy).transpose().map_err(|error| format!("[coordinator_tls] {error}"))
    }

    /// The keys that differ in `new` and take effect only after a restart.
    pub fn fixed(&self, new: &Self) -> Vec<&'static str> {
        // These are paths, addresses and numbers, so their debug output is complete and holds no secret.
        let differ = |old: &dyn Debug, new: &dyn Debug| format!("{old:?}") != format!("{new:?}");
        let keys: [(&str, &dyn Debug, &dyn Debug); 11] = [
            ("coordinators", &self.coordinators, &new.coordinators),
            ("data_dir", &self.data_dir, &new.data_dir),
            ("http", &self.http, &new.http),
            ("coordinator_http", &self.coordinator_http, &new.coordinator_http),
            ("[coordinator_tls]", &self.coordinator_tls, &new.coordinator_tls),
            ("coordinator_tokens_file", &self.coordinator_tokens_file, &new.coordinator_tokens_file),
            ("coordinator_insecure", &self.coordinator_insecure, &new.coordinator_insecure),
            ("lock_wait_timeout_ms", &self.lock_wait_timeout_ms, &new.lock_wait_timeout_ms),
            ("max_rows", &self.max_rows, &new.max_rows),
            ("drain_timeout_s", &self.drain_timeout_s, &new.drain_timeout_s),
            ("[tls]", &self.tls, &new.tls),
        ];
        keys.into_iter().filter(|(_, old, new)| differ(old, new)).map(|(key, ..)| key).collect()
    }

    fn check(&self) -> Result<(), String> {
        if self.databases.is_empty() {
            return Err("no [[database]]: add one with name, listen and url".into());
        }
        if self.lock_wait_timeout_ms > 3000 {
            return Err("lock_wait_timeout_ms: at most 3000, below the databases' own row lock wait".into());
        }
        if self.max_rows == 0 {
            return Err("max_rows: must be at least 1".into());
        }
        let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for database in &self.databases {
            let name = &database.name;
            let plain = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b == b'-';
            if name.is_empty() || name.len() > 64 || !name.bytes().all(plain) {
                return Err(format!("database.name '{name}': use 1 to 64 letters, digits, - and _"));
            }
            if !names.insert(name) {
                return Err(format!("database.name '{name}' is given twice: each server has one name"));
            }
            if database.listen.port() != 0 && !addresses.insert(database.listen) {
                return Err(format!(
                    "database '{name}': listen {} is taken by another database",
                    database.listen
                ));
            }
            database.check()?;
            database.account()?;
            database.tenant(None)?;
        }
        Ok(())
    }
}

impl Database {
    fn check(&self) -> Result<(), String> {
        let wrong = |what: &str| Err(format!("database '{}': {what}", self.name));
        if !self.trusted_owners.is_empty() && self.dialect() != Dialect::Postgres {
            return wrong("trusted_owners applies only to PostgreSQL; remove it");
        }
        if self.allow_publication && self.dialect() != Dialect::Postgres {
            return wrong("allow_publication applies only to PostgreSQL; remove it");
        }
        if self.trusted_owners.iter().any(|role| role.is_empty() || role.len() > 63 || role.contains('\0')) {
            return wrong("trusted_owners: a role name has 1 to 63 bytes");
        }
        if !(MIN_SERVICE_CONNECTIONS..=10_000).contains(&self.max_service_connections) {
            return wrong(&format!("max_service_connections: use {MIN_SERVICE_CONNECTIONS} to 10000"));
        }
        if !(1..=86_400).contains(&self.service_idle_timeout_s) {
            return wrong("service_idle_timeout_s: use 1 to 86400");
        }
        Ok(())
    }

    /// The dialect, from the URL's scheme.
    pub fn dialect(&self) -> Dialect {
        if self.url.starts_with("postgres") { Dialect::Postgres } else { Dialect::MySql }
    }

    /// Whether writes outside global transactions are checked for global locks.
    pub fn checks_writes(&self) -> bool {
        self.local_writes != Some(LocalWrites::Pass)
    }

    /// The tenant, checked against the proxy's certificate.
    pub fn tenant(&self, certificate: Option<&Certificate>) -> Result<String, String> {
        let peer = certificate.map_or(Peer::Anonymous, Certificate::peer);
        let named = self.tenant.as_deref().unwrap_or_default();
        peer.effective_tenant(named).map_err(|why| format!("database '{}': tenant: {why}", self.name))
    }

    /// The account in the URL, with the password from the file if there is one.
    pub fn account(&self) -> Result<Account, String> {
        let name = &self.name;
        let mut account = match self.dialect() {
            Dialect::MySql => self.mysql()?,
            Dialect::Postgres => self.postgres()?,
        };
        let password = &mut account.password;
        if let Some(file) = &self.password_file {
            if !password.is_empty() {
                return Err(format!("database '{name}': password in url and in password_file; keep one"));
            }
            let text = std::fs::read_to_string(file)
                .map_err(|e| format!("database '{name}': password_file {}: {e}", file.display()))?;
            text.trim_end_matches(['\n', '\r']).clone_into(password);
        }
        Ok(account)
    }

    fn mysql(&self) -> Result<Account, String> {
        let wrong = || {
            let name = &self.name;
            format!(
                "database '{name}': url must be mysql://user:password@host:port or \
                 postgres://user:password@host:port/database"
            )
        };
        let opts = mysql_async::Opts::from_url(&self.url).map_err(|_| wrong())?;
        Ok(Account {
            dialect: Dialect::MySql,
            database: String::new(),
            host: opts.ip_or_hostname().to_owned(),
            port: opts.tcp_port(),
            user: opts.user().ok_or_else(wrong)?.to_owned(),
            password: opts.pass().unwrap_or_default().to_owned(),
            trusted_owners: Vec::new(),
            allow_publication: self.allow_publication,
            max_connections: self.max_service_connections,
            idle_timeout: Duration::from_secs(self.service_idle_timeout_s),
        })
    }

    fn postgres(&self) -> Result<Account, String> {
        let wrong = |what: &str| {
            format!(
                "database '{}': url must be postgres://user:password@host:port/database: {what}",
                self.name
            )
        };
        let config: tokio_postgres::Config =
            self.url.parse().map_err(|_| wrong("it cannot be parsed (percent-encode special characters)"))?;
        let [tokio_postgres::config::Host::Tcp(host)] = config.get_hosts() else {
            return Err(wrong("it names no host, or several, or a socket"));
        };
        let user = config.get_user().ok_or_else(|| wrong("it names no user"))?.to_owned();
        let database = config.get_dbname().ok_or_else(|| wrong("it names no database"))?.to_owned();
        let password = String::from_utf8_lossy(config.get_password().unwrap_or_default()).into_owned();
        let port = config.get_ports().first().copied().unwrap_or(5432);
        Ok(Account {
            dialect: Dialect::Postgres,
            database,
            host: host.clone(),
            port,
            user,
            password,
            trusted_owners: self.trusted_owners.clone(),
            allow_publication: self.allow_publication,
            max_connections: self.max_service_connections,
            idle_timeout: Duration::from_secs(self.service_idle_timeout_s),
        })
    }
}

#[cfg(test)]
impl Database {
    /// A database with this name and URL, and defaults otherwise.
    pub fn for_test(name: &str, url: &str) -> Self {
        toml::from_str(&format!("name = '{name}'\nlisten = '127.0.0.1:0'\nurl = '{url}'")).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::Config;

    fn check(text: &str) -> Result<(), String> {
        toml::from_str::<Config>(text).map_err(|e| e.to_string())?.check()
    }

    const GOOD: &str = "[[database]]\nname='a'\nlisten='127.0.0.1:1'\nurl='mysql://u:p@h:3306'\n";

    #[test]
    fn mistakes_are_named() {
        assert_eq!(check(GOOD), Ok(()));
        for (text, names) in [
            ("", "no [[database]]"),
            (&GOOD.replace("name='a'", "name='a b'"), "database.name 'a b'"),
            (&GOOD.replace("mysql://u:p@h:3306", "h:3306"), "url must be"),
            (&GOOD.replace("mysql:", "postgres:"), "names no database"),
            (&format!("{GOOD}{GOOD}"), "given twice"),
            (&format!("{GOOD}{}", GOOD.replace("'a'", "'b'")), "taken by another"),
            (&format!("listn=1\n{GOOD}"), "listn"),
            (&format!("{GOOD}local_writes='maybe'\n"), "local_writes"),
            (&format!("{GOOD}trusted_owners=['app']\n"), "only to PostgreSQL"),
            (&format!("{GOOD}max_service_connections=2\n"), "max_service_connections: use 8"),
            (&format!("{GOOD}service_idle_timeout_s=0\n"), "service_idle_timeout_s: use 1"),
            (&format!("lock_wait_timeout_ms=5000\n{GOOD}"), "lock_wait_timeout_ms"),
            (&format!("{GOOD}tenant='a b'\n"), "database 'a': tenant: invalid tenant name 'a b'"),
            (
                &GOOD.replace("listen=", "password_file='/nowhere'\nlisten=").replace(":p@", "@"),
                "password_file /nowhere",
            ),
        ] {
            let error = check(text).unwrap_err();
            assert!(error.contains(names), "{text}: {error}");
        }
    }

    #[test]
    fn file_errors_do_not_print_values() {
        for (text, told) in [
            ("http = 5\n", "line 1, http: invalid type"),
            ("[[database]]\nurl = 'mysql://u:secret@h'\nlisten = 'secret'\n", "line 3, listen: "),
            ("\n\nurl = 'mysql://u:secret\n", "line 3, url: "),
            ("listn = 'secret'", "line 1: unknown field `listn`"),
        ] {
            let error = toml::from_str::<Config>(text).unwrap_err();
            let said = super::without_values(text, &error);
            assert!(said.starts_with(told) && !said.contains("secret"), "{text}: {said}");
        }
    }

    #[test]
    fn debug_shows_no_password() {
        let config: Config = toml::from_str(GOOD).unwrap();
        assert!(!format!("{config:?}").contains("u:p"));
    }
}
