//! The web console in headless Chromium, through a follower of a cluster with tokens.

use crate::deployment::{app, create_shop, run, write_undecided};
use crate::modes::until_value;
use crate::restores::Dump;
use atone_tests::api::atone;
use atone_tests::install::{self, examples};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, workspace};
use atone_tests::servers::target::Target;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, ports};
use atone_tests::wait;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const MARKUP: &str = "<script>alert(1)</script><img src=x onerror=alert(2)>";

fn signal(name: &str, pid: u32) {
    install::run(Command::new("sh").args(["-c", "kill -$0 $1", name, &pid.to_string()])).unwrap();
}

/// Registers as Seata's transaction manager, and repeats that to stay connected.
async fn seata_client(port: u16, application: &str) {
    let fields = ["2.0.0", application, "group", ""]
        .map(|text| [&[0, text.len() as u8], text.as_bytes()].concat())
        .concat();
    // The 16-byte header of a request frame, and message type 101.
    let head = [0xda, 0xda, 1, 0, 0, 0, 18 + fields.len() as u8, 0, 16, 0, 1, 0, 0, 0, 0, 1, 0, 101];
    let mut socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    while socket.write_all(&[&head[..], &fields].concat()).await.is_ok() {
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn an_operator_resolves_a_blocked_rollback_and_a_viewer_cannot() {
    let chromium = install::program("chromium", &["chromium", "fonts-dejavu-core"]).unwrap();
    let mut check = examples::node(&workspace().join("tests/console"), "check.js").unwrap();

    let dir = TempDir::new("console").unwrap();
    let [tokens, own] = ["tokens", "own"].map(|name| dir.join(name).display().to_string());
    let accounts = [("prometheus", "monitor"), ("guest", "view"), ("dba", "operate")];
    let [monitor, view, operate] = accounts.map(|(name, role)| {
        let (_, token, _) =
            atone("", &["token", "create", "--name", name, "--role", role, "--file", &tokens]).unwrap();
        token.trim().to_owned()
    });
    std::fs::write(&own, &operate).unwrap();
    let target = Target::start().unwrap();
    target.answer("/events", 500);
    let keys = format!("tokens_file = \"{tokens}\"\n{}", target.section("events", "max_attempts = 1"));
    let seata = ports::free();
    let leader =
        Coordinator::start_with(Profile::Debug, &format!("{keys}\n[seata]\nlisten = {seata}")).unwrap();
    tokio::spawn(seata_client(seata, MARKUP));
    let mut follower = Coordinator::start_with(Profile::Debug, &format!("join = true\n{keys}")).unwrap();
    let added = atone(&leader.url(), &["--token-file", &own, "cluster", "add", &follower.grpc()]).unwrap();
    assert_eq!(added.0, 0, "{added:?}");
    let database = Database::lease(Kind::Maria).unwrap();
    let mut direct = create_shop(&database).await;
    run(
        &mut direct,
        "CREATE TABLE shop.item (id INT PRIMARY KEY, note TEXT); INSERT INTO shop.item VALUES (1, 'new')",
    )
    .await;
    let coordinators = format!("{},{}", leader.grpc(), follower.grpc());
    let section = Section::new(Kind::Maria.resource(), &database.url(), "outbox = true");
    let mut proxy = Proxy::launch(Profile::Debug, Some(&coordinators), &[section], "").unwrap();

    let mut session = app(Kind::Maria, proxy.port(Kind::Maria)).await;
    let dump = Dump::of(&database);
    let lost = write_undecided(&mut session, "INSERT INTO item VALUES (4711, 'lost')").await;
    run(&mut session, &format!("SELECT atone_commit('{lost}')")).await;
    until_value(&mut direct, "SELECT count(*) FROM atone.undo_log", "0").await;
    dump.restore(&database, database.port()).unwrap();
    wait::until("the loss is reported", async || {
        let shown = atone(&leader.url(), &["--token-file", &own, "lost", "show", "1"]).unwrap();
        if shown.1.contains("shop.item (4711)") { Ok(()) } else { Err(shown) }
    })
    .await;
    for (key, payload) in [(MARKUP, "retried"), ("order-8", "left")] {
        run(&mut session, &format!("SELECT atone_publish('events', '{key}', '{payload}')")).await;
    }
    target.until("/events", 2).await;
    target.answer("/events", 200);
    session.enlist(&["item"]).await.unwrap();
    run(&mut session, "DELETE FROM item WHERE id = (SELECT 2 AS `<img src=x>`)").await;
    let xid = run(&mut session, &format!("SELECT atone_begin('order {MARKUP}')")).await;
    run(&mut session, "UPDATE item SET note = 'sold' WHERE id = 1").await;
    run(&mut direct, &format!("UPDATE shop.item SET note = '{MARKUP}'")).await;
    wait::until("the rollback is blocked", async || {
        let status = run(&mut session, &format!("SELECT atone_rollback('{xid}')")).await;
        if status == "blocked" { Ok(()) } else { Err(status) }
    })
    .await;
    run(&mut session, "SELECT atone_begin('stocktaking', 600000); UPDATE t SET v = 0").await;
    run(&mut session, "SELECT atone_tcc('events', '/confirm', '/cancel', '')").await;
    run(&mut session, "SELECT atone_publish('events', 'stock', 'undecided')").await;
    let mut waiter = app(Kind::Maria, proxy.port(Kind::Maria)).await;
    let waiting = tokio::spawn(async move { while waiter.query("UPDATE t SET v = 1").await.is_err() {} });

    check.env("CHROMIUM", chromium).env("CONSOLE", follower.url()).env("XID", xid).env("MARKUP", MARKUP);
    check.env("MONITOR_TOKEN", monitor).env("VIEW_TOKEN", view).env("OPERATE_TOKEN", operate);
    let mut browser = check.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut done = browser.stdin.take().unwrap();
    for step in BufReader::new(browser.stdout.take().unwrap()).lines() {
        match step.unwrap().as_str() {
            "change the row" => drop(run(&mut direct, "UPDATE shop.item SET note = 'recounted'").await),
            "freeze the proxy" => signal("STOP", proxy.pid().unwrap()),
            "thaw the proxy" => signal("CONT", proxy.pid().unwrap()),
            "kill the proxy" => {
                waiting.abort();
                proxy.kill9();
            }
            "kill this node" => follower.kill9(),
            other => panic!("the browser asks for an unknown step: {other}"),
        }
        writeln!(done).unwrap();
    }
    assert!(browser.wait().unwrap().success(), "the browser's check has failed");
    assert_eq!(run(&mut direct, "SELECT note FROM shop.item").await, "new");
    let delivered: Vec<_> = target.calls("/events").into_iter().skip(2).map(|call| call.body).collect();
    assert_eq!(delivered, ["retried"]);
}

#[test]
fn every_file_of_the_console_is_served_without_a_token() {
    let dir = TempDir::new("console").unwrap();
    let tokens = dir.join("tokens").display().to_string();
    atone("", &["token", "create", "--name", "dba", "--role", "view", "--file", &tokens]).unwrap();
    let coordinator =
        Coordinator::start_with(Profile::Debug, &format!("tokens_file = \"{tokens}\"")).unwrap();
    let root = workspace().join("tc-server");
    let files =
        ["console", "console/pages"].into_iter().flat_map(|dir| std::fs::read_dir(root.join(dir)).unwrap());
    for file in files.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        let path =
            format!("/{}", file.strip_prefix(&root).unwrap().display()).replace("console/index.html", "");
        assert_eq!(
            coordinator.api().get_text(&path).unwrap(),
            (200, std::fs::read_to_string(file).unwrap()),
            "{path}"
        );
    }
    for path in ["/v1/whoami", "/v1/overview", "/v1/sessions", "/v1/waits", "/console/../v1/locks"] {
        assert_eq!(coordinator.api().get_text(path).unwrap().0, 401, "{path}");
    }
}
