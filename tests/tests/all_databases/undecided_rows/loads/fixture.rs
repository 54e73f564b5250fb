//! A server, a coordinator and two proxies.

use crate::undecided_rows::client::Client;
use crate::undecided_rows::cluster::PATIENT_READS;
use crate::undecided_rows::cluster::create_schema;
use crate::undecided_rows::{Checked, same};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;
use std::fmt::Debug;

/// With this key, a read uses before images at once. So it waits only if they cannot answer it.
pub(crate) const IMPATIENT_READS: &str = "read_wait_ms = 0";

/// The table for [`Fixture::await_views`].
pub(crate) const EVENT_TABLE: &str = "CREATE TABLE event_marker (id INT PRIMARY KEY)";

pub(crate) struct Fixture {
    pub kind: Kind,
    pub proxies: [Proxy; 2],
    pub coordinator: Coordinator,
    pub database: Database,
}

impl Fixture {
    /// Runs the definitions in the schema `shop`. Also returns a direct connection.
    pub(crate) async fn start(kind: Kind, definitions: &[&str]) -> (Self, Client) {
        Self::on(Database::lease(kind).unwrap(), definitions, PATIENT_READS).await
    }

    /// The same on this server, with these further keys in the proxies' `[[database]]` section.
    pub(crate) async fn on(database: Database, definitions: &[&str], keys: &str) -> (Self, Client) {
        let kind = database.kind();
        let direct = create_schema(&database, definitions).await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let proxy = || Proxy::serving(Some(&coordinator), &[Section::of(&database, keys)]).unwrap();
        (Self { kind, proxies: [proxy(), proxy()], coordinator, database }, direct)
    }

    pub(crate) fn port(&self, proxy: usize) -> u16 {
        self.proxies[proxy].port(self.kind)
    }

    pub(crate) async fn client(&self, proxy: usize) -> Client {
        Client::open(self.kind, self.port(proxy)).await
    }

    /// An undecided global transaction that has run this script through the first proxy.
    pub(crate) async fn writer(&self, script: &str) -> Client {
        let mut writer = self.client(0).await;
        writer.begin_global().await;
        writer.run(script).await.unwrap();
        writer
    }

    /// Runs the work until it waits for the writer, and then the writer's `reaction`. Fails if the work ends without that wait.
    pub(crate) async fn once_waiting<T: Debug>(
        &self,
        writer: &mut Client,
        work: impl Future<Output = T>,
        reaction: impl AsyncFnOnce(&mut Client) -> Checked,
    ) -> Checked<T> {
        let mut work = Box::pin(work);
        tokio::select! {
            result = &mut work => return Err(format!("it did not wait, and ended with {result:?}")),
            () = self.is_awaited(writer) => {}
        }
        let (result, reacted) = tokio::join!(work, Box::pin(reaction(writer)));
        reacted.map_err(|why| format!("the writer failed: {why}"))?;
        Ok(result)
    }

    /// Runs the work, and the writer's `reaction` as soon as the work has ended or waits for it.
    pub(crate) async fn beside<T>(
        &self,
        writer: &mut Client,
        work: impl Future<Output = T>,
        reaction: impl AsyncFnOnce(&mut Client) -> Checked,
    ) -> Checked<T> {
        Ok(self.decide_beside(writer, work, reaction).await?.0)
    }

    /// Like [`Self::beside`]. Also returns whether the work has waited.
    pub(crate) async fn decide_beside<T>(
        &self,
        writer: &mut Client,
        work: impl Future<Output = T>,
        reaction: impl AsyncFnOnce(&mut Client) -> Checked,
    ) -> Checked<(T, bool)> {
        let mut work = Box::pin(work);
        let early_result = tokio::select! {
            result = &mut work => Some(result),
            () = self.is_awaited(writer) => None,
        };
        let has_waited = early_result.is_none();
        let rest = async { if let Some(result) = early_result { result } else { work.await } };
        let (result, reacted) = tokio::join!(rest, Box::pin(reaction(writer)));
        reacted.map_err(|why| format!("the writer failed: {why}"))?;
        Ok((result, has_waited))
    }

    /// Runs the work, and fails if it waits for the writer.
    pub(crate) async fn without_wait<T>(
        &self,
        writer: &Client,
        work: impl Future<Output = Checked<T>>,
    ) -> Checked<T> {
        let mut work = Box::pin(work);
        tokio::select! {
            result = &mut work => return result,
            () = self.is_awaited(writer) => {}
        }
        work.await.and(Err("it waited".to_owned()))
    }

    /// Waits until both proxies know of every undo that has ended. A view may lag in those, but it has each answered Register and
    /// all events before it. So this registers a branch. It needs the table of [`EVENT_TABLE`].
    pub(crate) async fn await_views(&self) {
        self.writer("INSERT INTO event_marker VALUES (1)").await.decide(false).await.unwrap();
    }

    async fn is_awaited(&self, writer: &Client) {
        self.coordinator.api().await_waiters(writer.xid.as_ref().expect("the writer is global"), 1).await;
    }
}

/// A direct connection that may change the undo table.
pub(crate) async fn service_client(fixture: &Fixture) -> Client {
    Client::over(Session::open_as(SERVICE, fixture.kind, fixture.database.port(), "shop").await.unwrap())
}

/// Waits until the undo table is empty.
pub(crate) async fn await_deletions(admin: &mut Client) {
    wait::until("the records are deleted", async || {
        let left = admin.must("SELECT xid FROM atone.undo_log").await;
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
}

/// Commits the client's global transaction, if it has one. After an error the client keeps its xid.
pub(crate) async fn commit_globally(client: &mut Client) -> Checked {
    let Some(xid) = client.xid.take() else { return Ok(()) };
    let answer = client.run(&format!("SELECT atone_commit('{xid}')")).await;
    if answer.is_err() {
        client.xid = Some(xid);
    }
    same("the rows of the commit", answer?.count, 1)
}

/// The writer's reaction in most cases.
pub(crate) async fn roll_back(writer: &mut Client) -> Checked {
    writer.decide(false).await
}

/// Whether an application retries its transaction after this error.
pub(crate) fn is_retryable(error: &str) -> bool {
    has_code(error, &["1205", "1213", "40001", "40P01", "55P03"])
}

/// Whether the proxy has refused a statement that it cannot protect.
pub(crate) fn is_refusal(error: &str) -> bool {
    has_code(error, &["1235", "0A000"])
}

fn has_code(error: &str, codes: &[&str]) -> bool {
    codes.iter().any(|code| error.starts_with(&format!("error {code}:")))
}

/// Checks that a write has failed because it may overwrite a commit which its session has not seen.
pub(crate) fn is_stale_save<T: Debug>(result: Checked<T>) -> Checked {
    match result {
        Err(why) if has_code(&why, &["1213", "40001"]) && why.contains("may overwrite") => Ok(()),
        other => Err(format!("expected the error of a stale save, got {other:?}")),
    }
}
