//! Checks `[seata.nacos]`, and derives the address that this node registers. No error shows a password.
//!
//! Seata is another system for global transactions, whose client library can use this coordinator. Applications with that library
//! look their coordinator up in Nacos, which is a service registry. Each node registers there as an *instance* of a service, and
//! sends heartbeats to stay listed.

use super::api::{Address, Service, Version};
use atone_tc_server_management::config::{Config, NacosConfig};
use atone_tc_server_targets::settings::{TlsFiles, client_tls};
use hyper::Uri;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;
use tokio_rustls::rustls::ClientConfig;

const DEFAULT_PORT: u16 = 8848;
/// The allowed pauses between heartbeats. Nacos drops an instance after 15 s without one, and a single lost one must not cause
/// that.
const INTERVAL_MS: RangeInclusive<u64> = 50..=5_000;

/// The checked section.
#[derive(Clone)]
pub(crate) struct Settings {
    /// The URL of each server's API, without a slash at the end.
    pub(super) servers: Vec<String>,
    /// The major version of the Nacos servers. `None` if it is to be detected.
    pub(super) version: Option<Version>,
    /// The names under which this node is registered: namespace, group, service and cluster.
    pub(super) service: Service,
    /// Where clients reach this node.
    pub(super) address: Address,
    pub(super) login: Option<Login>,
    pub(super) tls: ClientConfig,
    /// The pause between two heartbeats.
    pub(super) interval: Duration,
}

/// A user of Nacos.
#[derive(Clone)]
pub(super) struct Login {
    pub username: String,
    password_file: PathBuf,
}

impl Login {
    /// Reads the file again, so that a new password needs no restart.
    pub(super) fn password(&self) -> Result<String, String> {
        let file = self.password_file.display();
        let text = std::fs::read_to_string(&self.password_file);
        match text.map_err(|error| format!("password_file {file}: {error}"))?.trim_end_matches(['\r', '\n']) {
            "" => Err(format!("password_file {file}: it is empty")),
            password => Ok(password.to_owned()),
        }
    }
}

impl Settings {
    /// Checks the section, if there is one. It does not connect. `listen` is the address of the listener for Seata's clients.
    pub(crate) fn of(config: &Config, listen: SocketAddr) -> Result<Option<Self>, String> {
        let Some(section) = config.seata.as_ref().and_then(|seata| seata.nacos.as_ref()) else {
            return Ok(None);
        };
        let settings = Self::new(section, listen, config.advertise.as_deref());
        settings.map(Some).map_err(|why| format!("[seata.nacos] {why}"))
    }

    /// Checks each key. `grpc` is the address that this node advertises to other nodes, if one is set.
    fn new(section: &NacosConfig, listen: SocketAddr, grpc: Option<&str>) -> Result<Self, String> {
        if section.servers.is_empty() {
            return Err("servers: list Nacos's addresses, such as [\"nacos:8848\"]".into());
        }
        let servers: Vec<Server> =
            section.servers.iter().map(|text| Server::parse(text)).collect::<Result<_, _>>()?;
        let context_path = context_path(&section.context_path)?;
        let version = match section.version {
            None => None,
            Some(2) => Some(Version::Two),
            Some(3) => Some(Version::Three),
            Some(_) => return Err("version: must be 2 or 3; leave it out to detect it".into()),
        };
        if !INTERVAL_MS.contains(&section.interval_ms) {
            return Err(format!("interval_ms: must be {} to {}", INTERVAL_MS.start(), INTERVAL_MS.end()));
        }
        let address = match &section.advertise {
            Some(text) => advertised(text, listen.port())?,
            None => default_address(listen, grpc, &servers)?,
        };
        Ok(Self {
            version,
            address,
            service: service(section)?,
            login: login(section)?,
            tls: tls(section, &servers)?,
            interval: Duration::from_millis(section.interval_ms),
            servers: servers.iter().map(|server| format!("{}{context_path}", server.origin)).collect(),
        })
    }
}

/// An entry of `servers`.
struct Server {
    /// The scheme, the host and the port.
    origin: String,
    is_loopback: bool,
}

impl Server {
    fn parse(text: &str) -> Result<Self, String> {
        const FORM: &str = "servers: expected host:port, or a URL such as \"https://nacos:8848\"";
        if text.contains('@') {
            return Err("servers: an address has a user or a password; use username and password_file".into());
        }
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let authority = rest.trim_end_matches('/');
        if authority.contains('/') {
            return Err("servers: an address has a path; set context_path if that is not /nacos".into());
        }
        let (host, port) = host_and_port(authority).ok_or(FORM)?;
        let origin = match scheme {
            "" => format!("http://{host}:{}", port.unwrap_or(DEFAULT_PORT)),
            "http" | "https" => format!("{scheme}://{authority}"),
            _ => return Err(FORM.into()),
        };
        let is_loopback =
            host.eq_ignore_ascii_case("localhost") || ip(host).is_some_and(|ip| ip.is_loopback());
        Ok(Self { origin, is_loopback })
    }

    fn uses_tls(&self) -> bool {
        self.origin.starts_with("https://")
    }
}

/// Splits `host` or `host:port`. An IPv6 address has brackets, and keeps them.
fn host_and_port(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => {
            (host, Some(port.parse().ok().filter(|port| *port != 0)?))
        }
        Some(_) | None => (text, None),
    };
    let is_ipv6 = host.starts_with('[') && host.ends_with(']') && ip(host).is_some_and(|ip| ip.is_ipv6());
    // A number alone is a port whose host is missing.
    let is_name = is_made_of(host, "-_.") && !host.bytes().all(|byte| byte.is_ascii_digit());
    (is_ipv6 || is_name).then_some((host, port))
}

fn ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

fn is_made_of(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// Normalizes the path under which Nacos serves its API. The result has no slash at the end, and is empty for the root.
fn context_path(text: &str) -> Result<String, String> {
    let path = format!("/{}", text.trim_matches('/'));
    if path.contains(['?', '#']) || path.parse::<Uri>().is_err() {
        return Err("context_path: expected a path, such as \"/nacos\"".into());
    }
    Ok(path.trim_end_matches('/').to_owned())
}

/// Parses `advertise`. Without a port, it has that of the listener.
fn advertised(text: &str, listening_port: u16) -> Result<Address, String> {
    let parts = host_and_port(text).filter(|(host, _)| !ip(host).is_some_and(|ip| ip.is_unspecified()));
    let (host, port) =
        parts.ok_or("advertise: expected the host or host:port at which clients reach this node")?;
    Ok(Address { host: host.to_owned(), port: port.unwrap_or(listening_port) })
}

/// The address to register if `advertise` is not set: the listener's own. For a listener on every interface, it is the host that
/// this node advertises for gRPC.
fn default_address(listen: SocketAddr, grpc: Option<&str>, servers: &[Server]) -> Result<Address, String> {
    if listen.ip().is_loopback() && servers.iter().any(|server| !server.is_loopback) {
        return Err(format!(
            "clients on other hosts could not reach [seata] listen = \"{listen}\"; change that, or set advertise"
        ));
    }
    if !listen.ip().is_unspecified() {
        let host = if listen.is_ipv6() { format!("[{}]", listen.ip()) } else { listen.ip().to_string() };
        return Ok(Address { host, port: listen.port() });
    }
    let Some((host, _)) = grpc.and_then(host_and_port) else {
        return Err(format!(
            "advertise: required with [seata] listen = \"{listen}\"; set it to the host at which clients reach this node"
        ));
    };
    advertised(host, listen.port())
}

/// Applies Nacos's rules for names, so that a mistake shows at the start.
fn service(section: &NacosConfig) -> Result<Service, String> {
    if !is_made_of(&section.namespace, "-_") {
        return Err("namespace: expected the namespace's id, which has only letters, digits, - and _".into());
    }
    for (key, name, punctuation) in [
        ("group", &section.group, "-_.:"),
        ("service", &section.service, "-_.:"),
        ("cluster", &section.cluster, "-"),
    ] {
        if name.is_empty() || !is_made_of(name, punctuation) {
            return Err(format!(
                "{key}: expected a name of letters, digits and the characters {punctuation}"
            ));
        }
    }
    Ok(Service {
        namespace: if section.namespace.is_empty() { "public".to_owned() } else { section.namespace.clone() },
        group: section.group.clone(),
        name: section.service.clone(),
        cluster: section.cluster.clone(),
    })
}

fn login(section: &NacosConfig) -> Result<Option<Login>, String> {
    match (&section.username, &section.password_file) {
        (None, None) => Ok(None),
        (Some(username), Some(_)) if username.is_empty() => Err("username: it is empty".into()),
        (Some(username), Some(file)) => {
            let login = Login { username: username.clone(), password_file: file.clone() };
            login.password()?;
            Ok(Some(login))
        }
        (Some(_), None) | (None, Some(_)) => Err("give both username and password_file, or neither".into()),
    }
}

fn tls(section: &NacosConfig, servers: &[Server]) -> Result<ClientConfig, String> {
    let is_used = servers.iter().any(Server::uses_tls);
    if is_used && !servers.iter().all(Server::uses_tls) {
        return Err("servers: use https:// for all of them, or for none".into());
    }
    if section.certificate_file.is_some() != section.key_file.is_some() {
        return Err("give both certificate_file and key_file, or neither".into());
    }
    if !is_used && (section.ca_file.is_some() || section.certificate_file.is_some()) {
        return Err("ca_file and certificate_file: only for servers with https://".into());
    }
    client_tls(&TlsFiles {
        is_used,
        ca_file: section.ca_file.as_deref(),
        certificate_and_key: section.certificate_file.as_deref().zip(section.key_file.as_deref()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(keys: &str, listen: &str, grpc: Option<&str>) -> Result<Settings, String> {
        let section = toml::from_str(keys).map_err(|error| error.message().to_owned())?;
        Settings::new(&section, listen.parse().unwrap(), grpc)
    }

    #[test]
    fn servers_are_read_as_in_seatas_settings() {
        for (keys, expected) in [
            ("servers = 'a:1, b'", &["http://a:1/nacos", "http://b:8848/nacos"][..]),
            ("servers = ['http://[::1]:1/']\ncontext_path = '/'", &["http://[::1]:1"]),
            ("servers = ['https://a']\ncontext_path = 'x/y/'", &["https://a/x/y"]),
        ] {
            assert_eq!(check(keys, "10.0.0.5:8092", None).unwrap().servers, expected);
        }
    }

    #[test]
    fn the_registered_address_is_one_that_clients_can_reach() {
        for (keys, listen, grpc, expected) in [
            ("servers = 'a'", "10.0.0.5:8092", Some("tc1:8091"), "10.0.0.5:8092"),
            ("servers = 'a'", "[fd00::5]:8092", None, "[fd00::5]:8092"),
            ("servers = 'a'", "0.0.0.0:8092", Some("tc1:8091"), "tc1:8092"),
            ("servers = 'localhost'", "127.0.0.1:8092", None, "127.0.0.1:8092"),
            ("servers = 'a'\nadvertise = 'nat'", "0.0.0.0:8092", None, "nat:8092"),
            ("servers = 'a'\nadvertise = 'nat:9'", "127.0.0.1:8092", None, "nat:9"),
        ] {
            assert_eq!(check(keys, listen, grpc).unwrap().address.to_string(), expected);
        }
        for listen in ["0.0.0.0:8092", "127.0.0.1:8092"] {
            assert!(check("servers = 'a'", listen, None).err().unwrap().contains("advertise"));
        }
    }

    #[test]
    fn each_error_names_its_key_and_no_password() {
        for (keys, key) in [
            ("", "servers"),
            ("servers = 8848", "nacos:8848"),
            ("servers = '8848'", "servers"),
            ("servers = 'a,'", "servers"),
            ("servers = 'a:hunter2'", "servers"),
            ("servers = 'grpc://a'", "servers"),
            ("servers = 'http://nacos:hunter2@a'", "password_file"),
            ("servers = 'http://a/nacos'", "context_path"),
            ("servers = 'https://a, b'", "https://"),
            ("servers = 'a'\npassword = 'hunter2'", "password_file"),
            ("servers = 'a'\ncontext_path = 'a b'", "context_path"),
            ("servers = 'a'\nversion = 1", "version"),
            ("servers = 'a'\ninterval_ms = 15000", "interval_ms"),
            ("servers = 'a'\nnamespace = 'My shop'", "namespace"),
            ("servers = 'a'\ngroup = ''", "group"),
            ("servers = 'a'\nservice = 'g@@s'", "service"),
            ("servers = 'a'\ncluster = 'a,b'", "cluster"),
            ("servers = 'a'\nadvertise = '0.0.0.0'", "advertise"),
            ("servers = 'a'\nadvertise = 'a:0'", "advertise"),
            ("servers = 'a'\nusername = 'u'", "password_file"),
            ("servers = 'a'\nusername = 'u'\npassword_file = '/dev/null'", "is empty"),
            ("servers = 'a'\nca_file = 'ca.pem'", "https://"),
            ("servers = 'https://a'\nca_file = '/dev/null'", "ca_file"),
            ("servers = 'https://a'\nkey_file = 'k'", "certificate_file"),
        ] {
            let why = check(keys, "10.0.0.5:8092", None).err().expect(keys);
            assert!(why.contains(key) && !why.contains("hunter2"), "{keys}: {why}");
        }
    }
}
