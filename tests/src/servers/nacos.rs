//! A mock of Nacos's HTTP API for service discovery, after its documentation and the sources of releases 2.5 and 3.0.
//!
//! Each version has only its own API, as 3.2 does, unless a test asks for both. Instances do not expire by themselves: a test says when Nacos forgets them.

use super::certificates::{Certificates, install_provider};
use axum::extract::Query;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

/// The user of a server that requires a login.
pub const USER: &str = "seata";
/// That user's password. It has characters that a form must escape.
pub const PASSWORD: &str = "hunter2 &=+%";

/// A major version of Nacos.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// It serves `/v1`.
    Two,
    /// It serves `/v3`.
    Three,
}

/// What identifies an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// As `namespace/group@@service/cluster`.
    pub place: String,
    /// Its host.
    pub ip: String,
    /// Its port.
    pub port: u16,
}

/// A registered instance.
#[derive(Debug, Clone)]
pub struct Instance {
    /// Whether its heartbeats are on time.
    pub healthy: bool,
    /// Its metadata.
    pub metadata: Value,
}

/// The server's state, which a test may read and change.
pub struct State {
    /// The API that it serves.
    pub version: Version,
    /// It serves the other version's API too, as 3.0 does.
    pub serves_both: bool,
    /// Whether every request needs a token.
    pub requires_login: bool,
    /// The tokens that have not expired.
    pub tokens: BTreeSet<String>,
    /// The registered instances.
    pub instances: BTreeMap<Key, Instance>,
    /// The operations that fail with the status 500: `list`, `register`, `heartbeat` or `remove`.
    pub failing: BTreeSet<&'static str>,
    /// How often each of those, and `login`, has been requested.
    pub counts: BTreeMap<&'static str, usize>,
    /// The URLs of all requests, as an access log has them.
    pub urls: Vec<String>,
}

type Parameters = BTreeMap<String, String>;
type Answer = (StatusCode, String);

impl State {
    fn answer(&mut self, method: &Method, uri: &Uri, headers: &HeaderMap, form: &str) -> Answer {
        self.urls.push(uri.to_string());
        let both = format!("/?{}&{form}", uri.query().unwrap_or_default()).parse().ok();
        let Some(Query(parameters)) = both.and_then(|uri| Query::<Parameters>::try_from_uri(&uri).ok())
        else {
            return (StatusCode::BAD_REQUEST, "malformed parameters".to_owned());
        };
        if self.serves_both {
            self.version = if uri.path().starts_with("/nacos/v1/") { Version::Two } else { Version::Three };
        }
        let is_heartbeat = parameters.get("heartBeat").is_some_and(|value| value == "true");
        let operation = match (self.version, method.as_str(), uri.path()) {
            (Version::Two, "POST", "/nacos/v1/auth/login" | "/nacos/v1/auth/users/login") => "login",
            (Version::Two, "GET", "/nacos/v1/ns/instance/list") => "list",
            (Version::Two, "POST", "/nacos/v1/ns/instance") => "register",
            (Version::Two, "PUT", "/nacos/v1/ns/instance/beat") => "heartbeat",
            (Version::Two, "DELETE", "/nacos/v1/ns/instance") => "remove",
            (Version::Three, "POST", "/nacos/v3/auth/user/login") => "login",
            (Version::Three, "GET", "/nacos/v3/client/ns/instance/list") => "list",
            (Version::Three, "POST", "/nacos/v3/client/ns/instance") if is_heartbeat => "heartbeat",
            (Version::Three, "POST", "/nacos/v3/client/ns/instance") => "register",
            (Version::Three, "DELETE", "/nacos/v3/client/ns/instance") => "remove",
            _ => return (StatusCode::NOT_FOUND, json!({"status": 404, "error": "Not Found"}).to_string()),
        };
        *self.counts.entry(operation).or_default() += 1;
        if operation == "login" {
            return self.log_in(&parameters);
        }
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let token = header("authorization").and_then(|value| value.strip_prefix("Bearer "));
        let token = token.or(header("accessToken")).or(parameters.get("accessToken").map(String::as_str));
        if self.requires_login && !token.is_some_and(|token| self.tokens.contains(token)) {
            return (StatusCode::FORBIDDEN, json!({"status": 403, "message": "token invalid!"}).to_string());
        }
        if self.failing.contains(operation) {
            return (StatusCode::INTERNAL_SERVER_ERROR, format!("caused: server error for {token:?}"));
        }
        match self.run(operation, &parameters) {
            Some(body) => (StatusCode::OK, body),
            None => (StatusCode::BAD_REQUEST, "a required parameter is missing or invalid".to_owned()),
        }
    }

    fn log_in(&mut self, parameters: &Parameters) -> Answer {
        let given = ["username", "password"].map(|name| parameters.get(name).map(String::as_str));
        if given != [Some(USER), Some(PASSWORD)] {
            return (StatusCode::FORBIDDEN, format!("user not found: {given:?}"));
        }
        let token = format!("secret-token-{}", self.counts["login"]);
        self.tokens.insert(token.clone());
        (StatusCode::OK, json!({"accessToken": token, "tokenTtl": 18_000, "globalAdmin": false}).to_string())
    }

    fn run(&mut self, operation: &str, parameters: &Parameters) -> Option<String> {
        let get = |name: &str| parameters.get(name).map(String::as_str).filter(|value| !value.is_empty());
        let is_v1 = self.version == Version::Two;
        let service = match get("serviceName")? {
            grouped if is_v1 && grouped.contains("@@") => grouped.to_owned(),
            name => format!("{}@@{name}", get("groupName").unwrap_or("DEFAULT_GROUP")),
        };
        let prefix = format!("{}/{service}/", get("namespaceId").unwrap_or("public"));
        let cluster = get("clusterName").unwrap_or("DEFAULT");
        if operation == "list" {
            // Only version 2 lists all clusters if none is named.
            let wanted = if is_v1 { get("clusters") } else { Some(cluster) };
            let hosts = self.hosts(&prefix, wanted);
            let info = json!({"name": service, "clusters": wanted, "cacheMillis": 1000, "lastRefTime": self.urls.len(), "hosts": hosts});
            return Some(
                if is_v1 { info } else { json!({"code": 0, "message": "success", "data": hosts}) }
                    .to_string(),
            );
        }

        let key =
            Key { place: prefix + cluster, ip: get("ip")?.to_owned(), port: get("port")?.parse().ok()? };
        match operation {
            "register" => {
                let metadata = serde_json::from_str(get("metadata").unwrap_or("{}")).ok()?;
                self.instances.insert(key, Instance { healthy: true, metadata });
            }
            "remove" => drop(self.instances.remove(&key)),
            _ => match (self.instances.get_mut(&key).map(|instance| instance.healthy = true), is_v1) {
                (Some(()), true) => {
                    return Some(json!({"code": 10_200, "clientBeatInterval": 5000}).to_string());
                }
                (None, true) => return Some(json!({"code": 20_404, "clientBeatInterval": 5000}).to_string()),
                (Some(()), false) => {}
                (None, false) => {
                    return Some(json!({"code": 21_003, "message": "instance not found"}).to_string());
                }
            },
        }
        Some(if is_v1 {
            "ok".to_owned()
        } else {
            json!({"code": 0, "message": "success", "data": "ok"}).to_string()
        })
    }

    fn hosts(&self, prefix: &str, wanted: Option<&str>) -> Vec<Value> {
        let host = |(key, instance): (&Key, &Instance)| {
            let cluster =
                key.place.strip_prefix(prefix).filter(|own| wanted.is_none_or(|wanted| wanted == *own))?;
            Some(json!({
                "ip": key.ip, "port": key.port, "weight": 1.0, "healthy": instance.healthy, "enabled": true,
                "ephemeral": true, "clusterName": cluster, "metadata": instance.metadata,
            }))
        };
        self.instances.iter().filter_map(host).collect()
    }
}

/// The server. It stops when it is dropped.
pub struct Nacos {
    port: u16,
    state: Arc<Mutex<State>>,
    _stop: oneshot::Sender<()>,
}

impl Nacos {
    /// Starts it on its own thread, because tests block theirs in HTTP calls. With certificates, it serves HTTPS as `localhost`.
    pub fn start(version: Version, certificates: Option<&Certificates>) -> std::io::Result<Self> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        let tls = certificates.map(acceptor).transpose().map_err(std::io::Error::other)?;
        let state = Arc::new(Mutex::new(State {
            version,
            serves_both: false,
            requires_login: false,
            tokens: BTreeSet::new(),
            instances: BTreeMap::new(),
            failing: BTreeSet::new(),
            counts: BTreeMap::new(),
            urls: Vec::new(),
        }));
        let shared = Arc::clone(&state);
        let routes = axum::Router::new().fallback(
            move |method: Method, uri: Uri, headers: HeaderMap, form: String| async move {
                shared.lock().unwrap().answer(&method, &uri, &headers, &form)
            },
        );
        let (stop, stopped) = oneshot::channel::<()>();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || {
            runtime.spawn(accept(listener, tls, routes));
            // Nothing is ever sent.
            let _ = runtime.block_on(stopped);
        });
        Ok(Self { port, state, _stop: stop })
    }

    /// Its port on loopback.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Its state. No request is answered while the guard lives.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// How often an operation has been requested.
    pub fn count(&self, operation: &str) -> usize {
        self.state().counts.get(operation).copied().unwrap_or_default()
    }
}

fn acceptor(certificates: &Certificates) -> Result<TlsAcceptor, Box<dyn std::error::Error + Send + Sync>> {
    install_provider();
    let chain = vec![CertificateDer::from_pem_file(certificates.path("server.crt"))?];
    let key = PrivateKeyDer::from_pem_file(certificates.path("server.key"))?;
    Ok(Arc::new(ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key)?).into())
}

async fn accept(listener: std::net::TcpListener, tls: Option<TlsAcceptor>, routes: axum::Router) {
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    while let Ok((socket, _)) = listener.accept().await {
        let tls = tls.clone();
        let routes = routes.clone();
        tokio::spawn(async move {
            match tls {
                None => serve(socket, routes).await,
                Some(tls) => {
                    if let Ok(socket) = tls.accept(socket).await {
                        serve(socket, routes).await;
                    }
                }
            }
        });
    }
}

async fn serve(socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, routes: axum::Router) {
    let server = auto::Builder::new(TokioExecutor::new());
    // A broken connection is its client's to report.
    let _ = server.serve_connection(TokioIo::new(socket), TowerToHyperService::new(routes)).await;
}
