//! The example `blog-reviews`, while its services and the proxy are killed at random times.

use crate::deployment::run;
use crate::examples::create_tables;
use crate::rabbitmq::Broker;
use atone_tests::api::Api;
use atone_tests::install::examples::{folder, python_script};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Kind, Proxy, ports};
use atone_tests::session::Session;
use atone_tests::{load, wait};
use lapin::options::QueueDeclareOptions;
use lapin::{Connection, ConnectionProperties};
use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

const EXAMPLE: &str = "blog-reviews";
const KILLS: usize = 100;
/// Enough clients to keep the services busy.
const CLIENTS: usize = 3;
/// The pause between two posts of a client.
const PAUSE: Duration = Duration::from_millis(25);

/// Posts until the channel closes. Every third post is spam. Returns the ids of the acknowledged ones.
fn post_until(blog: &Api, stop: &Receiver<()>) -> BTreeSet<String> {
    let running = |_: &u32| stop.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout);
    let post = |number: u32| {
        let title = if number.is_multiple_of(3) { "spam" } else { "hello" };
        let (code, id) = blog.post_text(&format!("/posts?author=ada&title={title}"), "").ok()?;
        (code == 201).then(|| id.trim().to_owned())
    };
    (0..).take_while(running).filter_map(post).collect()
}

async fn column(session: &mut Session, sql: &str) -> Vec<String> {
    session.query(sql).await.unwrap().concat()
}

async fn until_it_grows(session: &mut Session, table: &str) {
    let count = format!("SELECT count(*) FROM {table}");
    let before = run(session, &count).await;
    wait::until(&format!("{table} grows"), async || {
        (run(session, &count).await != before).then_some(()).ok_or(&before)
    })
    .await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn each_post_gets_one_review_or_is_compensated() {
    let _alone = load::run_alone();
    let (broker_port, blog_port) = (ports::free(), ports::free());
    let (_broker, url) =
        (Broker::start(broker_port), format!("amqp://guest:guest@127.0.0.1:{broker_port}/%2f"));
    let databases = [Kind::MySql, Kind::Pg15].map(|kind| Database::lease(kind).unwrap());
    let mut blog = create_tables(&databases[0], EXAMPLE).await;
    let mut reviews = create_tables(&databases[1], EXAMPLE).await;
    let credits: usize = run(&mut blog, "SELECT credits FROM author").await.parse().unwrap();

    let config = std::fs::read_to_string(folder(EXAMPLE).join("proxy.toml")).unwrap();
    let targets = config[config.find("[[target]]").unwrap()..].replace(":5672/", &format!(":{broker_port}/"));
    let keys = "outbox = true\nbarrier = true";
    let sections = databases.each_ref().map(|db| Section::of(db, keys));
    let mut proxy = Proxy::launch(Profile::Debug, None, &sections, &targets).unwrap();
    let connect = async || Connection::connect(&url, ConnectionProperties::default()).await;
    let connection = wait::until("the broker is up", connect).await;

    let logs = TempDir::new("blog").unwrap();
    let ports = [
        ("PORT", blog_port),
        ("MYSQL_PORT", proxy.port(Kind::MySql)),
        ("POSTGRES_PORT", proxy.port(Kind::Pg15)),
    ];
    let start = |script: &str| {
        let mut command = python_script(EXAMPLE, script).unwrap();
        command.env("RABBITMQ_URL", &url).envs(ports.map(|(name, port)| (name, port.to_string())));
        Process::start(script, &mut command, &logs.join(script)).unwrap()
    };
    let mut services = ["blog.py", "reviews.py"].map(|script| (script, start(script)));
    let client = |_| {
        let (stop, stopped) = mpsc::channel();
        (stop, std::thread::spawn(move || post_until(&Api::new(blog_port), &stopped)))
    };
    let (stop, clients): (Vec<_>, Vec<_>) = (0..CLIENTS).map(client).unzip();
    for kill in 0..KILLS {
        // Each victim is at work when it dies.
        until_it_grows(&mut blog, "post").await;
        until_it_grows(&mut reviews, "review").await;
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..200))).await;
        match services.get_mut(kill % 3) {
            Some((script, process)) => {
                process.kill9();
                *process = start(script);
            }
            None => proxy.restart().unwrap(),
        }
    }
    until_it_grows(&mut blog, "post").await;
    drop(stop);
    let acknowledged: BTreeSet<_> = clients.into_iter().flat_map(|client| client.join().unwrap()).collect();

    let posts = column(&mut blog, "SELECT id FROM post").await;
    assert!(acknowledged.is_subset(&posts.iter().cloned().collect()));
    let good = column(&mut blog, "SELECT id FROM post WHERE title = 'hello' ORDER BY id").await;
    let spam = column(&mut blog, "SELECT id FROM post WHERE title = 'spam' ORDER BY id").await;
    let channel = connection.create_channel().await.unwrap();
    wait::until("every message is consumed", async || {
        let mut left = Vec::new();
        for (publisher, queue) in [(&mut blog, "posts"), (&mut reviews, "rejections")] {
            left.push(run(publisher, "SELECT count(*) FROM atone.outbox").await.parse().unwrap());
            let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
            let queue = channel.queue_declare(queue.into(), passive, Default::default()).await.unwrap();
            left.push(queue.message_count() as usize);
        }
        // The broker does not count the messages that a consumer holds.
        for (consumer, messages) in [(&mut reviews, posts.len()), (&mut blog, spam.len())] {
            let consumed = run(consumer, "SELECT count(*) FROM atone.barrier").await;
            left.push(messages.abs_diff(consumed.parse().unwrap()));
        }
        if left == [0; 6] { Ok(()) } else { Err(left) }
    })
    .await;
    assert_eq!(column(&mut reviews, "SELECT post FROM review ORDER BY post").await, good);
    assert_eq!(column(&mut blog, "SELECT id FROM post WHERE withdrawn ORDER BY id").await, spam);
    assert_eq!(run(&mut blog, "SELECT credits FROM author").await, (credits - good.len()).to_string());
    assert!(!spam.is_empty());
    println!("{KILLS} kills: {} posts reviewed, {} compensated", good.len(), spam.len());
}
