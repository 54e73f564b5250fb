//! A server with the schema `shop`, a coordinator and two proxies.

use super::Checked;
use super::client::{Client, Variant};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;
use std::time::Duration;

pub(crate) struct Cluster {
    pub kind: Kind,
    proxies: [Proxy; 2],
    coordinator: Coordinator,
    database: Database,
}

/// With this key, a read at `read_committed` still waits when a slow test comes to its decision.
pub(crate) const PATIENT_READS: &str = "read_wait_ms = 600000";

/// Creates the schema, and runs these statements in it. Returns the connection, which bypasses the proxy.
pub(crate) async fn create_schema(database: &Database, definitions: &[&str]) -> Client {
    let (kind, port) = (database.kind(), database.port());
    let (home, owner) = if kind.is_postgres() { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
    let mut admin = Session::open_as(SERVICE, kind, port, home).await.unwrap();
    admin.query(&format!("CREATE SCHEMA shop {owner}")).await.unwrap();
    let mut direct = Client::open(kind, port).await;
    for sql in definitions {
        direct.must(sql).await;
    }
    direct
}

impl Cluster {
    /// Also returns a direct connection.
    pub(crate) async fn start(kind: Kind, definitions: &[&str]) -> (Self, Client) {
        Self::start_with(kind, definitions, PATIENT_READS).await
    }

    /// The same, with these further keys in the proxies' `[[database]]` section.
    pub(crate) async fn start_with(kind: Kind, definitions: &[&str], keys: &str) -> (Self, Client) {
        let database = Database::lease(kind).unwrap();
        let direct = create_schema(&database, definitions).await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let proxy =
            || Proxy::start_with(Profile::Debug, Some(&coordinator.grpc()), &[&database], keys).unwrap();
        (Self { kind, proxies: [proxy(), proxy()], coordinator, database }, direct)
    }

    /// The first proxy's port.
    pub(crate) fn port(&self) -> u16 {
        self.proxies[0].port(self.kind)
    }

    pub(crate) async fn client(&self, variant: Variant) -> Client {
        let port = self.proxies[usize::from(variant.second_proxy)].port(self.database.kind());
        let mut client = Client::open(self.kind, port).await;
        client.prepared = variant.prepared;
        if variant.global {
            client.begin_global().await;
        }
        client
    }

    /// An undecided global transaction with one branch for each of these statements.
    pub(crate) async fn holding(&self, script: &str) -> Client {
        let mut holder = self.client(Variant { global: true, ..Variant::default() }).await;
        holder.run(script).await.unwrap();
        holder
    }

    pub(crate) fn restart_coordinator_with(&mut self, failpoints: &str) {
        self.coordinator.restart_with(failpoints).unwrap();
    }

    /// Completes once the coordinator's state has the end of this transaction's rollback.
    pub(crate) async fn await_undo(&self, xid: &str) {
        wait::until("the transaction is undone", async || {
            let status = self.coordinator.api().status(xid).unwrap();
            if status == "rolled_back" { Ok(()) } else { Err(status) }
        })
        .await;
    }

    /// Kills the coordinator, starts the work, and starts the coordinator again a moment later. Then it rolls the holder back.
    pub(crate) async fn through_outage<T>(
        &mut self,
        mut holder: Client,
        work: impl Future<Output = T>,
    ) -> Checked<T> {
        self.coordinator.kill9();
        let mut work = std::pin::pin!(work);
        let early = tokio::time::timeout(Duration::from_secs(1), &mut work).await;
        self.coordinator.restart().unwrap();
        let rest = async { if let Ok(result) = early { result } else { work.await } };
        let (result, decided) = tokio::join!(rest, holder.decide(false));
        decided.map(|()| result)
    }

    /// Runs the work until it waits for the holder, and then the `interruption`. Returns the results of both.
    pub(crate) async fn once_waiting<T, U>(
        &self,
        holder: &Client,
        work: impl Future<Output = T>,
        interruption: impl Future<Output = U>,
    ) -> (T, U) {
        let interrupt = async {
            self.coordinator.api().await_waiters(holder.xid.as_ref().expect("the holder is global"), 1).await;
            interruption.await
        };
        tokio::join!(work, interrupt)
    }

    /// Completes once the coordinator shows no lock wait.
    pub(crate) async fn no_wait(&self) {
        atone_tests::wait::until("no session waits", async || {
            let (_, body) = self.coordinator.api().get("/v1/waits").expect("the coordinator answers");
            if body["waits"].as_array().is_some_and(Vec::is_empty) { Ok(()) } else { Err(body) }
        })
        .await;
    }

    /// Completes once the coordinator shows a lock wait.
    pub(crate) async fn any_wait(&self) {
        self.coordinator.api().await_waiters("", 1).await;
    }

    /// Runs the work, and fails if the coordinator shows a lock wait meanwhile.
    pub(crate) async fn without_wait<T>(&self, work: impl Future<Output = Checked<T>>) -> Checked<T> {
        let mut work = std::pin::pin!(work);
        tokio::select! {
            result = &mut work => return result,
            () = self.any_wait() => {}
        }
        work.await.and(Err("it waited".to_owned()))
    }

    /// Decides the holder as soon as the work has ended or waits for it. Also returns whether it waited.
    pub(crate) async fn beside<T>(
        &self,
        mut holder: Client,
        commits: bool,
        work: impl Future<Output = Checked<T>>,
    ) -> Checked<(T, bool)> {
        let (api, xid) = (self.coordinator.api(), holder.xid.clone().expect("the holder is global"));
        let mut work = std::pin::pin!(work);
        let early = tokio::select! {
            result = &mut work => Some(result),
            () = api.await_waiters(&xid, 1) => None,
        };
        let waited = early.is_none();
        let rest = async { if let Some(result) = early { result } else { work.await } };
        let (result, decided) = tokio::join!(rest, holder.decide(commits));
        let value = result?;
        decided.map(|()| (value, waited))
    }
}
