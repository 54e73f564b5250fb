//! The features that call a service: the gateway, TCC, sagas and messages.
//!
//! On the relay's side, the client makes the same calls itself, one after another. A run ends when the service has handled the last call.

use super::connection::Connection;
use super::service::{BACKWARD_ROW, ORDER_ROW, Service, increment};
use super::system::{LazySystem, Settings, System};
use super::{Bench, Decision, Label, Side, Sides, check};
use crate::Result;
use crate::api::Api;
use crate::bench::relay::RelayThread;
use crate::form::tagged;
use crate::servers::Kind;
use serde_json::json;
use std::time::Instant;

const PAYLOAD: &str = r#"{"order": 7}"#;
const BODY_BYTES: [usize; 2] = [100, 1_000_000];

#[derive(Clone, Copy)]
enum Call {
    /// A request that matches a route of the gateway.
    Routed(Decision),
    /// A request that the gateway only forwards.
    Unrouted,
    /// A write and some TCC branches.
    Tcc(Decision),
    /// A saga. For a rollback, its last action is refused.
    Saga(Decision),
    /// A write and some messages with this key, as SQL.
    Messages(&'static str),
}

fn cases(kind: Kind) -> Vec<(Label, (Call, usize))> {
    let mut cases = Vec::new();
    let mut add = |call, feature: &str, interface, sizes: [usize; 2], unit| {
        cases.extend(sizes.map(|size| (Label::new(kind, feature, interface, size, unit), (call, size))));
    };
    add(Call::Unrouted, "request without a route", "gateway", BODY_BYTES, "byte");
    for decision in Decision::BOTH {
        let outcome = decision.outcome();
        add(Call::Routed(decision), &format!("request, {outcome}"), "gateway", BODY_BYTES, "byte");
        add(Call::Tcc(decision), &format!("TCC, {outcome}"), "text", [1, 100], "participant");
        add(Call::Saga(decision), &format!("saga, {outcome}"), "API", [2, 100], "step");
    }
    add(Call::Messages("NULL"), "messages without a key", "text", [1, 200], "message");
    add(Call::Messages("'order'"), "messages with one key", "text", [1, 200], "message");
    cases
}

/// What a run has added to each of the service's rows.
#[derive(PartialEq, Debug)]
struct Added {
    orders: i64,
    forward: i64,
    backward: i64,
}

impl Added {
    fn expected(call: Call, size: usize, side: Side) -> Self {
        let size = size as i64;
        let orders = |decision: Decision| i64::from(decision.on(side) == Decision::Commit);
        match call {
            Call::Routed(decision) => Self { orders: orders(decision), forward: 0, backward: 0 },
            Call::Unrouted => Self { orders: 1, forward: 0, backward: 0 },
            Call::Tcc(Decision::Commit) => Self { orders: 1, forward: 2 * size, backward: 0 },
            Call::Tcc(decision @ Decision::Rollback) => {
                Self { orders: orders(decision), forward: size, backward: size }
            }
            Call::Saga(Decision::Commit) => Self { orders: 0, forward: size, backward: 0 },
            Call::Saga(Decision::Rollback) => Self { orders: 0, forward: size, backward: size },
            Call::Messages(_) => Self { orders: 1, forward: size, backward: 0 },
        }
    }
}

/// The application, which writes to the database and calls the service.
struct Client {
    connections: Sides<Connection>,
    /// The service, behind the gateway and behind a relay.
    http: Sides<Api>,
    coordinator: Api,
    service: Service,
}

impl Client {
    /// Calls the service through the relay.
    fn call(&self, path: &str) -> Result<()> {
        check(path, self.http.relay.post_text(path, PAYLOAD)?.0, status_of(path))
    }

    async fn run(&mut self, call: Call, size: usize, side: Side) -> Result<()> {
        match call {
            Call::Routed(Decision::Commit) => self.request("/orders/accept", size, side),
            Call::Routed(Decision::Rollback) => self.request("/orders/refuse", size, side),
            Call::Unrouted => self.request("/unrouted", size, side),
            Call::Tcc(decision) => self.tcc(decision, size, side).await,
            Call::Saga(decision) => self.saga(decision, size, side),
            Call::Messages(key) => self.messages(key, size, side).await,
        }
    }

    fn request(&mut self, path: &str, bytes: usize, side: Side) -> Result<()> {
        let (status, body) = self.http.get(side).post_text(path, &"7".repeat(bytes))?;
        check(&format!("the status with {body:.200}"), status, status_of(path))?;
        check("the bytes of the response", body.len(), bytes)
    }

    async fn tcc(&mut self, decision: Decision, branches: usize, side: Side) -> Result<()> {
        if side == Side::Relay {
            for statement in ["BEGIN", &increment(ORDER_ROW), "COMMIT"] {
                self.connections.relay.run(statement).await?;
            }
            let second_phase =
                if decision == Decision::Commit { "/calls/forward" } else { "/calls/backward" };
            for path in ["/calls/forward", second_phase] {
                (0..branches).try_for_each(|_| self.call(path))?;
            }
            return Ok(());
        }

        let requests = self.service.requests() + 2 * branches;
        let xid = self.connections.atone.create().await?;
        self.connections.atone.run(&tagged(&increment(ORDER_ROW), &xid)).await?;
        let register =
            tagged(&format!("SELECT atone_tcc('service', '/forward', '/backward', '{PAYLOAD}')"), &xid);
        for _ in 0..branches {
            self.connections.atone.run(&register).await?;
            self.call("/calls/forward")?;
        }
        self.connections.atone.decide(decision, &xid).await?;
        self.service.await_requests(requests).await
    }

    fn saga(&self, decision: Decision, steps: usize, side: Side) -> Result<()> {
        let mut actions = vec!["/forward"; steps];
        if decision == Decision::Rollback {
            actions[steps - 1] = "/refuse";
        }
        if side == Side::Relay {
            actions.iter().try_for_each(|action| self.call(&format!("/calls{action}")))?;
            if decision == Decision::Rollback {
                (0..steps).try_for_each(|_| self.call("/calls/backward"))?;
            }
            return Ok(());
        }

        let step = |action| json!({"target": "service", "action": action, "compensate": "/backward", "payload": PAYLOAD});
        let saga = json!({"wait": true, "steps": Vec::from_iter(actions.iter().map(step))});
        let (_, outcome) = self.coordinator.post("/v1/sagas", &saga)?;
        let expected = decision.outcome().replace(' ', "_");
        check(&format!("the saga {outcome}"), outcome["status"].as_str(), Some(expected.as_str()))
    }

    /// On the relay's side, the application has an outbox table of its own.
    async fn messages(&mut self, key: &str, count: usize, side: Side) -> Result<()> {
        let requests = self.service.requests() + count;
        let connection = self.connections.get(side);
        let xid = match side {
            Side::Atone => Some(connection.create().await?),
            Side::Relay => None,
        };
        let (write, publish) = match &xid {
            Some(xid) => (
                tagged(&increment(ORDER_ROW), xid),
                format!("SELECT atone_publish('service', {key}, '{PAYLOAD}')"),
            ),
            None => (
                increment(ORDER_ROW),
                format!("INSERT INTO own_outbox (lane, payload) VALUES ({key}, '{PAYLOAD}')"),
            ),
        };
        connection.run("BEGIN").await?;
        connection.run(&write).await?;
        for _ in 0..count {
            connection.run(&publish).await?;
        }
        connection.run("COMMIT").await?;
        match &xid {
            Some(xid) => connection.decide(Decision::Commit, xid).await?,
            None => (0..count).try_for_each(|_| self.call("/calls"))?,
        }
        self.service.await_requests(requests).await
    }
}

fn status_of(path: &str) -> u16 {
    if path.ends_with("/refuse") { 409 } else { 200 }
}

pub(super) async fn measure(bench: &mut Bench, system: &mut LazySystem) -> Result<()> {
    let cases = bench.select(cases(system.kind));
    if cases.is_empty() {
        return Ok(());
    }
    let system = system.get(Settings::Outbox).await?;
    let own_outbox = "CREATE TABLE own_outbox (id SERIAL PRIMARY KEY, lane VARCHAR(40), payload TEXT)";
    system.run_directly(&[own_outbox.to_owned()]).await?;
    let relay = RelayThread::start(system.service_port)?;
    let mut client = Client {
        connections: system.connect_both().await?,
        http: Sides { atone: Api::new(system.gateway_port), relay: Api::new(relay.port()) },
        coordinator: system.proxy.coordinator_api(),
        service: Service::start(system)?,
    };

    for (label, (call, size)) in cases {
        let work = async |side| {
            let before = counts(system).await?;
            let begun = Instant::now();
            client.run(call, size, side).await?;
            let time = begun.elapsed();
            let after = counts(system).await?;
            let added = Added {
                orders: after.orders - before.orders,
                forward: after.forward - before.forward,
                backward: after.backward - before.backward,
            };
            check("the service's writes", added, Added::expected(call, size, side))?;
            Ok(time)
        };
        bench.compare(label, work).await?;
    }
    Ok(())
}

/// What all runs so far have added.
async fn counts(system: &mut System) -> Result<Added> {
    let rows = system.integers(&format!("SELECT n FROM ware WHERE id <= {BACKWARD_ROW} ORDER BY id")).await?;
    Ok(Added { orders: rows[0], forward: rows[1], backward: rows[2] })
}
