//! Two PostgreSQL nodes under Patroni with synchronous replication, and their etcd.

use super::database::{APP, Kind, SERVICE};
use super::postgres::{SHOP, as_server_user, hand_over};
use super::process::Process;
use super::{ports, temp_dir::TempDir};
use crate::api::Api;
use crate::{Context, Result, install};
use serde_json::{Value, json};
use std::process::Command;

struct Node {
    port: u16,
    api: Api,
    process: Process,
}

/// A running cluster, with the tests' accounts and database.
pub struct Patroni {
    nodes: Vec<Node>,
    _etcd: Process,
    _dir: TempDir,
}

impl Patroni {
    /// Starts it, and waits for a primary and a standby.
    pub fn start() -> Result<Self> {
        let (bin, postgres) = (install::patroni()?, install::server(Kind::Pg15)?);
        let dir = TempDir::new("patroni")?;
        hand_over(dir.path())?;
        let [clients, peers] = [(); 2].map(|()| format!("127.0.0.1:{}", ports::free()));
        let mut etcd = Command::new(bin.join("etcd"));
        etcd.arg("--data-dir").arg(dir.join("etcd")).arg(format!("--initial-cluster=default=http://{peers}"));
        etcd.args(["listen-client", "advertise-client"].map(|key| format!("--{key}-urls=http://{clients}")));
        etcd.args(
            ["listen-peer", "initial-advertise-peer"].map(|key| format!("--{key}-urls=http://{peers}")),
        );
        let etcd = Process::start("etcd", &mut etcd, &dir.join("etcd.log"))?;
        let node = |index: usize| -> Result<Node> {
            let (port, api) = (ports::free(), ports::free());
            let listens = |port: u16| format!("127.0.0.1:{port}");
            let account = json!({ "username": SERVICE.0, "password": SERVICE.1 });
            let config = json!({
                "scope": "bank", "name": format!("n{index}"), "etcd3": { "host": clients }, "watchdog": { "mode": "off" },
                "restapi": { "listen": listens(api), "connect_address": listens(api) },
                "bootstrap": {
                    "dcs": { "loop_wait": 1, "synchronous_mode": true },
                    "initdb": [{ "encoding": "UTF8" }, { "locale": "C.UTF-8" }, "no-sync"],
                },
                "postgresql": {
                    "listen": listens(port), "connect_address": listens(port), "bin_dir": postgres.server.parent(),
                    "data_dir": dir.join(&format!("n{index}")), "pgpass": dir.join(&format!("pgpass{index}")),
                    "authentication": { "superuser": account, "replication": { "username": "standby", "password": SERVICE.1 } },
                    "pg_hba": ["host all,replication all 127.0.0.1/32 scram-sha-256"],
                    "basebackup": [{ "checkpoint": "fast" }],
                    "parameters": { "unix_socket_directories": "", "shared_buffers": "32MB" },
                },
            });
            let file = dir.join(&format!("n{index}.yml"));
            std::fs::write(&file, config.to_string()).or_fail(file.display())?;
            let mut command = as_server_user(Command::new(bin.join("patroni")));
            command.arg(file).current_dir(dir.path());
            let process = Process::start("patroni", &mut command, &dir.join(&format!("n{index}.log")))?;
            Ok(Node { port, api: Api::new(api), process })
        };
        let nodes = (0..2).map(node).collect::<Result<_>>()?;
        let mut cluster = Self { nodes, _etcd: etcd, _dir: dir };
        let primary = cluster.await_standby()?;
        let mut psql = Command::new(postgres.client);
        psql.arg(format!("postgres://{}:{}@127.0.0.1:{primary}/postgres", SERVICE.0, SERVICE.1));
        psql.args(["-c", &format!("CREATE ROLE {} LOGIN PASSWORD '{}'", APP.0, APP.1)]);
        install::run(psql.args(["-c", &format!("CREATE DATABASE {SHOP}")]))?;
        Ok(cluster)
    }

    /// Waits until the primary has a synchronous standby. Returns the primary's port.
    pub fn await_standby(&mut self) -> Result<u16> {
        let Node { api, process, .. } = &mut self.nodes[0];
        process.until("replicating", || {
            let cluster = api.get("/cluster").ok()?.1;
            let members = cluster["members"].as_array()?;
            let member =
                |role, state| members.iter().find(|one| one["role"] == role && one["state"] == state);
            member("sync_standby", "streaming")?;
            u16::try_from(member("leader", "running")?["port"].as_u64()?).ok()
        })
    }

    /// Has the nodes change roles. Returns the new primary's port.
    pub fn switch_over(&mut self) -> Result<u16> {
        let primary = self.await_standby()?;
        let from = usize::from(self.nodes[1].port == primary);
        let request: Value = json!({ "leader": format!("n{from}"), "candidate": format!("n{}", 1 - from) });
        let (status, text) = self.nodes[from].api.post_text("/switchover", &request.to_string())?;
        (status == 200).then_some(self.nodes[1 - from].port).or_fail(text)
    }
}

impl Drop for Patroni {
    /// Patroni must stop PostgreSQL, which it has started in a process group of its own.
    fn drop(&mut self) {
        for node in &mut self.nodes {
            let _ = node.process.stop();
        }
    }
}
