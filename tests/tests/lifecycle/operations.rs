//! Operating a proxy: metrics, health, shutdown, reload and `doctor`.

use atone_tests::api::atone;
use atone_tests::mysql::raw::{Capabilities, Raw as MySqlRaw};
use atone_tests::postgres::raw::Raw as PostgresRaw;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::tier;
use atone_tests::{install, postgres, sql, wait};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use std::process::Command;
use std::time::Duration;

const KINDS: [Kind; 2] = [Kind::Maria, Kind::Pg15];

async fn begin() -> (Vec<Database>, Proxy) {
    let databases: Vec<_> = KINDS.iter().map(|kind| Database::lease(*kind).unwrap()).collect();
    let mut service = sql::connect(databases[0].port(), SERVICE, None).await.unwrap();
    service.query_drop("CREATE DATABASE shop").await.unwrap();
    service.query_drop("CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)").await.unwrap();
    service.query_drop("INSERT INTO shop.t VALUES (1, 10)").await.unwrap();
    // A dropped connection closes later and without COM_QUIT. The server would count it as aborted during
    // another test.
    service.disconnect().await.unwrap();
    let all: Vec<&Database> = databases.iter().collect();
    let proxy = Proxy::start(Profile::Debug, None, &all).unwrap();
    (databases, proxy)
}

fn signal(name: &str, pid: u32) {
    install::run(Command::new("kill").args(["-s", name, &pid.to_string()])).unwrap();
}

async fn value(conn: &mut Conn) -> Option<String> {
    sql::one(conn, "SELECT v FROM shop.t WHERE id = 1").await.unwrap()
}

#[tokio::test]
async fn metrics_count_branch_outcomes() {
    let (_databases, proxy) = begin().await;
    let mut conn = sql::connect_app(proxy.port(Kind::Maria), "shop").await.unwrap();
    sql::begin(&mut conn).await.unwrap();
    conn.query_drop("UPDATE t SET v = 11").await.unwrap();
    assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
    let pages = [
        (
            proxy.http(),
            vec![
                "atone_proxy_sessions_open 1",
                "atone_proxy_branches_total{database=\"accounts\",outcome=\"committed\"} 1",
                "atone_proxy_branches_total{database=\"ledger\",outcome=\"committed\"} 0",
                "atone_proxy_branch_seconds_count{database=\"accounts\",part=\"register\"} 1",
                "atone_proxy_branch_seconds_bucket{database=\"accounts\",part=\"whole\",le=\"+Inf\"} 1",
                "atone_proxy_task_seconds_count{database=\"accounts\",kind=\"roll back\"} 1",
                "atone_proxy_task_retries_total{database=\"accounts\",reason=\"database\"} 0",
                // Sampled periodically, starting at startup.
                "atone_proxy_undo_rows{database=\"accounts\"} 0",
                "atone_proxy_undo_rows{database=\"ledger\"} 0",
                "atone_proxy_database_reached{database=\"ledger\"} 1",
                "atone_proxy_undo_age_seconds{database=\"ledger\"} 0",
            ],
        ),
        (
            proxy.coordinator_api(),
            vec![
                "atone_phase_two_seconds_count{outcome=\"rolled_back\"} 1",
                "atone_phase_two_seconds_count{outcome=\"committed\"} 0",
                "atone_lock_wait_seconds_count 0",
            ],
        ),
    ];
    for (api, lines) in pages {
        wait::until("the numbers are there", async || {
            let (_, text) = api.get_text("/metrics").map_err(|error| error.to_string())?;
            match lines.iter().find(|line| !text.lines().any(|found| found == **line)) {
                None => Ok(()),
                Some(line) => Err(format!("no '{line}' in\n{text}")),
            }
        })
        .await;
    }
}

/// The server counts and logs every connection that closes without COM_QUIT or Terminate.
#[tokio::test]
async fn service_connections_close_cleanly() {
    let (databases, _proxy) = begin().await;
    let mut service = sql::connect(databases[0].port(), SERVICE, None).await.unwrap();
    let query =
        "SELECT VARIABLE_VALUE FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME = 'ABORTED_CLIENTS'";
    let before = sql::one(&mut service, query).await.unwrap();
    // The proxy probes once a second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(sql::one(&mut service, query).await.unwrap(), before);
}

#[tokio::test]
async fn shutdown_drains_local_transactions() {
    let (databases, mut proxy) = begin().await;
    let mut busy = sql::connect_app(proxy.port(Kind::Maria), "shop").await.unwrap();
    busy.query_drop("BEGIN").await.unwrap();
    busy.query_drop("UPDATE t SET v = 12").await.unwrap();
    let other = postgres::sql::connect(proxy.port(Kind::Pg15), APP, None).await.unwrap();
    other.batch_execute("BEGIN; CREATE TEMP TABLE kept AS SELECT 12 AS v").await.unwrap();
    // The proxy sends idle clients the same message as a server that shuts down.
    let mysql = async |port| MySqlRaw::connect(port, APP, "shop", Capabilities::Old).await.unwrap();
    let postgres = async |port| PostgresRaw::connect(port, APP, SHOP, &[]).await.unwrap();
    let mut mysqls = [mysql(proxy.port(Kind::Maria)).await, mysql(databases[0].port()).await];
    let mut postgreses = [postgres(proxy.port(Kind::Pg15)).await, postgres(databases[1].port()).await];
    let pid = proxy.pid().unwrap();
    signal("TERM", pid);

    let said = mysqls[0].closed().await.unwrap();
    let reported = postgreses[0].closed().await.unwrap();
    assert_eq!(proxy.http().get_text("/v1/health").unwrap().0, 503, "alive, and not ready");
    assert_eq!(proxy.http().get_text("/v1/health/alive").unwrap().0, 200);
    assert!(sql::connect_app(proxy.port(Kind::Maria), "shop").await.is_err(), "nobody new is let in");
    assert!(!proxy.has_ended());
    busy.query_drop("COMMIT").await.unwrap();
    assert_eq!(postgres::sql::one(&other, "SELECT v FROM kept").await.unwrap().as_deref(), Some("12"));
    assert!(!proxy.has_ended(), "one is still busy");
    other.batch_execute("COMMIT").await.unwrap();
    assert!(proxy.wait_for_end().unwrap().success());
    let mut direct = sql::connect(databases[0].port(), SERVICE, None).await.unwrap();
    assert_eq!(value(&mut direct).await.as_deref(), Some("12"));

    signal("TERM", databases[0].pid());
    signal("INT", databases[1].pid());
    let server = mysqls[1].closed().await.unwrap();
    let bodies = |packets: Vec<atone_tests::mysql::packet::Packet>| {
        packets.into_iter().map(|packet| packet.body).collect::<Vec<_>>()
    };
    assert_eq!(bodies(said), bodies(server));
    let server = postgreses[1].closed().await.unwrap();
    let fields = |messages: &[postgres::message::Message]| {
        messages.iter().map(|m| (m.kind, m.field('S'), m.field('C'))).collect::<Vec<_>>()
    };
    assert_eq!(fields(&reported), fields(&server));
    assert_eq!(fields(&reported), [(b'E', "FATAL".to_owned(), "57P01".to_owned())]);
}

#[tokio::test]
async fn draining_has_a_timeout() {
    let (databases, mut proxy) = begin().await;
    for twice in [true, false] {
        if !twice {
            let text = std::fs::read_to_string(proxy.config()).unwrap();
            std::fs::write(proxy.config(), format!("drain_timeout_s = 1\n{text}")).unwrap();
            proxy.restart().unwrap();
        }
        let mut busy = sql::connect_app(proxy.port(Kind::Maria), "shop").await.unwrap();
        busy.query_drop("BEGIN").await.unwrap();
        busy.query_drop("UPDATE t SET v = 13").await.unwrap();
        let pid = proxy.pid().unwrap();
        signal("TERM", pid);
        if twice {
            wait::until("it is ending", async || match proxy.http().get("/v1/health") {
                Ok((503, body)) if body["status"] == "ending" => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await;
            signal("TERM", pid);
        }
        assert!(proxy.wait_for_end().unwrap().success());
        let mut direct = sql::connect(databases[0].port(), SERVICE, None).await.unwrap();
        assert_eq!(value(&mut direct).await.as_deref(), Some("10"), "the database has rolled it back");
    }
}

/// A client whose machine loses power sends nothing more. Like the server, the proxy must use TCP keepalive,
/// or the client's rows would stay locked.
#[tokio::test]
async fn connections_use_tcp_keepalive() {
    let (databases, mut proxy) = begin().await;
    let _mysql = sql::connect_app(proxy.port(Kind::Maria), "shop").await.unwrap();
    let _postgres = PostgresRaw::connect(proxy.port(Kind::Pg15), APP, SHOP, &[]).await.unwrap();
    // Directly after a send, the socket shows the retransmission timer instead.
    wait::until("the system asks after each", async || {
        let sockets = sockets(proxy.pid().unwrap());
        let asks = KINDS.into_iter().zip(&databases).all(|(kind, database)| {
            let clients: Vec<_> = sockets.iter().filter(|socket| socket.local == proxy.port(kind)).collect();
            let servers: Vec<_> = sockets.iter().filter(|socket| socket.remote == database.port()).collect();
            clients.len() == 1 && !servers.is_empty() && clients.iter().chain(&servers).all(|one| one.asks)
        });
        if asks { Ok(()) } else { Err(sockets) }
    })
    .await;
}

/// A TCP connection of a process.
#[derive(Debug)]
struct Socket {
    local: u16,
    remote: u16,
    /// Whether TCP keepalive is on.
    asks: bool,
}

/// The kernel's format is `sl local remote state queues timer:when …  inode`, with hexadecimal numbers.
fn sockets(pid: u32) -> Vec<Socket> {
    const ESTABLISHED: &str = "01";
    const KEEPALIVE: &str = "02:";
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let own: Vec<_> = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok()).collect();
    let port = |address: &str| u16::from_str_radix(address.rsplit_once(':').unwrap().1, 16).unwrap();
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap();
    let rows = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let open = rows.filter(|row| {
        row[3] == ESTABLISHED
            && own.iter().any(|file| file.as_os_str() == format!("socket:[{}]", row[9]).as_str())
    });
    open.map(|row| Socket { local: port(row[1]), remote: port(row[2]), asks: row[5].starts_with(KEEPALIVE) })
        .collect()
}

#[tokio::test]
async fn doctor_reports_what_to_fix() {
    let (databases, mut proxy) = begin().await;
    let file = proxy.config();
    let text = std::fs::read_to_string(&file).unwrap();
    let doctor = |text: &str| {
        std::fs::write(&file, text).unwrap();
        let (code, out, error) = atone("", &["doctor", "--config", file.to_str().unwrap()]).unwrap();
        assert!(!format!("{out}{error}").contains(SERVICE.1), "no password is told: {out}{error}");
        (code, out)
    };
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    let listen = |kind| format!("listen = \"127.0.0.1:{}\"", proxy.port(kind));
    let elsewhere = text.replace(&listen(Kind::Maria), &format!("listen = \"{taken}\""));
    let (code, out) = doctor(&elsewhere);
    let reported = format!("FAIL  database 'accounts': listen {taken}");
    assert!(code == 1 && out.contains(&reported), "another program has the port: {out}");
    let (code, out) = doctor(&text);
    assert!(code == 0 && !out.contains("FAIL"), "of a proxy that runs: {out}");
    for fine in
        ["is used by the running proxy", "'accounts': connected as 'service'", "'ledger': connected as"]
    {
        assert!(out.contains(fine), "{fine}: {out}");
    }
    assert!(proxy.stop().unwrap().success());
    let mut service = sql::connect(databases[0].port(), SERVICE, None).await.unwrap();
    service.query_drop("CREATE USER poor@'%' IDENTIFIED BY 'secret'").await.unwrap();
    service.query_drop("GRANT SELECT, INSERT, UPDATE, DELETE, CREATE ON *.* TO poor@'%'").await.unwrap();
    service.query_drop("CREATE USER mean@'%' IDENTIFIED BY 'secret'").await.unwrap();
    service.query_drop("GRANT ALL ON *.* TO mean@'%'").await.unwrap();
    let http = text.lines().find(|line| line.starts_with("http = ")).unwrap();
    for (wrong, reported) in [
        (
            text.replace("service:secret@127.0.0.1", "poor:secret@127.0.0.1"),
            "GRANT TRIGGER, PROCESS, SHOW VIEW ON",
        ),
        (text.replace("service:secret@127.0.0.1", "mean:secret@127.0.0.1"), "WITH GRANT OPTION"),
        (text.replace("\"accounts\"", "\"books\""), "Set database.name = \"accounts\""),
        (text.replace(http, &format!("http = \"{taken}\"")), "choose another address"),
        (format!("coordinators = [\"{taken}\"]\n{text}"), "no leader found"),
        (
            text.replace("coordinator_http = \"127.0.0.1", "coordinator_http = \"0.0.0.0"),
            "add coordinator_tokens_file",
        ),
        (text.replace("listen =", "lisen ="), "unknown field `lisen`"),
    ] {
        let (code, out) = doctor(&wrong);
        assert!(
            code == 1 && out.lines().any(|l| l.starts_with("FAIL") && l.contains(reported)),
            "{reported}: {out}"
        );
    }
    let (code, out) = doctor(&text);
    assert!(code == 0 && out.contains("is free") && !out.contains("FAIL"), "of one that does not: {out}");
    let coordinator =
        format!("data_dir = \"{}\"\nlisten = \"0.0.0.0:0\"\n", databases[0].dir().join("new").display());
    let (code, out) = doctor(&coordinator);
    assert!(code == 1 && out.contains("add [tls]"), "{out}");
}

#[tokio::test]
async fn doctor_checks_the_coordinator() {
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let database = Database::lease(Kind::Maria).unwrap();
    let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    let file = proxy.config();
    let (code, out, _) = atone("", &["doctor", "--config", file.to_str().unwrap()]).unwrap();
    assert!(code == 0 && out.contains("leader, accepts this proxy"), "{out}");
}

#[tokio::test]
async fn reload_adds_and_removes_databases_without_affecting_others() {
    let (databases, mut proxy) = begin().await;
    let (file, pid) = (proxy.config(), proxy.pid().unwrap());
    let text = std::fs::read_to_string(&file).unwrap();
    let ledger = text.rfind("\n[[database]]").unwrap();
    let reload = |text: &str| {
        std::fs::write(&file, text).unwrap();
        signal("HUP", pid);
    };
    let direct = async |user| postgres::sql::connect(databases[1].port(), user, None).await.unwrap();
    direct(SERVICE).await.batch_execute("CREATE SCHEMA there AUTHORIZATION app").await.unwrap();
    let table = "CREATE TABLE there.t (id INT PRIMARY KEY, v INT); INSERT INTO there.t VALUES (1, 10)";
    direct(APP).await.batch_execute(table).await.unwrap();
    let port = proxy.port(Kind::Pg15);
    let there = async || postgres::sql::connect(port, APP, None).await;
    let mut idle = there().await.unwrap();
    let mut busy = sql::connect_app(proxy.port(Kind::Maria), "shop").await.unwrap();
    let xid = sql::begin(&mut busy).await.unwrap();
    busy.query_drop("BEGIN").await.unwrap();
    busy.query_drop("UPDATE t SET v = 11").await.unwrap();

    // An invalid configuration changes nothing, and the error names the key.
    reload(&text.replace("listen =", "lisen ="));
    reported(&mut proxy, "unknown field `lisen`").await;
    assert_eq!(postgres::sql::one(&idle, "SELECT 1").await.unwrap().as_deref(), Some("1"));

    reload(&format!("max_rows = 7\n{}", &text[..ledger]));
    reported(&mut proxy, "only after a restart").await;
    assert!(proxy.log().contains("max_rows"));
    wait::until("its database is served no more", async || match there().await {
        Ok(_) => Err("somebody is let in"),
        Err(_) => Ok(()),
    })
    .await;
    wait::until("the idle session is closed", async || idle.is_closed().then_some(()).ok_or(())).await;
    busy.query_drop("COMMIT").await.unwrap();
    assert_eq!(sql::commit(&mut busy).await.unwrap(), "committed", "{xid} was none of its business");

    // It returns at another address, and its branches are undone as usual.
    let elsewhere = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    reload(&text.replace(&format!("127.0.0.1:{port}\""), &format!("127.0.0.1:{elsewhere}\"")));
    wait::until("it listens elsewhere", async || postgres::sql::connect(elsewhere, APP, None).await).await;
    assert!(there().await.is_err(), "and no more where it was");
    reload(&text);
    idle = wait::until("its database is served again", there).await;
    let xid = sql::begin(&mut busy).await.unwrap();
    postgres::sql::join(&idle, &xid).await.unwrap();
    busy.query_drop("UPDATE t SET v = 12").await.unwrap();
    idle.batch_execute("UPDATE there.t SET v = 12").await.unwrap();
    assert_eq!(sql::rollback(&mut busy).await.unwrap(), "rolled_back");
    assert_eq!(value(&mut busy).await.as_deref(), Some("11"));
    let left = postgres::sql::one(&direct(APP).await, "SELECT v FROM there.t").await.unwrap();
    assert_eq!(left.as_deref(), Some("10"));
    assert!(proxy.stop().unwrap().success());
}

/// The hung database has more pending rollbacks than the concurrency limit.
#[tokio::test]
async fn a_hung_database_blocks_no_other() {
    const WAITING: usize = 100;
    let (databases, proxy) = begin().await;
    let mut service = sql::connect(databases[0].port(), SERVICE, None).await.unwrap();
    let rows = (2..2 + WAITING).map(|id| format!("({id}, 10)")).collect::<Vec<_>>().join(", ");
    service.query_drop(format!("INSERT INTO shop.t VALUES {rows}")).await.unwrap();
    let ledger = postgres::sql::connect(databases[1].port(), SERVICE, None).await.unwrap();
    let table = "CREATE SCHEMA there AUTHORIZATION app; SET ROLE app; CREATE TABLE there.t (id INT PRIMARY KEY, v INT); \
        INSERT INTO there.t VALUES (1, 10)";
    ledger.batch_execute(table).await.unwrap();
    let mut app = sql::connect_app(proxy.port(Kind::Maria), "shop").await.unwrap();
    let mut waiting = Vec::new();
    for id in 2..2 + WAITING {
        waiting.push(sql::begin(&mut app).await.unwrap());
        app.query_drop(format!("UPDATE t SET v = 11 WHERE id = {id}")).await.unwrap();
        app.query_drop("SELECT atone_leave()").await.unwrap();
    }
    signal("STOP", databases[0].pid());
    let asked: Vec<_> = waiting
        .iter()
        .map(|xid| {
            let (api, xid) = (proxy.coordinator_api(), xid.clone());
            std::thread::spawn(move || api.rollback(&xid).map(drop))
        })
        .collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let client = postgres::sql::connect(proxy.port(Kind::Pg15), APP, None).await.unwrap();
    for _ in 0..3 {
        postgres::sql::begin(&client).await.unwrap();
        client.batch_execute("UPDATE there.t SET v = 11").await.unwrap();
        assert_eq!(postgres::sql::rollback(&client).await.unwrap(), "rolled_back");
    }
    signal("CONT", databases[0].pid());
    asked.into_iter().for_each(|asked| asked.join().unwrap().unwrap());
    wait::until("the others are rolled back too", async || {
        let changed = sql::one(&mut service, "SELECT COUNT(*) FROM shop.t WHERE v <> 10").await;
        if matches!(changed.as_ref().map(Option::as_deref), Ok(Some("0"))) {
            Ok(())
        } else {
            Err(format!("{changed:?}"))
        }
    })
    .await;
}

/// If it were announced, the coordinator would refuse the whole proxy because of this one database.
#[tokio::test]
async fn a_database_that_is_refused_does_not_cut_off_the_others() {
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let [accounts, ledger, new] =
        [Kind::Maria, Kind::Pg15, Kind::Pg18].map(|kind| Database::lease(kind).unwrap());
    let _other = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&accounts]).unwrap();
    let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&ledger]).unwrap();
    let (file, url) = (proxy.config(), Database::url_at(new.kind(), new.port()));
    let taken = format!("\n[[database]]\nname = \"accounts\"\nlisten = \"127.0.0.1:0\"\nurl = \"{url}\"\n");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.clone() + &taken).unwrap();
    signal("HUP", proxy.pid().unwrap());
    reported(&mut proxy, "reload failed").await;
    assert!(proxy.log().contains("duplicate resource name"), "{}", proxy.log());
    let client = postgres::sql::connect(proxy.port(Kind::Pg15), APP, None).await.unwrap();
    for _ in 0..3 {
        postgres::sql::begin(&client).await.unwrap();
        assert_eq!(postgres::sql::commit(&client).await.unwrap(), "committed");
    }
    // It is accepted under a different name, configured as the message suggests.
    let service = postgres::sql::connect(new.port(), SERVICE, None).await.unwrap();
    service.batch_execute("UPDATE atone.resource SET name = 'invoices'").await.unwrap();
    std::fs::write(&file, text + &taken.replace("accounts", "invoices")).unwrap();
    signal("HUP", proxy.pid().unwrap());
    reported(&mut proxy, "reloaded the databases").await;
}

async fn reported(proxy: &mut Proxy, words: &str) {
    wait::until(&format!("the log says {words}"), async || {
        let log = proxy.log();
        if log.contains(words) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test]
async fn a_database_has_one_coordinator() {
    for kind in tier::sample(&[Kind::MySql, Kind::Pg15], &[Kind::MYSQL_FAMILY, Kind::POSTGRES].concat()) {
        let database = Database::lease(kind).unwrap();
        let mut first = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
        let second = Proxy::start(Profile::Debug, None, &[&database]).err().unwrap().to_string();
        assert!(
            second.contains("another proxy serves it with its own embedded coordinator"),
            "{kind:?}: {second}"
        );
        if KINDS.contains(&kind) {
            // A proxy whose machine is down sends nothing, and its connections stay open.
            signal("STOP", first.pid().unwrap());
            assert!(Proxy::start(Profile::Debug, None, &[&database]).is_err(), "{kind:?}");
            wait::until("it is forgotten", async || {
                Proxy::start(Profile::Debug, None, &[&database]).map(drop).map_err(|error| error.to_string())
            })
            .await;
            signal("CONT", first.pid().unwrap());
        }
        // Neither a configuration change nor a crash blocks it.
        let file = first.config();
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, text.clone() + "local_writes = \"pass\"\n").unwrap();
        // The database records the last coordinator for some time and accepts no other until then.
        wait::until("the change is accepted", async || {
            signal("HUP", first.pid().unwrap());
            tokio::time::sleep(Duration::from_secs(1)).await;
            let log = first.log();
            if log.contains("reloaded the databases") { Ok(()) } else { Err(log) }
        })
        .await;
        first.kill9();
        Proxy::start(Profile::Debug, None, &[&database]).unwrap();
    }
}
