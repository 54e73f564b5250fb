//! A `[[database]]` section, and the server and service account that it names.
//!
//! `Database` is the section as it is written. The rest of the proxy uses three views of it: `Account` says how the proxy
//! connects to the server, `Access` says which clients may connect, and `WriteRules` says how their statements are checked.
//!
//! The *service account* is the proxy's own database account. In an *AT* branch, the local transaction commits at once with an
//! undo record. In an *XA* branch, the database keeps it prepared until the decision.

use super::{
    Counter, Networks, ServerTls, SslMode, WriteRules, address,
    fixed_keys::AlwaysRunAsOwner,
    url::{Environment, Key, Url},
};
use crate::dialect::Dialect;
use atone_protocol::tls::{Peer, Tls as Certificate};
use serde::Deserialize;
use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
    path::PathBuf,
    time::Duration,
};

/// The service account's connections are divided among three pools, and a rollback uses more than one.
const MIN_SERVICE_CONNECTIONS: usize = 8;

/// The default of `read_wait_ms`.
const DEFAULT_READ_WAIT: Duration = Duration::from_secs(1);

/// A database server behind the proxy.
#[derive(Deserialize, Clone, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Database {
    /// The *resource name*, by which the coordinator knows the database. It is recorded in the database and cannot change.
    pub name: String,
    /// Where applications connect.
    #[serde(deserialize_with = "address::listen")]
    pub listen: SocketAddr,
    /// The server and the service account.
    pub url: String,
    /// PostgreSQL: a pattern for further databases of the server, which are served on the same port with the same settings.
    pub also_serve: Option<String>,
    /// Set in a section that such a pattern has produced. It replaces the URL's database, and the section has no port of its own.
    #[serde(skip)]
    pub matched_database: Option<String>,
    /// The only schemas that global transactions may write. If it is empty, they may write all.
    #[serde(default)]
    schemas: WritableSchemas,
    /// A file that holds the account's password.
    pub password_file: Option<PathBuf>,
    /// An environment variable that holds it.
    pub password_env: Option<String>,
    /// How a local transaction becomes a branch.
    #[serde(default)]
    pub mode: Mode,
    /// The server is a replica, which is served for reads only.
    #[serde(default)]
    pub read_only: bool,
    /// Whether writes outside global transactions are checked. The default is `guard`.
    pub local_writes: Option<LocalWrites>,
    /// What becomes of a write whose global transaction has already committed, if its xid came only with the application's
    /// distributed-tracing context. Background work may inherit that context from a finished request.
    #[serde(default)]
    late_writes: LateWrites,
    /// Whether sessions may join global transactions after a failover or restore has lost committed branches, until an operator
    /// acknowledges the loss.
    #[serde(default)]
    after_lost_commits: AfterLostCommits,
    /// Accounts and tables whose writes outside global transactions are refused.
    #[serde(default)]
    require_xid: Vec<super::write_rules::Required>,
    /// Tables that are never locked or undone.
    #[serde(default)]
    exclude_tables: Vec<String>,
    /// Whether the id tables of Hibernate and similar libraries are excluded without being listed. They are by default.
    exclude_sequence_tables: Option<bool>,
    /// The database hides a prepared XA branch even from later statements of its own global transaction. This says whether a
    /// statement fails if it may miss such a write. It does by default.
    check_own_writes: Option<bool>,
    /// The isolation of plain reads in a session that has not chosen one.
    #[serde(default)]
    isolation: super::Isolation,
    /// How long after its first branch a transaction delays reads at `read_committed`, before they use its before images.
    read_wait_ms: Option<u32>,
    /// Whether a global transaction that has not chosen for itself is strict. It is by default. A strict transaction cannot
    /// commit after Atone has failed one of its writes, unless the application repeats that write.
    strict: Option<bool>,
    /// Columns that global transactions add to without waiting for each other.
    #[serde(default, rename = "counter")]
    counters: Vec<Counter>,
    /// Columns that the application's optimistic locks compare. An undo advances them instead of setting them back.
    #[serde(default, rename = "version_column")]
    version_columns: Vec<super::VersionColumn>,
    /// Enables `atone_publish`, and creates the table `atone.outbox`, in which its messages wait for the global commit.
    #[serde(default)]
    pub outbox: bool,
    /// Enables `atone_barrier`, and creates the table `atone.barrier`. A service's handler uses it to recognize a call of the
    /// coordinator that is repeated or out of order.
    #[serde(default)]
    pub barrier: bool,
    /// How long barrier rows are kept.
    #[serde(default = "default_barrier_retention")]
    pub barrier_retention_days: NonZeroU16,
    /// Its sessions see only the global transactions of this *tenant*, a named group of proxies and databases.
    pub tenant: Option<String>,
    /// PostgreSQL: roles whose tables' code may run with the rights of the service account.
    #[serde(default)]
    pub trusted_owners: Vec<String>,
    /// PostgreSQL: this key has no effect. It accepts only `true`, so that a file with the former, unsafe value `false` is
    /// refused and does not silently change its meaning. The service account's statements on another role's table always run as
    /// that role, unless it is in `trusted_owners`.
    always_run_as_owner: Option<AlwaysRunAsOwner>,
    /// PostgreSQL: create the schema `atone` although a publication FOR ALL TABLES would publish it.
    #[serde(default)]
    pub allow_publication: bool,
    /// The most connections that the proxy opens as the service account.
    #[serde(default = "default_max_service_connections")]
    pub max_service_connections: usize,
    /// An idle service connection is closed after this many seconds.
    #[serde(default = "default_service_idle_timeout")]
    pub service_idle_timeout_s: u64,
    /// The most client connections. The default is no limit.
    pub max_connections: Option<usize>,
    /// The most clients that authenticate at once. Others wait without a server connection.
    #[serde(default = "default_max_handshakes")]
    pub max_handshakes: usize,
    /// The most clients from one address that authenticate at once.
    #[serde(default = "default_max_handshakes_per_address")]
    pub max_handshakes_per_address: usize,
    // See `Access` for these.
    allow_from: Option<Networks>,
    #[serde(default)]
    pub(crate) require_tls: bool,
    #[serde(default)]
    treat_as_local: Networks,
    #[serde(default)]
    treat_as_encrypted: Networks,
    #[serde(default)]
    proxy_protocol_from: Networks,
}

/// How a local transaction becomes a branch.
#[derive(Debug, Default, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// It commits with an undo record. Writes that cannot be captured are refused.
    #[default]
    At,
    /// It is prepared.
    Xa,
    /// It is AT if all its writes were captured, and XA otherwise.
    Auto,
}

impl Mode {
    /// Whether a branch can be XA.
    pub fn may_prepare(self) -> bool {
        self != Self::At
    }
}

/// How writes outside global transactions are handled.
#[derive(Debug, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum LocalWrites {
    /// They wait for globally locked rows, and fail after the lock wait.
    Guard,
    /// They are relayed without a check.
    Pass,
    /// They fail. DDL and locking reads are checked as with `Guard`.
    Refuse,
}

/// The values of the key `late_writes`.
#[derive(Debug, Default, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum LateWrites {
    /// It is a local write.
    #[default]
    Local,
    /// It fails.
    Refuse,
}

/// Whether a database takes global transactions while an operator has not acknowledged its loss of commits.
#[derive(Debug, Default, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum AfterLostCommits {
    #[default]
    Serve,
    Refuse,
}

/// The rules for a database's clients.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// The clients that may connect. The default is all.
    pub allow_from: Option<Networks>,
    /// Clients must use TLS.
    pub require_tls: bool,
    /// Clients that get whatever the server grants to the proxy's address, socket user and certificate.
    pub treat_as_local: Networks,
    /// Clients whose plaintext connections satisfy the server's TLS rules.
    pub treat_as_encrypted: Networks,
    /// Load balancers, whose connections start with a PROXY protocol header.
    pub proxy_protocol_from: Networks,
}

fn default_barrier_retention() -> NonZeroU16 {
    const { NonZeroU16::new(30).unwrap() }
}

fn default_max_handshakes() -> usize {
    48
}

fn default_max_handshakes_per_address() -> usize {
    16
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

/// The key `schemas`. An empty list stands for all.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(transparent)]
pub struct WritableSchemas(pub Vec<String>);

impl WritableSchemas {
    /// Why the tables of a schema cannot be written in a global transaction, if that is so.
    pub fn refusal(&self, schema: &str) -> Option<String> {
        let is_allowed = self.0.is_empty() || self.0.iter().any(|listed| listed == schema);
        (!is_allowed).then(|| {
            format!("the proxy's key schemas does not list {schema}. Add it there, and run atone doctor")
        })
    }
}

/// PostgreSQL: the key `trusted_owners`. The service account's statements on any other role's table run as that role.
#[derive(Clone, PartialEq)]
pub struct TrustedOwners {
    /// The roles whose tables' code may run with the rights of the service account.
    pub roles: Vec<String>,
}

/// A database's address and service account.
#[derive(Clone, PartialEq)]
pub struct Account {
    /// The dialect, from the URL's scheme.
    pub dialect: Dialect,
    /// PostgreSQL: the protected database.
    pub database: String,
    /// Host name or address, or the path of the socket.
    pub host: String,
    /// Port.
    pub port: u16,
    /// The Unix socket to use instead of TCP.
    pub socket: Option<PathBuf>,
    pub tls: ServerTls,
    /// User.
    pub user: String,
    /// The password when the configuration was read. A connection takes [`Self::current_password`].
    pub password: String,
    pub password_file: Option<PathBuf>,
    pub trusted_owners: TrustedOwners,
    pub schemas: WritableSchemas,
    /// PostgreSQL: the schema `atone` may be created although it would be published.
    pub allow_publication: bool,
    /// The schema `atone` is neither checked nor created.
    pub read_only: bool,
    /// Whether its branches are AT or XA.
    pub mode: Mode,
    /// The most connections of this account; at least [`MIN_SERVICE_CONNECTIONS`].
    pub max_connections: usize,
    /// An idle pooled connection is closed after this long.
    pub idle_timeout: Duration,
    /// What the operator should know about the URL.
    pub warning: Option<String>,
}

fn read_password(file: &std::path::Path) -> Result<String, String> {
    let text = std::fs::read_to_string(file).map_err(|e| format!("password_file {}: {e}", file.display()))?;
    Ok(text.trim_start_matches('\u{feff}').trim_end_matches(['\n', '\r']).to_owned())
}

impl Account {
    /// Reads `password_file` again, so that a rotated password or a short-lived token needs no reload.
    pub fn current_password(&self) -> String {
        let Some(file) = &self.password_file else { return self.password.clone() };
        read_password(file).unwrap_or_else(|why| {
            tracing::warn!("{why}; trying the password that it had when the configuration was read");
            self.password.clone()
        })
    }

    /// The note for an operator if the server is remote, and its certificate is not verified.
    pub fn note_on_unverified_server(&self) -> Option<&'static str> {
        let is_verified =
            is_local(&self.host) || self.socket.is_some() || self.tls.mode == SslMode::VerifyFull;
        (!is_verified).then_some(
            "the server is not verified, so whoever takes its address gets the passwords; set sslmode=verify-full in url",
        )
    }
}

/// Whether a URL's host is a loopback address or a socket.
pub(crate) fn is_local(host: &str) -> bool {
    host.starts_with('/')
        || host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

impl Database {
    /// Rejects keys that do not apply to the dialect, values out of range, and keys that contradict each other.
    pub(crate) fn check(&self) -> Result<(), String> {
        let wrong = |what: &str| Err(format!("database '{}': {what}", self.name));
        if !self.trusted_owners.is_empty() && self.account()?.dialect != Dialect::Postgres {
            return wrong("trusted_owners applies only to PostgreSQL; remove it");
        }
        if self.always_run_as_owner.is_some() && self.account()?.dialect != Dialect::Postgres {
            return wrong("always_run_as_owner applies only to PostgreSQL; remove it");
        }
        if self.also_serve.is_some() && self.account()?.dialect != Dialect::Postgres {
            return wrong("also_serve applies only to PostgreSQL; a MySQL section serves its whole server");
        }
        if self
            .also_serve
            .as_ref()
            .is_some_and(|pattern| pattern.is_empty() || pattern.contains(['%', '?', '[', '^', ',']))
        {
            return wrong("also_serve: give one name, in which * stands for any text, as in \"tenant_*\"");
        }
        if self.allow_publication && self.account()?.dialect != Dialect::Postgres {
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
        let limits = [
            ("max_connections", self.max_connections.unwrap_or(1)),
            ("max_handshakes", self.max_handshakes),
            ("max_handshakes_per_address", self.max_handshakes_per_address),
        ];
        if let Some((key, _)) = limits.iter().find(|(_, limit)| *limit == 0) {
            return wrong(&format!("{key}: must be at least 1"));
        }
        if self.read_only
            && (self.outbox || self.barrier || self.mode != Mode::At || self.local_writes.is_some())
        {
            return wrong(
                "read_only = true cannot be combined with mode, local_writes, outbox or barrier; remove those",
            );
        }
        if self.allow_from.as_ref().is_some_and(Networks::is_empty) {
            return wrong("allow_from is empty and would refuse every client; remove it to allow all");
        }
        self.write_rules().check().or_else(|what| wrong(&what))
    }

    /// Whether `new` differs from this section only in its URL, password and connection limits. A reload can keep the open
    /// sessions only if that is so.
    pub fn has_the_rules_of(&self, new: &Self) -> bool {
        *new == Self {
            url: new.url.clone(),
            password_file: new.password_file.clone(),
            password_env: new.password_env.clone(),
            max_service_connections: new.max_service_connections,
            service_idle_timeout_s: new.service_idle_timeout_s,
            max_connections: new.max_connections,
            max_handshakes: new.max_handshakes,
            max_handshakes_per_address: new.max_handshakes_per_address,
            ..self.clone()
        }
    }

    /// Which writes need a global transaction, and which tables stay outside all of them.
    pub fn write_rules(&self) -> WriteRules {
        WriteRules {
            refuse_all: self.local_writes == Some(LocalWrites::Refuse),
            passes_all: !self.checks_writes(),
            refuses_after_loss: self.after_lost_commits == AfterLostCommits::Refuse,
            refuses_late_writes: self.late_writes == LateWrites::Refuse,
            required: self.require_xid.clone(),
            excluded: self.exclude_tables.clone(),
            checks_own_writes: self.check_own_writes != Some(false),
            excludes_sequence_tables: self.exclude_sequence_tables != Some(false),
            // An invalid URL is reported when the configuration is checked.
            is_postgres: Url::parse(&self.url, &environment)
                .is_ok_and(|url| url.dialect == Dialect::Postgres),
            isolation: self.isolation,
            read_wait: self
                .read_wait_ms
                .map_or(DEFAULT_READ_WAIT, |milliseconds| Duration::from_millis(milliseconds.into())),
            is_strict_by_default: self.strict != Some(false),
            counters: self.counters.clone(),
            version_columns: self.version_columns.clone(),
        }
    }

    /// Whether writes outside global transactions are checked for global locks.
    pub fn checks_writes(&self) -> bool {
        self.local_writes != Some(LocalWrites::Pass)
    }

    /// The tenant: the one in the proxy's certificate, or else the key `tenant`. It is empty if neither names one. Fails if they
    /// name different ones.
    pub fn tenant(&self, certificate: Option<&Certificate>) -> Result<String, String> {
        let peer = certificate.map_or(Peer::Anonymous, Certificate::peer);
        let named = self.tenant.as_deref().unwrap_or_default();
        peer.effective_tenant(named).map_err(|why| format!("database '{}': tenant: {why}", self.name))
    }

    /// Who may connect, and with which rights.
    pub fn access(&self) -> Access {
        Access {
            allow_from: self.allow_from.clone(),
            require_tls: self.require_tls,
            treat_as_local: self.treat_as_local.clone(),
            treat_as_encrypted: self.treat_as_encrypted.clone(),
            proxy_protocol_from: self.proxy_protocol_from.clone(),
        }
    }

    /// The server and the account in the URL. It reads the files and environment variables that they name.
    pub fn account(&self) -> Result<Account, String> {
        self.account_in(&environment).map_err(|what| format!("database '{}': {what}", self.name))
    }

    /// Like `account`, but `environment` supplies the environment variables.
    pub(crate) fn account_in(&self, environment: Environment<'_>) -> Result<Account, String> {
        let in_url = |what: String| format!("url: {what}");
        let url = Url::parse(&self.url, environment).map_err(in_url)?;
        let port = url.port().map_err(in_url)?;
        let socket = socket(&url, port);
        let host = match &socket {
            Some(path) => path.display().to_string(),
            None => url.get(Key::Host).ok_or("url: it names no host")?.to_owned(),
        };
        let user = url.get(Key::User).ok_or("url: it names no user; put user:password@ before the host")?;
        let database = match url.dialect {
            Dialect::MySql => "",
            Dialect::Postgres => url.get(Key::Database).ok_or("url: it names no database; add /database")?,
        };
        Ok(Account {
            dialect: url.dialect,
            database: self.matched_database.as_deref().unwrap_or(database).to_owned(),
            schemas: self.schemas.clone(),
            tls: ServerTls::read(&url, socket.is_some()).map_err(in_url)?,
            host,
            port,
            socket,
            user: user.to_owned(),
            password: self.password(url.get(Key::Password), environment)?,
            password_file: self.password_file.clone(),
            trusted_owners: TrustedOwners { roles: self.trusted_owners.clone() },
            allow_publication: self.allow_publication,
            mode: self.mode, read_only: self.read_only,
            max_connections: self.max_service_connections,
            idle_timeout: Duration::from_secs(self.service_idle_timeout_s),
            warning: (!url.without_effect.is_empty()).then(|| {
                let names = url.without_effect.join(", ");
                format!("url: these parameters have no effect, because the proxy sets up its own connections: {names}")
            }),
        })
    }

    /// The password, from whichever one of the URL, `password_file` and `password_env` gives it. It is empty if none does.
    fn password(&self, in_url: Option<&str>, environment: Environment<'_>) -> Result<String, String> {
        match (in_url, &self.password_file, &self.password_env) {
            (password, None, None) => Ok(password.unwrap_or_default().to_owned()),
            (None, Some(file), None) => read_password(file),
            // The name may also be written as `$NAME` or `${NAME}`. The error does not show it, because people put the password
            // itself there by mistake.
            (None, None, Some(name)) => environment(name.trim_matches(['$', '{', '}']))
                .ok_or_else(|| "password_env: the environment variable that it names is not set".into()),
            _ => {
                Err("more than one of url, password_file and password_env gives a password; keep one".into())
            }
        }
    }
}

/// The Unix socket, if the URL names one. For PostgreSQL, a directory stands for the socket in it.
fn socket(url: &Url, port: u16) -> Option<PathBuf> {
    let path =
        PathBuf::from(url.get(Key::Socket).or(url.get(Key::Host).filter(|host| host.starts_with('/')))?);
    let is_file = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".s.PGSQL."));
    Some(match url.dialect {
        Dialect::Postgres if !is_file => path.join(format!(".s.PGSQL.{port}")),
        Dialect::MySql | Dialect::Postgres => path,
    })
}

/// A variable of this process's environment.
pub(crate) fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

impl Database {
    /// A database with this name and URL, and defaults otherwise. The unit tests of the crates above this one use it.
    #[doc(hidden)]
    pub fn for_test(name: &str, url: &str) -> Self {
        toml::from_str(&format!("name = '{name}'\nlisten = '127.0.0.1:0'\nurl = '{url}'")).unwrap()
    }
}
