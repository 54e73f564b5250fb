//! The applications in `examples/` under load behind the gateway.

use crate::deployment::{admin, run};
use atone_tests::api::Api;
use atone_tests::install::examples::{self, folder};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Kind, Proxy, ports};
use atone_tests::session::Session;
use atone_tests::{load, wait};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const WORKERS: usize = 16;
const BOOKINGS: u32 = 1000;
/// A JVM under the OpenTelemetry agent starts slowly on a busy machine.
const START_ATTEMPTS: usize = 5;
const HEADERS: &[&str] = &["Atone-Xid", "TX_XID"];
/// WSGI servers drop headers with an underscore.
const WSGI_HEADERS: &[&str] = &["Atone-Xid"];

fn is_declined(seat: u32) -> bool {
    seat.is_multiple_of(3)
}

/// Every second booking is followed by a request outside any global transaction.
fn is_visited(seat: u32) -> bool {
    seat.is_multiple_of(2)
}

/// Runs the SQL script in this directory of `examples/`. Returns a direct session.
pub(crate) async fn create_tables(database: &Database, directory: &str) -> Session {
    let (mut admin, postgres) = (admin(database).await, database.kind().is_postgres());
    if !postgres {
        run(&mut admin, "CREATE DATABASE shop; USE shop").await;
    }
    let script =
        std::fs::read_to_string(folder(directory).join(if postgres { "postgres.sql" } else { "mysql.sql" }))
            .unwrap();
    for statement in script.lines() {
        admin.query(statement).await.unwrap();
    }
    if postgres {
        run(&mut admin, "GRANT ALL ON ALL TABLES IN SCHEMA public TO app").await;
    }
    admin
}

/// Runs the load. `services` are the example's programs, starting with the one behind the gateway. The first of `kinds`
/// holds the seats, and the last the tickets. `headers` carry an xid to the first service without the gateway.
async fn check(kinds: &[Kind], headers: &[&str], services: Vec<Command>) {
    let _alone = load::run_alone();
    let databases: Vec<_> = kinds.iter().map(|kind| Database::lease(*kind).unwrap()).collect();
    let mut direct = Vec::new();
    for database in &databases {
        direct.push(create_tables(database, ".").await);
    }
    let (gateway, service_ports) = (ports::free(), [ports::free(), ports::free()]);
    let more = format!(
        "[[gateway]]\nlisten = {gateway}\nupstream = \"http://127.0.0.1:{}\"\nroutes = [\"POST /bookings\"]\n\
         timeout_ms = 60000",
        service_ports[0]
    );
    let sections = Vec::from_iter(databases.iter().map(|database| Section::of(database, "")));
    let proxy = Proxy::launch(Profile::Debug, None, &sections, &more).unwrap();

    let logs = TempDir::new("example").unwrap();
    let mut running = Vec::new();
    for (mut command, port) in services.into_iter().zip(service_ports) {
        command.env("PORT", port.to_string()).env("TICKETS_PORT", service_ports[1].to_string());
        for kind in kinds {
            let name = if kind.is_postgres() { "POSTGRES_PORT" } else { "MYSQL_PORT" };
            command.env(name, proxy.port(*kind).to_string());
        }
        running.push((Process::start("example", &mut command, &logs.join(&port.to_string())).unwrap(), port));
    }
    for (process, port) in &mut running {
        let mut listens = || process.until("listening", || TcpStream::connect(("127.0.0.1", *port)).ok());
        (1..START_ATTEMPTS).find_map(|_| listens().ok()).unwrap_or_else(|| listens().unwrap());
    }

    send_load(&Api::new(gateway).with_timeout(Duration::from_secs(90)));
    // These visits must be gone at the end.
    for header in headers {
        let (service, coordinator) = (Api::new(service_ports[0]), proxy.coordinator_api());
        let xid = coordinator.begin(header, 60_000).unwrap();
        assert_eq!(service.post_with_header("/visits?seat=1", header, &xid).unwrap(), 201);
        assert_eq!(coordinator.locks(&format!("xid={xid}")).unwrap().len(), 1, "{header}");
        coordinator.rollback(&xid).unwrap();
    }

    wait::until("no lock is held", async || {
        let locks = proxy.coordinator_api().locks("").unwrap();
        if locks.is_empty() { Ok(()) } else { Err(locks) }
    })
    .await;
    let seats = |wanted: fn(u32) -> bool| -> Vec<_> {
        (1..=BOOKINGS).filter(|seat| wanted(*seat)).map(|seat| vec![seat.to_string()]).collect()
    };
    let booked = seats(|seat| !is_declined(seat));
    assert_eq!(direct[0].query("SELECT id FROM seat WHERE taken ORDER BY id").await.unwrap(), booked);
    let tickets = direct.last_mut().unwrap().query("SELECT seat FROM ticket ORDER BY seat").await;
    assert_eq!(tickets.unwrap(), booked);
    for session in &mut direct {
        assert_eq!(session.query("SELECT seat FROM visit ORDER BY seat").await.unwrap(), seats(is_visited));
    }
}

fn send_load(gateway: &Api) {
    let next = AtomicU32::new(1);
    let post = |path: String, expected| {
        let (code, text) = gateway.post_text(&path, "").unwrap();
        if code != expected {
            next.store(BOOKINGS + 1, Ordering::Relaxed);
            panic!("{path} returned {code} {text}");
        }
    };
    let work = || {
        while let seat @ ..=BOOKINGS = next.fetch_add(1, Ordering::Relaxed) {
            let (card, expected) = if is_declined(seat) { ("declined", 402) } else { ("good", 201) };
            post(format!("/bookings?seat={seat}&card={card}"), expected);
            if is_visited(seat) {
                post(format!("/visits?seat={seat}"), 201);
            }
        }
    };
    std::thread::scope(|scope| (0..WORKERS).for_each(|_| drop(scope.spawn(work))));
}

#[tokio::test]
#[ignore = "full tier"]
async fn two_spring_services_with_the_opentelemetry_agent() {
    let service =
        |name| examples::java("spring-opentelemetry", &format!("{name}/target/{name}.jar"), true).unwrap();
    check(&[Kind::MySql, Kind::Pg15], &[], vec![service("seats"), service("tickets")]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn python_with_the_opentelemetry_sql_commenter() {
    check(&[Kind::Pg15], &[], vec![examples::python("python-opentelemetry").unwrap()]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn spring_with_the_package() {
    check(&[Kind::Pg15], HEADERS, vec![examples::java("spring", "target/shop.jar", false).unwrap()]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn django_with_the_package() {
    check(&[Kind::Pg15], WSGI_HEADERS, vec![examples::python("django").unwrap()]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn fastapi_that_commits_after_its_response() {
    check(&[Kind::Pg15], HEADERS, vec![examples::python("fastapi").unwrap()]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn gorm_with_the_package() {
    check(&[Kind::Maria], HEADERS, vec![examples::go("gorm").unwrap()]).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn node_postgres_with_the_package() {
    check(&[Kind::Pg15], HEADERS, vec![examples::node(&folder("node-postgres"), "app.js").unwrap()]).await;
}

#[test]
fn the_examples_configuration_is_valid() {
    let file = std::fs::read_to_string(folder("proxy.toml")).unwrap();
    // Nothing listens on this port, and the check must not reach a real server on a standard one.
    let closed = format!(":{}", ports::free());
    let file = file.replace(":3306\"", &format!("{closed}\"")).replace(":5432/", &format!("{closed}/"));
    let file = [":13306", ":15432", ":8080"]
        .iter()
        .fold(file.replace(":3000", &closed), |file, port| file.replace(port, ":0"));
    crate::deployment::doctor(&file)
        .has("ok", "the configuration is valid")
        .has("note", "start the application");
}
