//! A small client for the HTTP API, and a runner for the `atone` CLI.

use crate::servers::binaries::{Profile, binaries};
use crate::{Context, Failure, Result};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The API at one address.
#[derive(Clone, Debug)]
pub struct Api {
    base: String,
    agent: ureq::Agent,
}

/// An HTTP status code and the JSON body.
pub type Response = (u16, Value);

impl Api {
    /// The API on this loopback port.
    pub fn new(port: u16) -> Self {
        Self::at(&format!("127.0.0.1:{port}"))
    }

    /// The API at this `host:port`.
    pub fn at(address: &str) -> Self {
        Self { base: format!("http://{address}"), agent: agent(Duration::from_secs(20)) }
    }

    /// The same API, with another timeout for each request.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { agent: agent(timeout), ..self }
    }

    /// Its URL.
    pub fn url(&self) -> &str {
        &self.base
    }

    /// GET, with the body as text.
    pub fn get_text(&self, path: &str) -> Result<(u16, String)> {
        let mut response = self.agent.get(format!("{}{path}", self.base)).call().or_fail(path)?;
        let text = response.body_mut().read_to_string().or_fail(path)?;
        Ok((response.status().as_u16(), text))
    }

    /// GET, with the body as JSON.
    pub fn get(&self, path: &str) -> Result<Response> {
        let (status, text) = self.get_text(path)?;
        Ok((status, parse(path, &text)?))
    }

    /// POST with a JSON body. `Value::Null` sends an empty body.
    pub fn post(&self, path: &str, body: &Value) -> Result<Response> {
        let (status, text) =
            self.post_text(path, &if body.is_null() { String::new() } else { body.to_string() })?;
        Ok((status, parse(path, &text)?))
    }

    /// POST, with the response as text.
    pub fn post_text(&self, path: &str, json: &str) -> Result<(u16, String)> {
        let request = self.agent.post(format!("{}{path}", self.base));
        let response = match json {
            "" => request.send_empty(),
            json => request.header("content-type", "application/json").send(json),
        };
        let mut response = response.or_fail(path)?;
        let text = response.body_mut().read_to_string().or_fail(path)?;
        Ok((response.status().as_u16(), text))
    }

    /// POST with a header and no body. Returns the status code.
    pub fn post_with_header(&self, path: &str, name: &str, value: &str) -> Result<u16> {
        let request = self.agent.post(format!("{}{path}", self.base)).header(name, value);
        Ok(request.send_empty().or_fail(path)?.status().as_u16())
    }

    /// Begins a global transaction and returns its xid.
    pub fn begin(&self, name: &str, timeout_ms: u64) -> Result<String> {
        let (status, body) =
            self.post("/v1/transactions", &json!({"name": name, "timeout_ms": timeout_ms}))?;
        let xid = body["xid"].as_str().filter(|_| status == 201);
        xid.map(str::to_owned).or_fail(format!("begin returned {status} {body}"))
    }

    /// Commits.
    pub fn commit(&self, xid: &str) -> Result<Response> {
        self.post(&format!("/v1/transactions/{xid}/commit"), &Value::Null)
    }

    /// Rolls back.
    pub fn rollback(&self, xid: &str) -> Result<Response> {
        self.post(&format!("/v1/transactions/{xid}/rollback"), &json!({"reason": "asked by a test"}))
    }

    /// The details of one transaction.
    pub fn transaction(&self, xid: &str) -> Result<Response> {
        self.get(&format!("/v1/transactions/{xid}"))
    }

    /// The status of a transaction.
    pub fn status(&self, xid: &str) -> Result<String> {
        let (code, body) = self.transaction(xid)?;
        let status = body["status"].as_str().filter(|_| code == 200);
        status.map(str::to_owned).or_fail(format!("{xid}: {code} {body}"))
    }

    /// The value of the counter with this name and these labels. One that has not been used yet is 0.
    pub fn counter(&self, name: &str) -> Result<u64> {
        let (_, text) = self.get_text("/metrics")?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map_or(Ok(0), |value| value.parse().or_fail(format!("{name} is {value}")))
    }

    /// The messages in which the leader names an unhealthy proxy and the cause.
    pub fn unhealthy_proxies(&self) -> Result<Vec<String>> {
        let (_, body) = self.get("/v1/health")?;
        let problems = body["problems"].as_array().or_fail(format!("no list of problems in {body}"))?;
        let messages = problems.iter().filter_map(|problem| problem["message"].as_str());
        Ok(messages.filter(|message| message.contains("is unhealthy")).map(str::to_owned).collect())
    }

    /// Waits until this many sessions wait for the transaction `holder`.
    pub async fn await_waiters(&self, holder: &str, count: usize) {
        crate::wait::until(&format!("{count} sessions wait for {holder}"), async || {
            let (_, body) = self.get("/v1/waits").map_err(|error| error.to_string())?;
            let waits = body["waits"].as_array().into_iter().flatten();
            let found = waits.filter(|wait| wait["blocked_by"].to_string().contains(holder)).count();
            if found >= count { Ok(()) } else { Err(body.to_string()) }
        })
        .await;
    }

    /// The locks that match a query such as `xid=…` or `table=shop.item&key=1`. An empty query matches all.
    pub fn locks(&self, query: &str) -> Result<Vec<Value>> {
        let (status, mut body) = self.get(&format!("/v1/locks?{query}"))?;
        match body["locks"].take() {
            Value::Array(locks) if status == 200 => Ok(locks),
            _ => Err(Failure::new(format!("locks returned {status} {body}"))),
        }
    }
}

fn agent(timeout: Duration) -> ureq::Agent {
    let config = ureq::Agent::config_builder().http_status_as_error(false);
    config.timeout_global(Some(timeout)).proxy(None).build().into()
}

fn parse(path: &str, text: &str) -> Result<Value> {
    serde_json::from_str(text).or_fail(format!("{path} returned no JSON but '{text}'"))
}

/// Runs the debug build of `atone` against a server. Returns the exit code, stdout and stderr.
pub fn atone(server: &str, args: &[&str]) -> Result<(i32, String, String)> {
    run_cli(&binaries(Profile::Debug)?.atone, server, args)
}

/// Like `atone`, with the program at this path.
pub fn run_cli(program: &Path, server: &str, args: &[&str]) -> Result<(i32, String, String)> {
    let output =
        Command::new(program).args(["--server", server]).args(args).output().or_fail("running atone")?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok((output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr)))
}
