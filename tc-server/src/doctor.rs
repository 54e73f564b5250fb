//! `atone-tc --check`: checks a configuration against this machine. It changes nothing, and may run while the
//! coordinator does. For the other nodes, use `atone cluster status`.

use crate::nacos;
use crate::traces::Exporter;
use atone_protocol::dyn_future;
use atone_tc_server_management::config::Config;
use atone_tc_server_management::security::Security;
use atone_tc_server_raft::raft::{Directory, DirectoryError};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use ureq::tls::TlsConfig;

const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

/// The message of a check that passed or failed.
pub type Finding = Result<String, String>;

/// Checks a configuration file.
pub fn check(file: &Path) -> Vec<Finding> {
    let config = match Config::load(file) {
        Ok(config) => config,
        Err(error) => return vec![Err(error.to_string())],
    };
    let mut found = vec![Ok(format!("{}: syntax is valid", file.display()))];
    found.extend(diagnose_config(&config));
    found
}

/// Checks a coordinator's settings. An *embedded* coordinator runs inside a proxy, and has its keys in the proxy's file.
/// `config.prefix()` is then `coordinator_`, so that the messages name the keys as that file does.
pub fn diagnose_config(config: &Config) -> Vec<Finding> {
    // A locked data directory means that the coordinator is running, so its ports may be in use.
    let used = Directory::is_used(&config.data_dir);
    let in_use = matches!(used, Ok(true));
    let grpc = check_port("listen", &config.listen, in_use);
    let http = check_port(&format!("{}http", config.prefix()), &config.http, in_use);
    let mut found = Vec::new();
    if let (Ok(grpc), Ok(http)) = (&grpc, &http) {
        // This loads the certificates and tokens, and refuses an unprotected port beyond loopback unless `insecure` is set.
        let guarded = Security::new(config, grpc.address, http.address);
        found.push(
            guarded.map(|_| "security settings are valid".to_owned()).map_err(|error| error.to_string()),
        );
    }
    // The gRPC address of an embedded coordinator is not configurable.
    if !config.embedded {
        found.push(grpc.map(|port| port.message));
    }

    // `[otlp]` is the export of traces. `[seata]` is the listener for applications that use the client library of Seata, another
    // coordinator.
    if let Some(Err(why)) = config.otlp.as_ref().map(Exporter::new) {
        found.push(Err(format!("[{}otlp] {why}", config.prefix())));
    }
    if let Some(seata) = &config.seata {
        let listener =
            seata.check().and_then(|()| check_port("[seata] listen", &seata.listen.to_string(), in_use));
        found.push(listener.map(|port| port.message));
        found.extend(nacos::Settings::of(config, seata.listen).err().map(Err));
    }
    found.extend(config.check_members().err().map(Err));
    found.extend(crate::configured_targets::open(&config.targets).err().map(Err));

    // Only a running coordinator can say whether rollbacks are blocked.
    if in_use && let Ok(http) = &http {
        found.extend(count_blocked(http.address, config.tls.is_some()).map(blocked_rollbacks));
    }
    found.push(http.map(|port| port.message));
    found.push(directory(&config.data_dir, used));
    found
}

/// A note on whom the HTTP API admits, if it has no tokens.
pub fn missing_tokens(config: &Config) -> Option<String> {
    if config.tokens_file.is_some() {
        return None;
    }
    let admitted = if config.insecure {
        format!("whoever reaches {}", config.http)
    } else {
        format!("only the process's own user and root, at {},", config.http)
    };
    Some(format!(
        "{}tokens_file is not set, so {admitted} can read rows and decide transactions; see atone token create",
        config.prefix()
    ))
}

/// Tries to reach each *target*, which is an HTTP service or a message broker that the coordinator may call. One that is down is
/// no fault of the configuration: it may start later.
#[dyn_future]
pub async fn probe_targets(config: &Config) -> Vec<Finding> {
    crate::configured_targets::open(&config.targets).unwrap_or_default().probe().await
}

/// Checks that Nacos, the registry in which Seata's clients find a coordinator, answers and lists no other coordinator. The check
/// also fails if the list cannot be read, because the node would then not register.
#[dyn_future]
pub async fn probe_nacos(config: &Config) -> Vec<Finding> {
    // `diagnose_config` reports invalid settings and an unreadable directory.
    let Some(seata) = &config.seata else { return Vec::new() };
    let Ok(Some(settings)) = nacos::Settings::of(config, seata.listen) else { return Vec::new() };
    let is_running = matches!(Directory::is_used(&config.data_dir), Ok(true));
    let identity = Directory::read_identity(&config.data_dir).ok().flatten();
    let cluster_id = identity.map(|me| me.cluster.to_string());

    // Which of the listed coordinators count as others depends on this node's cluster. A `Founder` will create a new cluster. A
    // `Joining` node may join the one that Nacos lists.
    let node = match &cluster_id {
        Some(cluster_id) => nacos::Node::Member { cluster_id, is_running },
        None if !config.join && config.members.is_empty() => nacos::Node::Founder,
        None => nacos::Node::Joining,
    };
    nacos::diagnose(&settings, node).await
}

/// The result of the check for blocked rollbacks.
pub fn blocked_rollbacks(count: u64) -> Finding {
    match count {
        0 => Ok("no rollback is blocked".to_owned()),
        _ => Err(format!(
            "blocked rollbacks hold their locks until they are resolved ({count} now); see atone health"
        )),
    }
}

/// Asks the running coordinator how many rollbacks are blocked. `None` if it does not answer.
fn count_blocked(mut http: SocketAddr, tls: bool) -> Option<u64> {
    if http.ip().is_unspecified() {
        http.set_ip(if http.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    // The request goes to this machine and holds no secret, and the certificate need not name this address.
    let provider = Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
    let trust = TlsConfig::builder().unversioned_rustls_crypto_provider(provider).disable_verification(true);
    let agent =
        ureq::Agent::config_builder().proxy(None).http_status_as_error(false).tls_config(trust.build());
    let agent = agent.timeout_global(Some(HEALTH_TIMEOUT)).build().new_agent();
    let scheme = if tls { "https" } else { "http" };
    let mut response = agent.get(format!("{scheme}://{http}/v1/health")).call().ok()?;
    response
        .body_mut()
        .read_json::<atone_tc_server_management::api::Health>()
        .ok()?
        .blocked
        .map(|count| count as u64)
}

/// A listening address that has passed its check.
struct UsablePort {
    /// As resolved.
    address: SocketAddr,
    message: String,
}

/// Checks that an address is free, or in use by the running coordinator. `in_use` says that one runs. `key` is the setting's
/// name, for the messages.
fn check_port(key: &str, address: &str, in_use: bool) -> Result<UsablePort, String> {
    let wrong = |error: &dyn std::fmt::Display| {
        format!("{key} = \"{address}\": {error}; choose a free address of this machine")
    };
    let at = address.to_socket_addrs().map_err(|error| wrong(&error))?.next();
    let at = at.ok_or_else(|| wrong(&"it resolves to no address"))?;
    match TcpListener::bind(at) {
        Ok(_) => Ok(UsablePort { address: at, message: format!("{key} {at} is free") }),
        Err(error) if in_use && error.kind() == ErrorKind::AddrInUse => Ok(UsablePort {
            address: at,
            message: format!("{key} {at} is in use by the running coordinator"),
        }),
        Err(error) => Err(wrong(&error)),
    }
}

/// Checks that the data directory can be used, and says whose it is.
fn directory(data: &Path, in_use: Result<bool, DirectoryError>) -> Finding {
    if in_use.map_err(|error| error.to_string())? {
        return Ok(format!("data_dir {} is in use by the running coordinator", data.display()));
    }
    if !data.exists() {
        return Ok(format!("data_dir {} will be created at startup", data.display()));
    }
    let identity = Directory::read_identity(data).map_err(|error| error.to_string())?;
    let identity = match identity {
        None => "has no node identity yet".to_owned(),
        Some(me) if me.removed => {
            return Err(format!(
                "data_dir {} belongs to node {}, which was removed from its cluster; empty it to use it \
                 as a new node",
                data.display(),
                me.node
            ));
        }
        Some(me) => format!("belongs to node {} of cluster {}", me.node, me.cluster),
    };
    Ok(format!("data_dir {} {identity}", data.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_text(text: &str) -> Vec<Finding> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        check(file.path())
    }

    #[test]
    fn each_error_names_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let data = format!("data_dir = \"{}\"", directory.path().display());
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = taken.local_addr().unwrap();
        let fine = check_text(&format!("{data}\nlisten = \"127.0.0.1:0\"\nhttp = \"127.0.0.1:0\""));
        assert!(fine.len() == 5 && fine.iter().all(Result::is_ok), "{fine:?}");
        let left = std::fs::read_dir(directory.path()).unwrap().count();
        assert_eq!(left, 0, "a file created by root would stop the coordinator from starting");
        for (text, reported) in [
            ("listn = 1".to_owned(), "listn"),
            ("[seata]\nallow = 1".to_owned(), "allow_from"),
            (
                format!("{data}\nlisten = '127.0.0.1:0'\nhttp = '127.0.0.1:0'\nseata.listen = '*:0'"),
                "allow_from",
            ),
            (format!("{data}\nhttp = \"{at}\"\nlisten = \"127.0.0.1:0\""), "http = "),
            (format!("{data}\nlisten = \"0.0.0.0:0\"\nhttp = \"127.0.0.1:0\""), "add [tls]"),
        ] {
            let found = check_text(&text);
            let remedy: Vec<_> = found.iter().filter_map(|found| found.as_ref().err()).collect();
            assert!(remedy.len() == 1 && remedy[0].contains(reported), "{text}: {found:?}");
        }
    }
}
