//! `atone doctor`'s checks of Nacos. They log in and list the instances, and change nothing.
//!
//! Nacos is the service registry in which Seata's clients find their coordinator. An *instance* is one coordinator's entry there.

use super::api::{Instance, describe_foreign};
use super::client::Client;
use super::settings::Settings;
use futures_util::future::join_all;

/// The message of a check that passed or failed.
type Finding = Result<String, String>;

/// The node whose configuration is checked. A `Member` already belongs to the Atone cluster with the id `cluster_id`.
#[derive(Clone, Copy)]
pub(crate) enum Node<'a> {
    Member {
        cluster_id: &'a str,
        is_running: bool,
    },
    /// It will create a cluster of its own.
    Founder,
    /// It will join a cluster, which may be the one that Nacos lists.
    Joining,
}

/// Checks each server, and what they list.
pub(crate) async fn diagnose(settings: &Settings, node: Node<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut listed: Option<Vec<Instance>> = None;
    let mut counts = Vec::new();

    // Ask each server by itself, and merge their lists.
    let results = join_all(settings.servers.iter().map(|server| list_at(settings, server))).await;
    for (server, result) in settings.servers.iter().zip(results) {
        match result {
            Ok((message, instances)) => {
                findings.push(Ok(message));
                counts.push((server, instances.len()));
                let all = listed.get_or_insert_default();
                for instance in instances {
                    if !all.contains(&instance) {
                        all.push(instance);
                    }
                }
            }
            Err(why) => findings.push(Err(format!("cannot list the instances in Nacos: {why}"))),
        }
    }
    if let Some(listed) = listed {
        for (server, count) in counts.into_iter().filter(|(_, count)| *count < listed.len()) {
            findings.push(Err(format!(
                "{server} lists only {count} of the {} instances in Nacos, so its clients miss coordinators. If that lasts, let \
                 Nacos serve its v1 API, or upgrade it beyond 3.2.1",
                listed.len()
            )));
        }
        findings.push(check_instances(settings, &listed, node));
    }
    findings
}

/// Lists the instances at one server. Also returns a message that says how it has answered.
async fn list_at(settings: &Settings, server: &str) -> Result<(String, Vec<Instance>), String> {
    let mut client = Client::new(Settings { servers: vec![server.to_owned()], ..settings.clone() });
    let instances = client.list().await?;
    let api = client.version().map(|version| format!(" with the API of Nacos {}", version as u8));

    // The list has arrived. If the login has failed nevertheless, this server has authentication turned off.
    let verdict = if client.is_logged_in() { "and accepts" } else { "which needs no login, and refuses" };
    let user = settings.login.as_ref().map(|login| format!(", {verdict} the user {}", login.username));
    Ok((format!("{server} answers{}{}", api.unwrap_or_default(), user.unwrap_or_default()), instances))
}

/// Fails if Nacos lists a coordinator of another cluster, or lacks this node although it is running.
fn check_instances(settings: &Settings, listed: &[Instance], node: Node<'_>) -> Finding {
    let Settings { service, address, .. } = settings;

    // The Atone cluster whose instances may be listed. For a founder, every listed instance is foreign.
    let cluster_id = match node {
        Node::Member { cluster_id, .. } => Some(cluster_id),
        Node::Founder => None,
        Node::Joining => listed.iter().find_map(|one| one.cluster_id.as_deref()),
    };
    let is_foreign = |one: &&Instance| one.cluster_id.is_none() || one.cluster_id.as_deref() != cluster_id;
    let foreign = Vec::from_iter(listed.iter().filter(is_foreign));
    if !foreign.is_empty() {
        return Err(describe_foreign(service, &foreign));
    }
    if listed.iter().any(|one| one.address == *address) {
        return Ok(format!("Nacos lists this node as {address}, and no other coordinator, for {service}"));
    }
    if matches!(node, Node::Member { is_running: true, .. }) {
        return Err(format!(
            "Nacos does not list the running node as {address} for {service}; see atone health, or restart the node if \
             [seata.nacos] has changed"
        ));
    }
    Ok(match cluster_id.filter(|_| !listed.is_empty()) {
        Some(id) => format!(
            "Nacos lists only Atone cluster {id} for {service}; a node of it will register as {address}"
        ),
        None => format!("Nacos lists no coordinator for {service}; this node will register as {address}"),
    })
}
