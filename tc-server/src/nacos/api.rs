//! The requests and replies of Nacos's HTTP APIs. This module does no I/O.
//!
//! | | Nacos 2 | Nacos 3 |
//! |---|---|---|
//! | log in | `POST /v1/auth/login` | `POST /v3/auth/user/login` |
//! | list | `GET /v1/ns/instance/list` | `GET /v3/client/ns/instance/list` |
//! | register | `POST /v1/ns/instance` | `POST /v3/client/ns/instance` |
//! | heartbeat | `PUT /v1/ns/instance/beat` | the same as to register, with `heartBeat=true` |
//! | remove | `DELETE /v1/ns/instance` | `DELETE /v3/client/ns/instance` |
//!
//! Nacos is a service registry. Seata is another coordinator whose protocol Atone also speaks, and its clients look their
//! coordinator up in Nacos. An *instance* is one registered address of a service, here one coordinator node. Nacos keeps it only
//! while *heartbeats* renew it.

use hyper::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fmt;

/// The key in an instance's metadata that has the id of its Atone cluster.
const CLUSTER_ID_KEY: &str = "atone.cluster";
/// A key and value of the instance's metadata. By default, Nacos lists a silent instance as unhealthy from 15 s on, and drops it
/// after 30 s. Seata's client ignores an empty list, but has no coordinator if all are unhealthy. So a node asks to be dropped
/// after 15 s already, and is never listed as unhealthy when it is cut off from Nacos.
const DELETE_TIMEOUT: (&str, &str) = ("preserved.ip.delete.timeout", "15000");
/// The `code` values in replies. Nacos 2 serves the `/v1` API.
const V1_OK: i64 = 10_200;
const V1_NOT_FOUND: i64 = 20_404;
const V3_OK: i64 = 0;
const V3_NOT_FOUND: i64 = 21_003;
/// The characters that are percent-encoded in a query or a form.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// A major version of Nacos.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Two = 2,
    Three = 3,
}

/// The place in Nacos where clients look. `cluster` is Nacos's own grouping of instances, and not the Atone cluster.
#[derive(Debug, Clone)]
pub(super) struct Service {
    pub namespace: String,
    pub group: String,
    pub name: String,
    pub cluster: String,
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { namespace, group, name, cluster } = self;
        write!(f, "{name} (namespace {namespace}, group {group}, cluster {cluster})")
    }
}

/// The address of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Address {
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// An instance that clients may use: it is healthy and enabled.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Instance {
    pub address: Address,
    /// The id of its Atone cluster. `None` for another program, such as seata-server.
    pub cluster_id: Option<String>,
}

/// What a node asks of Nacos, once it has logged in.
#[derive(Clone, Copy)]
pub(super) enum Operation<'a> {
    List,
    Register {
        cluster_id: &'a str,
    },
    /// Renews the instance. It never registers one, because it does not describe one.
    Heartbeat,
    Remove,
}

/// The result of an [`Operation`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Listed(Vec<Instance>),
    Done,
    /// Nacos does not know the instance of a heartbeat.
    NotRegistered,
}

/// An HTTP request. Its path is relative to the server's base path, and `form` is its URL-encoded body.
pub(super) struct Request {
    pub method: Method,
    pub path_and_query: String,
    pub form: String,
}

fn encode(pairs: &[(&str, String)]) -> String {
    let pair = |(name, value): &(&str, String)| format!("{name}={}", utf8_percent_encode(value, ESCAPED));
    Vec::from_iter(pairs.iter().map(pair)).join("&")
}

/// The request for a token. The password is in the body, because servers log URLs.
pub(super) fn login_request(version: Version, username: &str, password: &str) -> Request {
    let path = match version {
        Version::Two => "/v1/auth/login",
        Version::Three => "/v3/auth/user/login",
    };
    let form = encode(&[("username", username.to_owned()), ("password", password.to_owned())]);
    Request { method: Method::POST, path_and_query: path.to_owned(), form }
}

/// The token in the reply to a login.
pub(super) fn access_token(body: &str) -> Option<String> {
    let reply: Value = serde_json::from_str(body).ok()?;
    Some(reply["accessToken"].as_str()?.to_owned()).filter(|token| !token.is_empty())
}

impl Operation<'_> {
    /// The request for the instance at `address`.
    pub(super) fn request(self, version: Version, service: &Service, address: &Address) -> Request {
        let (path, service_name) = match version {
            Version::Two => ("/v1/ns/instance", format!("{}@@{}", service.group, service.name)),
            Version::Three => ("/v3/client/ns/instance", service.name.clone()),
        };
        let mut query = vec![
            ("namespaceId", service.namespace.clone()),
            ("groupName", service.group.clone()),
            ("serviceName", service_name),
        ];
        let cluster = service.cluster.clone();
        match (self, version) {
            (Self::List, Version::Two) => query.push(("clusters", cluster)),
            (Self::List, Version::Three) => query.push(("clusterName", cluster)),
            (Self::Register { .. } | Self::Heartbeat | Self::Remove, _) => query.extend([
                ("clusterName", cluster),
                ("ip", address.host.clone()),
                ("port", address.port.to_string()),
                ("ephemeral", "true".to_owned()),
            ]),
        }
        let (method, suffix) = match (self, version) {
            (Self::List, _) => (Method::GET, "/list"),
            (Self::Register { cluster_id }, _) => {
                let metadata = json!({CLUSTER_ID_KEY: cluster_id, DELETE_TIMEOUT.0: DELETE_TIMEOUT.1});
                query.push(("metadata", metadata.to_string()));
                (Method::POST, "")
            }
            (Self::Heartbeat, Version::Two) => (Method::PUT, "/beat"),
            (Self::Heartbeat, Version::Three) => {
                query.push(("heartBeat", "true".to_owned()));
                (Method::POST, "")
            }
            (Self::Remove, _) => (Method::DELETE, ""),
        };
        Request { method, path_and_query: format!("{path}{suffix}?{}", encode(&query)), form: String::new() }
    }

    /// Reads the body of a response with the status 200. `None` if it reports an error, or is not Nacos's.
    pub(super) fn reply(self, version: Version, body: &str) -> Option<Reply> {
        // A body that is not JSON has none of the fields below.
        let json: Value = serde_json::from_str(body).unwrap_or_default();
        match (self, version, json["code"].as_i64()) {
            (Self::List, Version::Two, _) => live_instances(&json["hosts"]).map(Reply::Listed),
            (Self::List, Version::Three, Some(V3_OK)) => live_instances(&json["data"]).map(Reply::Listed),
            (Self::Heartbeat, Version::Two, Some(V1_NOT_FOUND))
            | (Self::Heartbeat, Version::Three, Some(V3_NOT_FOUND)) => Some(Reply::NotRegistered),
            (Self::Heartbeat, Version::Two, Some(V1_OK)) | (_, Version::Three, Some(V3_OK)) => {
                Some(Reply::Done)
            }
            (Self::Register { .. } | Self::Remove, Version::Two, _) if body.trim() == "ok" => {
                Some(Reply::Done)
            }
            _ => None,
        }
    }
}

/// An instance as Nacos lists it.
#[derive(Deserialize)]
struct Listed {
    ip: String,
    port: u16,
    healthy: Option<bool>,
    enabled: Option<bool>,
    #[serde(default)]
    metadata: Value,
}

/// The instances that are healthy and enabled. `None` unless this is a list, and all of it can be read.
fn live_instances(list: &Value) -> Option<Vec<Instance>> {
    let listed = Vec::<Listed>::deserialize(list).ok()?;
    let live = listed.into_iter().filter(|one| one.healthy != Some(false) && one.enabled != Some(false));
    let instance = |Listed { ip, port, metadata, .. }| Instance {
        address: Address { host: ip.replace(char::is_control, ""), port },
        cluster_id: metadata[CLUSTER_ID_KEY].as_str().map(str::to_owned),
    };
    Some(live.map(instance).collect())
}

/// The error for *foreign* instances, which are not coordinators of this Atone cluster. It also says what to do.
pub(super) fn describe_foreign(service: &Service, foreign: &[&Instance]) -> String {
    const MAX_NAMED: usize = 5;
    let named = foreign.iter().take(MAX_NAMED).map(|instance| match instance.cluster_id {
        Some(_) => format!("{} (another Atone cluster)", instance.address),
        None => instance.address.to_string(),
    });
    format!(
        "Nacos lists another coordinator for {service}: {}. Clients would use two lock tables. Stop it, or choose another cluster",
        Vec::from_iter(named).join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_list_is_a_list() {
        for version in [Version::Two, Version::Three] {
            for body in [
                "",
                "ok",
                "<html>Sign in</html>",
                "{}",
                r#"{"code":0,"data":null,"hosts":null}"#,
                r#"{"code":30000,"data":[]}"#,
                r#"{"code":0,"data":[{"ip":"a"}],"hosts":[{"ip":"a"}]}"#,
            ] {
                assert_eq!(Operation::List.reply(version, body), None, "{body}");
            }
            let empty = r#"{"code":0,"data":[],"hosts":[]}"#;
            assert_eq!(Operation::List.reply(version, empty), Some(Reply::Listed(Vec::new())));
        }
    }

    #[test]
    fn an_instance_is_live_unless_nacos_says_otherwise() {
        let list = json!([
            {"ip": "a", "port": 1, "healthy": false},
            {"ip": "b", "port": 1, "enabled": false},
            {"ip": "c", "port": 1, "metadata": null},
        ]);
        let address = Address { host: "c".to_owned(), port: 1 };
        assert_eq!(live_instances(&list).unwrap(), [Instance { address, cluster_id: None }]);
    }

    #[test]
    fn an_error_with_the_status_200_is_no_success() {
        for operation in [Operation::Register { cluster_id: "1" }, Operation::Heartbeat, Operation::Remove] {
            for body in ["", r#"{"code":30000,"message":"server error"}"#] {
                assert_eq!(
                    [Version::Two, Version::Three].map(|one| operation.reply(one, body)),
                    [None, None]
                );
            }
        }
    }
}
