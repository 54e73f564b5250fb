//! A proxy on a restored dump of a database. The dump has the same name and lineage, and no undo record.

use crate::bugs::Bug;
use crate::client::CoordinatorClient;
use crate::scenario::Scenario;
use atone_protocol::messages::ToProxy;
use atone_protocol::primaries::{Contents, Evidence};
use atone_protocol::{Lineage, Resource, TaskKind, TaskOutcome};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Restores a dump of the first database again and again, and serves each for a while as this proxy.
pub(crate) async fn run(scenario: Arc<Scenario>, proxy: usize) {
    let (env, key) = (&scenario.env, (scenario.databases[0].name(), Lineage::new(1)));
    for number in 0.. {
        sleep(env.ms(100..1_000)).await;
        // The first server that a cluster sees is its primary.
        let primary = scenario.coordinators.leaders().find_map(|(_, leader)| {
            leader.node().read(|state| Some(state.topology().primaries.get(&key)?.server.clone()))
        });
        let Some(primary) = primary else { continue };
        let server = format!("copy {number}");
        let history = env
            .has(Bug::CopyClaimsSuccession)
            .then_some(primary)
            .into_iter()
            .chain([server.clone()])
            .collect();
        let evidence = Evidence { history, ..Evidence::default() };
        let resource = Resource {
            name: key.0.clone(),
            lineage: key.1,
            primary: server.clone(),
            address: "staging".into(),
            evidence,
            ..Resource::default()
        };
        let client = CoordinatorClient::new((env, &scenario.checker), &scenario.coordinators, proxy);
        let (pushed, mut received) = mpsc::channel(512);
        let answer = async {
            while let Some(message) = received.recv().await {
                if let ToProxy::Verdict(verdict) = &message {
                    let contents = Contents {
                        resource: verdict.resource.clone(),
                        server: server.clone(),
                        ..Contents::default()
                    };
                    client.send(move |leader, id| leader.report_contents(id, contents));
                }
                let ToProxy::Task(task) = message else { continue };
                let resolves = matches!(task.kind, TaskKind::Resolve | TaskKind::ResolveXa);
                let (outcome, server) =
                    (if resolves { TaskOutcome::Guarded } else { TaskOutcome::Done }, server.clone());
                client.send(move |leader, id| leader.report(id, task.id, outcome, &server));
            }
        };
        let serve = async { tokio::join!(client.keep(|| vec![resource.clone()], pushed), answer) };
        let _ = timeout(env.ms(500..6_000), serve).await;
        client.close();
    }
}
