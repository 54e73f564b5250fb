//! Runs an operation on any server of a Nacos cluster. It detects the version and logs in as needed.
//!
//! Seata is another system for distributed transactions, whose client libraries can use Atone as their coordinator. They find it
//! in Nacos, a service registry, where each registered address is an *instance*. An `Operation` is one request to that registry,
//! such as to register this node or to list the instances.
//!
//! Nacos 2 and Nacos 3 have different HTTP APIs (see `api`). The attempts nest: `run` tries each server, `run_on` tries each
//! version's API there, and `attempt` logs in and sends one request.

use super::api::{self, Instance, Operation, Reply, Version};
use super::http::{Http, Response};
use super::settings::{Login, Settings};
use hyper::StatusCode;

/// The most characters of a response that an error shows.
const MAX_EXCERPT: usize = 200;

/// Why an attempt with one version's API has failed.
enum Failure {
    /// The server does not have that API.
    NoSuchApi,
    /// The server does not accept the token, or wants one.
    Denied(String),
    /// The server has answered with another error.
    Refused(String),
    /// The server is unreachable, or the password cannot be read. The other version's API is not tried.
    Other(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}

pub(super) struct Client {
    settings: Settings,
    http: Http,
    /// The index of the server that has answered last.
    server: usize,
    /// The version whose API has answered last.
    detected: Option<Version>,
    token: Option<String>,
    /// The last operation has succeeded although its login had failed. The warning about that is then not repeated.
    is_login_ignored: bool,
}

impl Client {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            http: Http::new(settings.tls.clone()),
            settings,
            server: 0,
            detected: None,
            token: None,
            is_login_ignored: false,
        }
    }

    /// Whether the server has accepted the login.
    pub(super) fn is_logged_in(&self) -> bool {
        self.token.is_some()
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The version of the server that has answered last.
    pub(super) fn version(&self) -> Option<Version> {
        self.detected
    }

    /// The instances that clients may use.
    pub(super) async fn list(&mut self) -> Result<Vec<Instance>, String> {
        match self.run(Operation::List).await? {
            Reply::Listed(instances) => Ok(instances),
            Reply::Done | Reply::NotRegistered => Err("the reply has no list".to_owned()),
        }
    }

    /// Tries each server once. The error has the reason of each.
    pub(super) async fn run(&mut self, operation: Operation<'_>) -> Result<Reply, String> {
        let mut reasons = Vec::new();
        for _ in 0..self.settings.servers.len() {
            let server = self.settings.servers[self.server].clone();
            match self.run_on(&server, operation).await {
                Ok(reply) => return Ok(reply),
                Err(why) => reasons.push(format!("{server}: {why}")),
            }
            self.server = (self.server + 1) % self.settings.servers.len();
        }
        Err(reasons.join("; "))
    }

    /// Runs an operation on one server, with each version's API in turn unless the version is configured.
    async fn run_on(&mut self, server: &str, operation: Operation<'_>) -> Result<Reply, String> {
        // The older API comes first each time. From Nacos 3.0 to 3.2.1, only its requests reach the server that is responsible
        // for an instance (https://github.com/alibaba/nacos/issues/14992). The releases of Nacos 3 differ in how they refuse the
        // older API, so any error response leads on to the newer one.
        let versions =
            self.settings.version.map_or(vec![Version::Two, Version::Three], |version| vec![version]);
        let mut refusal = None;
        self.detected = None;
        for version in versions {
            let had_token = self.token.is_some();
            let mut result = self.attempt(server, version, operation).await;
            if had_token && matches!(result, Err(Failure::Denied(_))) {
                // The token has expired.
                self.token = None;
                result = self.attempt(server, version, operation).await;
            }
            match result {
                Ok(reply) => {
                    self.detected = Some(version);
                    return Ok(reply);
                }
                Err(Failure::NoSuchApi) => {}
                Err(Failure::Denied(why) | Failure::Refused(why)) => refusal = Some(why),
                Err(Failure::Other(why)) => return Err(why),
            }
        }
        if let Some(why) = refusal {
            return Err(why);
        }
        Err(match self.settings.version {
            Some(version) => {
                format!("it has no API of Nacos {}; check version and context_path", version as u8)
            }
            None => "it has no API of Nacos 2 or 3; check the port and context_path".to_owned(),
        })
    }

    /// Runs an operation with one version's API, after a login if there is no token.
    async fn attempt(
        &mut self,
        server: &str,
        version: Version,
        operation: Operation<'_>,
    ) -> Result<Reply, Failure> {
        // A server that requires no login may refuse every login. Nacos's own client then goes on without a token.
        let mut failed_login = None;
        if let Some(login) = self.settings.login.as_ref().filter(|_| self.token.is_none()) {
            match self.log_in(server, version, login).await {
                Ok(token) => self.token = Some(token),
                Err(Failure::Denied(why)) => failed_login = Some(why),
                Err(failure @ (Failure::NoSuchApi | Failure::Refused(_) | Failure::Other(_))) => {
                    return Err(failure);
                }
            }
        }
        let request = operation.request(version, &self.settings.service, &self.settings.address);
        let response = self.http.send(server, request, self.token.as_deref()).await?;
        if response.status == StatusCode::OK
            && let Some(reply) = operation.reply(version, &response.body)
        {
            if let Some(why) = failed_login.as_ref().filter(|_| !self.is_login_ignored) {
                tracing::warn!("Nacos at {server} answers without a token, but: {why}");
            }
            self.is_login_ignored = failed_login.is_some();
            return Ok(reply);
        }

        // The operation has failed. The kind of failure tells the caller what to try next.
        if lacks_api(&response) {
            return Err(Failure::NoSuchApi);
        }

        // The failed login is the likely cause. It is not `Denied`, because another login would fail too.
        if let Some(why) = failed_login {
            return Err(Failure::Refused(why));
        }
        let status = response.status.as_u16();
        if !matches!(response.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Err(Failure::Refused(format!(
                "unexpected response, HTTP {status}: {}",
                self.excerpt(&response.body)
            )));
        }
        Err(Failure::Denied(match &self.settings.login {
            Some(Login { username, .. }) => {
                format!("HTTP {status}; let the user {username} read and write this namespace")
            }
            None => format!("HTTP {status}; set username and password_file"),
        }))
    }

    /// Logs in, and returns the token. No error shows the response, which may repeat the password.
    async fn log_in(&self, server: &str, version: Version, login: &Login) -> Result<String, Failure> {
        let request = api::login_request(version, &login.username, &login.password()?);
        let response = self.http.send(server, request, None).await?;
        if lacks_api(&response) {
            return Err(Failure::NoSuchApi);
        }
        api::access_token(&response.body).ok_or_else(|| {
            Failure::Denied(format!(
                "cannot log in as {} (HTTP {}); check username and password_file",
                login.username,
                response.status.as_u16()
            ))
        })
    }

    /// The start of a response, for display. A server may repeat the token that it has got.
    fn excerpt(&self, body: &str) -> String {
        let text = self.token.as_ref().map_or_else(|| body.to_owned(), |token| body.replace(token, "***"));
        text.chars().filter(|c| !c.is_control()).take(MAX_EXCERPT).collect()
    }
}

fn lacks_api(response: &Response) -> bool {
    matches!(response.status, StatusCode::NOT_FOUND | StatusCode::GONE | StatusCode::NOT_IMPLEMENTED)
}
