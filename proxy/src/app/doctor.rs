//! `atone-proxy --check`: runs the start-up checks against the real environment and reports what to fix. It
//! changes nothing, and may run beside a proxy that uses the same file.
//!
//! A *gateway* is an HTTP listener of the proxy that runs an application's requests in global transactions. That application is
//! its *upstream*. An *embedded* coordinator runs inside the proxy's process. A *tenant* is a group of proxies or databases that
//! sees only its own global transactions.

use super::{discovery, embedded, listener::Listeners};
use crate::checks::{diagnose_database, examine_accounts};
use atone_proxy_config::{CommitBy, Config, Gateway, Isolation};
use atone_proxy_coordinator_client::client::{Probed, probe};
use atone_proxy_database::Finding;
use std::{net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// How long to wait for the health page of a proxy on this machine.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most that is read of that page.
const PAGE_LIMIT: u64 = 1 << 20;
/// With more clock skew, logs and timelines are misleading.
const MAX_CLOCK_SKEW_S: u64 = 5;

/// Prints one line per check. Returns true if none failed.
pub async fn run(config: Result<Config, String>) -> bool {
    let found = match config {
        Ok(config) => {
            let mut found = vec![Finding::Pass(format!("{}: the configuration is valid", config.source()))];
            found.push(Listeners::diagnose_certificate(&config));
            found.extend(ports(&config).await);
            found.extend(weak_settings(&config));

            // Check the configured databases, and also those that their `also_serve` patterns match.
            let databases = discovery::all_sections(&config).await.unwrap_or_else(|error| {
                found.push(Finding::Fail(error));
                config.databases.clone()
            });
            for database in &databases {
                match database.account() {
                    Ok(account) => {
                        found.extend(diagnose_database(&database.name, &account).await);
                        found.extend(examine_accounts(database, &account).await);
                    }
                    Err(error) => found.push(Finding::Fail(error)),
                }
            }
            for gateway in &config.gateways {
                found.push(upstream(gateway).await);
            }
            found.extend(coordinators(&config).await);
            found.extend(coordinator_trouble(&config).await);
            found
        }
        Err(error) => vec![Finding::Fail(error)],
    };
    let failures = found.iter().filter(|found| matches!(found, Finding::Fail(_))).count();
    for found in &found {
        match found {
            Finding::Pass(text) => println!("ok    {text}"),
            Finding::Note(text) => println!("note  {text}"),
            Finding::Fail(text) => println!("FAIL  {text}"),
        }
    }
    failures == 0
}

/// A note for each setting that is weaker than in a file from `atone init`.
fn weak_settings(config: &Config) -> Vec<Finding> {
    let mut notes = Vec::from_iter(embedded::missing_tokens(config));
    if config.commit_by != CommitBy::Creator {
        notes.push(
            "any account that learns an xid can commit its transaction; set commit_by = \"creator\""
                .to_owned(),
        );
    }
    for database in &config.databases {
        // The check of the database reports an invalid account.
        if let Ok(account) = database.account()
            && let Some(note) = account.note_on_unverified_server()
        {
            notes.push(format!("database '{}': {note}", database.name));
        }
        if !database.write_rules().is_strict_by_default {
            notes.push(format!(
                "database '{}': a transaction can commit although one of its writes has failed; remove strict = false",
                database.name
            ));
        }
        if database.write_rules().isolation == Isolation::ReadUncommitted {
            notes.push(format!(
                "database '{}': at read_uncommitted, a transaction can commit a value that is rolled back later; \
                 remove the key isolation",
                database.name
            ));
        }
    }
    notes.into_iter().map(Finding::Note).collect()
}

/// Checks that each address is free, or used by the proxy that runs with this file.
async fn ports(config: &Config) -> Vec<Finding> {
    let page = health_page(config.http).await;
    let reports = |what: &str| page.as_ref().is_some_and(|page| page.contains(&format!("\"{what}\"")));

    // Each has the setting's name, its address, and whether the health page of a running proxy reports that address.
    let mut wanted = vec![("http".to_owned(), config.http, reports("listening"))];
    for database in &config.databases {
        let key = format!("database '{}': listen", database.name);
        wanted.push((key, database.listen, reports(&database.listen.to_string())));
    }
    for gateway in &config.gateways {
        wanted.push(("gateway: listen".to_owned(), gateway.listen, reports(&gateway.listen.to_string())));
    }
    let mut found = Vec::new();
    for (key, address, ours) in wanted {
        found.push(match TcpListener::bind(address).await {
            Ok(_) => Finding::Pass(format!("{key} {address} is free")),
            Err(_) if ours => Finding::Pass(format!("{key} {address} is used by the running proxy")),
            Err(error) => Finding::Fail(format!(
                "{key} {address}: {error}; choose another address, or stop the process that uses it"
            )),
        });
    }
    found
}

/// Why the proxy that runs with this file has no coordinator. It may be refusing one that is reachable.
async fn coordinator_trouble(config: &Config) -> Option<Finding> {
    let page: serde_json::Value =
        serde_json::from_str(health_page(config.http).await?.split_once("\r\n\r\n")?.1).ok()?;
    Some(Finding::Fail(format!(
        "the running proxy has no coordinator: {}",
        page["coordinator_trouble"].as_str()?
    )))
}

/// Checks that a gateway's application accepts connections. One that is down is no fault of the proxy: it may start later.
async fn upstream(gateway: &Gateway) -> Finding {
    let address = gateway.upstream.address();
    let what = format!("gateway {}: upstream {address}", gateway.listen);
    match tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(&address)).await {
        Ok(Ok(_)) => Finding::Pass(format!("{what} accepts connections")),
        Ok(Err(error)) => Finding::Note(format!("{what}: {error}; start the application")),
        Err(_) => Finding::Note(format!("{what} does not answer")),
    }
}

/// The health page of a running proxy, if there is one.
async fn health_page(http: SocketAddr) -> Option<String> {
    let ask = async {
        let mut stream = TcpStream::connect(http).await.ok()?;
        stream.write_all(b"GET /v1/health HTTP/1.0\r\n\r\n").await.ok()?;
        let mut page = String::new();
        stream.take(PAGE_LIMIT).read_to_string(&mut page).await.ok()?;
        Some(page)
    };
    tokio::time::timeout(PROBE_TIMEOUT, ask).await.ok()?
}

/// Checks the embedded coordinator's settings, or else that each coordinator answers, has the right time and knows a leader.
async fn coordinators(config: &Config) -> Vec<Finding> {
    if let Some(examined) = embedded::diagnose(config) {
        let mut found =
            vec![Finding::Pass("the coordinator is embedded, because coordinators is not set".into())];
        found.extend(examined.into_iter().map(|one| one.map_or_else(Finding::Fail, Finding::Pass)));

        // Nacos is a registry in which the clients of Seata, another transaction manager, find the coordinator. The targets are
        // the services and brokers that the coordinator calls. An unreachable target is only a note.
        let nacos = embedded::probe_nacos(config).await;
        found.extend(nacos.into_iter().map(|one| one.map_or_else(Finding::Fail, Finding::Pass)));
        let probed = embedded::probe_targets(config).await;
        found.extend(probed.into_iter().map(|one| one.map_or_else(Finding::Note, Finding::Pass)));
        return found;
    }
    let certificate = match config.certificate() {
        Ok(certificate) => certificate,
        Err(error) => return vec![Finding::Fail(error)],
    };

    // A database's tenant is an error if the configuration and the proxy's certificate name different ones.
    let tenant_errors = config.databases.iter().filter_map(|d| d.tenant(certificate.as_deref()).err());
    let mut found: Vec<Finding> = tenant_errors.map(Finding::Fail).collect();

    // `led` becomes true if some node is the leader or names one.
    let mut led = false;
    for address in &config.coordinators {
        let tenant = config.databases.first().and_then(|d| d.tenant(certificate.as_deref()).ok());
        match probe(address, certificate.clone(), &tenant.unwrap_or_default()).await {
            Ok(Probed { leader, ahead, blocked, .. }) => {
                // Only a follower names a leader. That name is empty if it knows none. `blocked` is the leader's number of the
                // tenant's blocked rollbacks, and `ahead` is the node's clock skew in seconds.
                let leads = leader.is_none();
                led |= leads || leader.is_some_and(|leader| !leader.is_empty());
                let how = if leads { "leader, accepts this proxy" } else { "follower, reachable" };
                found.push(Finding::Pass(format!("coordinator {address}: {how}")));
                found.extend(
                    leads.then(|| {
                        embedded::blocked_rollbacks(blocked).map_or_else(Finding::Fail, Finding::Pass)
                    }),
                );
                if let Some(ahead) = ahead.filter(|ahead| ahead.unsigned_abs() > MAX_CLOCK_SKEW_S) {
                    let which = if ahead > 0 { "ahead of" } else { "behind" };
                    found.push(Finding::Fail(format!(
                        "coordinator {address}: its clock is {} s {which} this machine's; \
                             synchronize both with NTP",
                        ahead.unsigned_abs()
                    )));
                }
            }
            Err(why) => found.push(Finding::Fail(format!("coordinator {address}: {why}"))),
        }
    }
    if !led {
        let text = "coordinators: no leader found; see atone cluster status";
        found.push(Finding::Fail(text.into()));
    }
    found
}
