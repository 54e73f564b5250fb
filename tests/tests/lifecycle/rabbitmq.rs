//! Messages to a real RabbitMQ.

use crate::deployment::{app, create_shop, port, run, section, start};
use crate::modes::until_value;
use atone_tests::api::atone;
use atone_tests::install::{self, apt};
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Kind, ports};
use atone_tests::wait;
use lapin::options::{BasicGetOptions, QueueDeclareOptions};
use lapin::{Connection, ConnectionProperties};
use std::path::Path;
use std::process::Command;

/// Debian's wrapper in `/usr/sbin` would switch to the system's account and directories.
const SERVER: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

pub(crate) struct Broker {
    server: Process,
    _epmd: Process,
    _directory: TempDir,
}

impl Broker {
    pub(crate) fn start(port: u16) -> Self {
        // The file appears before another test has finished installing the package.
        let installing = install::lock("rabbitmq").unwrap();
        if !Path::new(SERVER).exists() {
            apt::install(&["rabbitmq-server"]).unwrap();
        }
        drop(installing);
        let directory = TempDir::new("rabbitmq").unwrap();
        let [epmd_port, node_port] = [(); 2].map(|()| ports::free().to_string());
        let mut epmd = Command::new("epmd");
        epmd.args(["-address", "127.0.0.1", "-port", &epmd_port]);
        let epmd = Process::start("epmd", &mut epmd, &directory.join("epmd.log")).unwrap();
        let mut server = Command::new(SERVER);
        for name in ["HOME", "RABBITMQ_MNESIA_BASE", "RABBITMQ_LOG_BASE"] {
            server.env(name, directory.join(""));
        }
        server.env("RABBITMQ_ENABLED_PLUGINS_FILE", directory.join("plugins")).envs([
            ("ERL_EPMD_ADDRESS", "127.0.0.1"),
            ("ERL_EPMD_PORT", &epmd_port),
            ("RABBITMQ_NODENAME", "atone@localhost"),
            ("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1"),
            ("RABBITMQ_NODE_PORT", &port.to_string()),
            ("RABBITMQ_DIST_PORT", &node_port),
            ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-rabbit max_message_size 100000"),
            // Schedulers that spin make it start very slowly on a busy machine.
            (
                "ERL_FLAGS",
                "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}",
            ),
        ]);
        let server = Process::start("rabbitmq", &mut server, &directory.join("rabbitmq.log")).unwrap();
        Self { server, _epmd: epmd, _directory: directory }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.server.kill9_with_children();
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn messages_wait_for_the_broker_and_for_a_queue_and_arrive_in_order() {
    let (database, broker_port) = (Database::lease(Kind::Pg15).unwrap(), ports::free());
    let mut direct = create_shop(&database).await;
    let url = format!("amqp://guest:guest@127.0.0.1:{broker_port}/%2f");
    let target = format!("outbox = true\n[[target]]\nname = \"events\"\nurl = \"{url}\"\nexchange = \"\"\n");
    let target =
        format!("{target}[[target]]\nname = \"once\"\nurl = \"{url}\"\nexchange = \"\"\nmax_attempts = 1\n");
    let proxy = start(&(section(&database.url()) + &target)).unwrap();
    let mut session = app(Kind::Pg15, port(&proxy)).await;
    let mut ids = Vec::new();
    for number in 0..20 {
        ids.push(run(&mut session, &format!("SELECT atone_publish('events', 'posts', '{number}')")).await);
    }
    let _broker = Broker::start(broker_port);
    let connect = async || Connection::connect(&url, ConnectionProperties::default()).await;
    let connection = wait::until("the broker is up", connect).await;
    wait::until("the first message is returned", async || {
        let error = run(&mut direct, "SELECT max(last_error) FROM atone.outbox").await;
        if error.contains("no queue") { Ok(()) } else { Err(error) }
    })
    .await;
    let channel = connection.create_channel().await.unwrap();
    channel.queue_declare("posts".into(), QueueDeclareOptions::default(), Default::default()).await.unwrap();
    for (number, id) in ids.iter().enumerate() {
        let next = async || {
            channel.basic_get("posts".into(), BasicGetOptions { no_ack: true }).await.unwrap().ok_or(())
        };
        let message = wait::until("a message arrives", next).await.delivery;
        assert_eq!(message.data, number.to_string().as_bytes());
        assert_eq!(message.properties.message_id().as_ref().unwrap().as_str(), id);
    }

    // An operator retries a message that was given up, once its queue exists.
    let id = run(&mut session, "SELECT atone_publish('once', 'late', 'retried')").await;
    until_value(&mut direct, "SELECT state FROM atone.outbox WHERE target = 'once'", "gave_up").await;
    channel.queue_declare("late".into(), QueueDeclareOptions::default(), Default::default()).await.unwrap();
    let retry = atone(proxy.coordinator_api().url(), &["messages", "retry", &id]).unwrap();
    assert_eq!(retry.0, 0, "{retry:?}");
    let next =
        async || channel.basic_get("late".into(), BasicGetOptions { no_ack: true }).await.unwrap().ok_or(());
    assert_eq!(wait::until("the retried message arrives", next).await.delivery.data, b"retried");

    run(&mut session, &format!("SELECT atone_publish('events', 'posts', '{}')", "x".repeat(200_000))).await;
    until_value(&mut direct, "SELECT state FROM atone.outbox WHERE last_error LIKE '%too large%'", "gave_up")
        .await;
}
