//! Encrypted connections to the server, `pg_hba.conf`, and several databases of one server: a client gets through the
//! proxy what it would get directly.

use atone_tests::install::run;
use atone_tests::postgres::sql;
use atone_tests::servers::atone::{Section, doctor};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::certificates::Certificates;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::wait;
use tokio_postgres::{Client, NoTls};

/// `app` and `modest` need TLS. `service` also has plain text, for the test's own connection.
const HBA: &str = "\
    local all open peer map=any\n\
    local all all scram-sha-256\n\
    host all service 127.0.0.1/32 scram-sha-256\n\
    hostssl all certified all cert map=any\n\
    hostssl all carded all scram-sha-256 clientcert=verify-ca\n\
    host all open 127.0.0.1/32 trust\n\
    host all public_one all trust\n\
    host all near 127.0.0.1/32 scram-sha-256\n\
    hostnossl all bare all scram-sha-256\n\
    hostssl all lax all trust\n\
    host all lax all scram-sha-256\n\
    hostssl all +members all scram-sha-256\n";

const ROLES: &str = "CREATE ROLE members; GRANT members TO app; CREATE ROLE open LOGIN; CREATE ROLE public_one LOGIN; \
    CREATE ROLE near LOGIN PASSWORD 'p'; CREATE ROLE bare LOGIN PASSWORD 'p'; CREATE ROLE lax LOGIN PASSWORD 'p'; \
    CREATE ROLE certified LOGIN; CREATE ROLE carded LOGIN SUPERUSER PASSWORD 'p'; \
    CREATE ROLE modest LOGIN PASSWORD 'p' IN ROLE members, pg_read_all_data, pg_write_all_data, pg_read_all_stats, \
        pg_signal_backend; GRANT CREATE ON DATABASE shop TO modest; \
    CREATE TABLE t (id int PRIMARY KEY); GRANT ALL ON t TO app";

const ENCRYPTED: &str = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

struct World {
    server: Database,
    coordinator: Coordinator,
    certificates: Certificates,
}

impl World {
    async fn start(kind: Kind) -> Self {
        let certificates = Certificates::new().unwrap();
        std::fs::write(certificates.path("hba"), HBA).unwrap();
        std::fs::write(certificates.path("ident"), "any /.* open\nany /.* certified\n").unwrap();
        // The server's user creates its socket here.
        std::fs::create_dir(certificates.path("run")).unwrap();
        run(std::process::Command::new("chmod").args(["777", &certificates.path("run")])).unwrap();
        let settings = certificates.fill(
            "ssl=on ssl_ca_file=CERTS/ca.crt ssl_cert_file=CERTS/server.crt ssl_key_file=CERTS/server.key \
             hba_file=CERTS/hba ident_file=CERTS/ident unix_socket_directories=CERTS/run",
        );
        let server = Database::start_with_options(kind, &settings.split(' ').collect::<Vec<_>>()).unwrap();
        sql::connect(server.port(), SERVICE, None).await.unwrap().batch_execute(ROLES).await.unwrap();
        Self { server, coordinator: Coordinator::start(Profile::Debug).unwrap(), certificates }
    }

    /// `account` is `user:password@host`.
    fn section(&self, account: &str, parameters: &str, keys: &str) -> Section {
        let url = format!("postgres://{account}:{}/shop?{parameters}", self.server.port());
        Section::new("shop", &self.certificates.fill(&url), keys)
    }

    /// A proxy and its port.
    fn proxy(&self, account: &str, parameters: &str, keys: &str) -> (Proxy, u16) {
        let proxy =
            Proxy::serving(Some(&self.coordinator), &[self.section(account, parameters, keys)]).unwrap();
        let port = proxy.port_of("shop");
        (proxy, port)
    }

    /// Runs psql with its defaults, apart from `sslmode`. Returns the last line of output, or the error.
    fn psql(&self, port: u16, user: (&str, &str), tls: bool, commands: &[&str]) -> Result<String, String> {
        let mode = if tls { "require" } else { "disable" };
        let mut psql = self.server.client();
        psql.env("PGPASSWORD", user.1).args(["-XqAtw", "-v", "ON_ERROR_STOP=1"]);
        psql.arg(format!("host=127.0.0.1 port={port} user={} dbname=shop sslmode={mode}", user.0));
        psql.args(commands.iter().flat_map(|command| ["-c", command]));
        run(&mut psql)
            .map(|out| out.lines().last().unwrap_or_default().to_owned())
            .map_err(|error| error.to_string())
    }

    fn admits(&self, port: u16, user: (&str, &str), tls: bool) -> bool {
        self.psql(port, user, tls, &["SELECT"]).is_ok()
    }

    /// Runs a global transaction, which needs both the session's and the service account's connections. Returns
    /// whether the session's is encrypted.
    async fn rolls_back(&self, port: u16) -> bool {
        let commands =
            ["SELECT atone_begin()", "INSERT INTO t VALUES (1)", "SELECT atone_rollback()", ENCRYPTED];
        let encrypted = self.psql(port, APP, true, &commands).unwrap();
        let admin = sql::connect(self.server.port(), SERVICE, None).await.unwrap();
        let rows = async || sql::one(&admin, "SELECT min(id) FROM t").await.unwrap().map_or(Ok(()), Err);
        wait::until("the row is gone", rows).await;
        encrypted == "t"
    }
}

#[tokio::test]
async fn with_tls_and_host_rules() {
    for kind in Kind::postgres_versions() {
        let world = World::start(kind).await;
        without_a_superuser(&world).await;
        unreadable_rules_need_a_list_of_hosts(&world);
        the_rules_hold(&world);
        the_configuration_restricts_and_exempts(&world);
        certificates_are_verified(&world);
        neither_certificate_nor_socket_lends_an_identity(&world).await;
    }
}

/// As on a managed service: TLS is required, and `pg_hba.conf` cannot be read.
async fn without_a_superuser(world: &World) {
    let (_proxy, port) = world.proxy("modest:p@127.0.0.1", "", "");
    assert!(world.rolls_back(port).await, "a default libpq client with SCRAM has TLS on both legs");
    let wrong = world.psql(port, (APP.0, "wrong"), true, &[]).unwrap_err();
    assert!(wrong.contains("password authentication failed"), "{wrong}");
    let plain = world.psql(port, APP, false, &[]).unwrap_err();
    assert!(plain.contains("no pg_hba.conf entry"), "{plain}");
    let far = Forwarder::from_address(2, port).unwrap();
    assert!(world.admits(port, ("open", ""), false) && !world.admits(far.port(), ("open", ""), true));
    assert!(world.admits(port, ("lax", ""), true) && !world.admits(port, ("lax", ""), false));
    assert!(world.admits(port, ("bare", "p"), false));
    for user in [APP, ("near", "p")] {
        let refused = world.psql(far.port(), user, true, &[]).unwrap_err();
        assert!(refused.contains("allow_from is not set"), "{refused}");
    }
    let report = doctor(&[world.section("modest:p@127.0.0.1", "", "")]).unwrap();
    assert!(report.contains("cannot read pg_hba.conf"), "{report}");
}

/// The configuration names the other hosts that may connect. Without that, a listener for them does not start.
fn unreadable_rules_need_a_list_of_hosts(world: &World) {
    for key in ["allow_from", "treat_as_local"] {
        let (_proxy, port) = world.proxy("modest:p@127.0.0.1", "", &format!("{key} = ['127.0.0.2']"));
        let [listed, other] = [2, 3].map(|last| Forwarder::from_address(last, port).unwrap());
        assert!(world.admits(listed.port(), APP, true) && !world.admits(other.port(), APP, true), "{key}");
        assert_eq!(world.admits(listed.port(), ("open", ""), true), key == "treat_as_local");
    }
    let start = |account: &str, keys: &str| {
        let url = format!("postgres://{account}@127.0.0.1:{}/shop", world.server.port());
        let section = format!("[[database]]\nname = 'shop'\nlisten = '0.0.0.0:0'\nurl = '{url}'\n{keys}\n");
        Proxy::start_with(Profile::Debug, Some(&world.coordinator.grpc()), &[], &section).map(drop)
    };
    let error = start("modest:p", "").unwrap_err().to_string();
    assert!(error.contains("cannot read pg_hba.conf") && error.contains("Set allow_from"), "{error}");
    start("modest:p", "allow_from = ['127.0.0.2']").unwrap();
    start("service:secret", "").unwrap();
}

fn the_rules_hold(world: &World) {
    let (_proxy, port) = world.proxy("service:secret@127.0.0.1", "", "");
    let [far, direct] = [port, world.server.port()].map(|port| Forwarder::from_address(2, port).unwrap());
    for user in [APP, ("open", ""), ("public_one", ""), ("near", "p"), ("bare", "p"), ("lax", "")] {
        for tls in [false, true] {
            for (proxied, direct) in [(far.port(), direct.port()), (port, world.server.port())] {
                let through = world.psql(proxied, user, tls, &["SELECT"]);
                assert_eq!(
                    through.is_ok(),
                    world.admits(direct, user, tls),
                    "{user:?}, TLS {tls}: {through:?}"
                );
            }
        }
    }
    let report = doctor(&[world.section("service:secret@127.0.0.1", "", "")]).unwrap();
    let listed = |what, rule| report.lines().any(|line| line.contains(what) && line.contains(rule));
    assert!(listed("certain hosts", "line 6 (host open 127.0.0.1/32 trust)"), "{report}");
    assert!(listed("without TLS", "hostssl +members"), "{report}");
}

fn the_configuration_restricts_and_exempts(world: &World) {
    let keys = "allow_from = ['127.0.0.2/31']\nrequire_tls = true\n\
                treat_as_local = ['127.0.0.2']\ntreat_as_encrypted = ['127.0.0.2']";
    let (_proxy, port) = world.proxy("service:secret@127.0.0.1", "", keys);
    let [exempt, other] = [2, 3].map(|last| Forwarder::from_address(last, port).unwrap());
    assert!(world.psql(port, APP, true, &[]).unwrap_err().contains("allow_from"));
    assert!(world.psql(other.port(), ("public_one", ""), false, &[]).unwrap_err().contains("require_tls"));
    assert!(world.admits(other.port(), APP, true) && !world.admits(other.port(), ("open", ""), true));
    assert!(world.admits(exempt.port(), APP, false) && world.admits(exempt.port(), ("open", ""), false));
}

fn certificates_are_verified(world: &World) {
    for (account, parameters, error) in [
        ("modest:p@127.0.0.1", "sslmode=disable", "no pg_hba.conf entry"),
        ("modest:p@127.0.0.1", "sslmode=require&channel_binding=require", ""),
        ("modest:p@127.0.0.1", "sslmode=verify-ca&sslrootcert=CERTS/ca.crt", ""),
        ("modest:p@127.0.0.1", "sslmode=verify-ca&sslrootcert=CERTS/other.crt", "name the server's CA"),
        (
            "modest:p@127.0.0.1",
            "sslmode=verify-full&sslrootcert=CERTS/ca.crt",
            "use a host that the certificate",
        ),
        ("modest:p@localhost", "sslmode=verify-full&sslrootcert=system", " CA"),
        ("carded:p@localhost", "sslmode=require", "client certificate"),
    ] {
        match doctor(&[world.section(account, parameters, "")]) {
            Ok(report) => assert_eq!(error, "", "{parameters}: {report}"),
            Err(report) => assert!(!error.is_empty() && report.contains(error), "{parameters}: {report}"),
        }
    }
}

async fn neither_certificate_nor_socket_lends_an_identity(world: &World) {
    let verified =
        "sslmode=verify-full&sslrootcert=CERTS/ca.crt&sslcert=CERTS/client.crt&sslkey=CERTS/client.key";
    let (proxy, port) = world.proxy("carded:p@localhost", verified, "");
    assert!(world.rolls_back(port).await);
    assert!(world.admits(port, ("carded", "p"), true), "sessions show the certificate too");
    assert!(world.psql(port, ("certified", ""), true, &[]).unwrap_err().contains("trusts the proxy"));
    drop(proxy);
    let (_proxy, port) = world.proxy("service:secret@", "host=CERTS/run", "");
    assert!(!world.rolls_back(port).await);
    assert!(world.psql(port, ("open", ""), true, &[]).unwrap_err().contains("trusts the proxy"));
}

async fn connect(port: u16, database: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = sql::config(port, SERVICE, None).dbname(database).connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

#[tokio::test]
async fn another_database_of_the_server_is_served_as_its_own_resource() {
    let server = Database::lease(Kind::Pg15).unwrap();
    connect(server.port(), "shop").await.unwrap().batch_execute("CREATE DATABASE second").await.unwrap();
    let table = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0)";
    connect(server.port(), "second").await.unwrap().batch_execute(table).await.unwrap();
    let second = server.url().replace("/shop", "/second").replace("127.0.0.1", "localhost");
    let sections =
        [Section::new("shop", &server.url(), ""), Section::new("second", &second, "max_connections = 2")];
    let proxy = Proxy::serving(None, &sections).unwrap();
    let owner = connect(proxy.port_of("second"), "second").await.unwrap();
    let guest = connect(proxy.port_of("shop"), "second").await.unwrap();
    sql::begin(&owner).await.unwrap();
    owner.batch_execute("UPDATE t SET v = 1").await.unwrap();
    assert_eq!(sql::error_of(&guest, "UPDATE t SET v = 2").await.0, "55P03");
    assert_eq!(sql::rollback(&owner).await.unwrap(), "rolled_back");

    sql::begin(&guest).await.unwrap();
    guest.batch_execute("UPDATE t SET v = 3").await.unwrap();
    assert_eq!(sql::rollback(&guest).await.unwrap(), "rolled_back");
    assert_eq!(sql::one(&owner, "SELECT v FROM t").await.unwrap().unwrap(), "0");

    let cancel = async {
        let sleeps = "SELECT min(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        wait::until("it sleeps", async || sql::one(&owner, sleeps).await.unwrap().ok_or(())).await;
        guest.cancel_token().cancel_query(NoTls).await.unwrap();
    };
    assert_eq!(tokio::join!(sql::error_of(&guest, "SELECT pg_sleep(60)"), cancel).0.0, "57014");
    assert_eq!(
        sql::state(&connect(proxy.port_of("shop"), "second").await).0,
        "53300",
        "its own limit applies"
    );
    connect(proxy.port_of("shop"), "postgres").await.expect("other databases are relayed");
}
