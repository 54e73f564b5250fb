//! Encrypted connections to the server, and the host and TLS rules of accounts: a client gets through the proxy what
//! it would get directly.

use atone_tests::install::run;
use atone_tests::mysql::raw::{Capabilities, Raw};
use atone_tests::servers::atone::{Section, doctor};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::certificates::Certificates;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::{fixture::Fixture, sql};
use mysql_async::{ChangeUserOpts, Conn, SslOpts, prelude::Queryable};

const ACCOUNTS: &str = "CREATE USER near@'127.0.0.1' IDENTIFIED BY 'p'; CREATE USER open@'127.0.0.1'; \
    CREATE USER subnet@'127.0.0.%' IDENTIFIED BY 'p'; CREATE USER secure IDENTIFIED BY 'p' REQUIRE SSL; \
    CREATE USER twin@'127.0.0.1' IDENTIFIED BY 'p'; CREATE USER twin@'%' IDENTIFIED BY 'q'; \
    CREATE USER spare@'192.0.2.1' IDENTIFIED BY 'q'; CREATE USER spare@'%' IDENTIFIED BY 'p'; \
    CREATE USER certified REQUIRE X509; CREATE DATABASE shop; CREATE TABLE shop.t (id INT PRIMARY KEY)";

/// A server with TLS and the accounts above, and a coordinator.
struct World {
    server: Database,
    coordinator: Coordinator,
    certificates: Certificates,
    admin: Conn,
}

impl World {
    async fn start(kind: Kind) -> Self {
        let certificates = Certificates::new().unwrap();
        let flags =
            certificates.fill("--ssl-ca=CERTS/ca.crt --ssl-cert=CERTS/server.crt --ssl-key=CERTS/server.key");
        let server = Database::start_with_options(kind, &flags.split(' ').collect::<Vec<_>>()).unwrap();
        let mut admin = sql::connect(server.port(), SERVICE, None).await.unwrap();
        admin.query_drop(ACCOUNTS).await.unwrap();
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        Self { server, coordinator, certificates, admin }
    }

    fn section(&self, host: &str, parameters: &str, keys: &str) -> Section {
        let url = format!("{}?{parameters}", self.server.url().replace("127.0.0.1", host));
        Section::new("shop", &self.certificates.fill(&url), keys)
    }

    /// A proxy and its port.
    fn proxy(&self, host: &str, parameters: &str, keys: &str) -> (Proxy, u16) {
        let proxy = Proxy::serving(Some(&self.coordinator), &[self.section(host, parameters, keys)]).unwrap();
        let port = proxy.port_of("shop");
        (proxy, port)
    }
}

async fn connect(port: u16, user: (&str, &str), tls: bool) -> Result<Conn, mysql_async::Error> {
    atone_tests::servers::certificates::install_provider();
    let tls = tls.then(|| SslOpts::default().with_danger_accept_invalid_certs(true));
    Conn::new(sql::options(port, user, None).ssl_opts(tls)).await
}

/// The account that the server chose, or the error number.
async fn log_in(port: u16, user: (&str, &str), tls: bool) -> Result<String, u16> {
    let connected = connect(port, user, tls).await;
    let code = sql::errno(&connected);
    Ok(sql::one(&mut connected.map_err(|_| code)?, "SELECT CURRENT_USER()").await.unwrap().unwrap())
}

/// Runs a global transaction, which needs both the session's and the service account's connections.
async fn rolls_back(port: u16, tls: bool) -> Conn {
    let mut app = connect(port, APP, tls).await.unwrap();
    sql::begin(&mut app).await.unwrap();
    app.query_drop("INSERT INTO shop.t VALUES (1)").await.unwrap();
    assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back");
    assert_eq!(sql::one(&mut app, "SELECT COUNT(*) FROM shop.t").await.unwrap().unwrap(), "0");
    app
}

async fn is_encrypted(conn: &mut Conn) -> bool {
    let row: Option<(String, String)> =
        conn.query_first("SHOW SESSION STATUS LIKE 'Ssl_cipher'").await.unwrap();
    !row.unwrap().1.is_empty()
}

#[tokio::test]
async fn on_mariadb() {
    everything(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn on_mysql() {
    everything(Kind::MySql).await;
}

async fn everything(kind: Kind) {
    let mut world = World::start(kind).await;
    rules_of_accounts_hold(&world).await;
    the_configuration_restricts_and_exempts(&world).await;
    a_socket_lends_no_identity(&mut world).await;
    certificates_are_verified(&world);
    the_server_requires_tls(&mut world).await;
}

async fn rules_of_accounts_hold(world: &World) {
    let (mut proxy, port) = world.proxy("127.0.0.1", "", "");
    let [far, direct] = [port, world.server.port()].map(|port| Forwarder::from_address(2, port).unwrap());
    let users = ["near", "'near'", "subnet", "secure", "twin", "spare", "nobody"].map(|user| (user, "p"));
    for user in users.into_iter().chain([("open", ""), APP]) {
        for tls in [false, true] {
            for (proxied, direct) in [(far.port(), direct.port()), (port, world.server.port())] {
                let (proxied, direct) = (log_in(proxied, user, tls).await, log_in(direct, user, tls).await);
                assert_eq!(proxied.as_ref().ok(), direct.as_ref().ok(), "{user:?}, TLS {tls}: {proxied:?}");
            }
        }
    }
    assert_eq!(log_in(far.port(), ("open", ""), true).await, Err(1045));
    assert_eq!(log_in(port, ("secure", "p"), false).await, Err(1045));
    for (user, admitted) in [("near", false), ("twin", false), ("secure", false), ("spare", true)] {
        let mut conn = connect(far.port(), APP, false).await.unwrap();
        let change = ChangeUserOpts::new().with_user(Some(user.into())).with_pass(Some("p".into()));
        assert_eq!(sql::errno(&conn.change_user(change).await), if admitted { 0 } else { 1045 }, "{user}");
    }
    // Other commands of this size are relayed without being read.
    for (user, reply) in [("near", 0xff), ("spare", 0x00)] {
        let mut raw = Raw::connect(far.port(), APP, "", Capabilities::New).await.unwrap();
        let last = raw.change_user_padded((user, "p"), "", 2 << 20).await.unwrap();
        assert_eq!(last.map(|packet| packet.kind()), Some(reply), "{user}");
    }
    rules_hold_for_a_client_at_the_listeners_own_address(&mut proxy).await;
    let report = doctor(&[world.section("127.0.0.1", "", "")]).unwrap();
    let listed = |what, account| report.lines().any(|line| line.contains(what) && line.contains(account));
    assert!(
        listed("certain hosts", "'near'@'127.0.0.1'") && listed("without TLS", "'secure'@'%'"),
        "{report}"
    );
    assert!(!report.contains("'app'@"), "{report}");
}

/// As when a client on the proxy's host connects to that host's public address.
async fn rules_hold_for_a_client_at_the_listeners_own_address(proxy: &mut Proxy) {
    let config = std::fs::read_to_string(proxy.config()).unwrap();
    std::fs::write(proxy.config(), config.replace("listen = \"127.0.0.1", "listen = \"127.0.0.2")).unwrap();
    proxy.restart().unwrap();
    let own = Forwarder::between(2, 2, proxy.port_of("shop")).unwrap();
    assert_eq!(log_in(own.port(), ("open", ""), true).await, Err(1045));
}

async fn the_configuration_restricts_and_exempts(world: &World) {
    let keys = "allow_from = ['127.0.0.2/31']\nrequire_tls = true\n\
                treat_as_local = ['127.0.0.2']\ntreat_as_encrypted = ['127.0.0.2']";
    let (_proxy, port) = world.proxy("127.0.0.1", "", keys);
    let [exempt, other] = [2, 3].map(|last| Forwarder::from_address(last, port).unwrap());
    assert_eq!(log_in(port, APP, true).await, Err(1130));
    assert_eq!(log_in(other.port(), APP, false).await, Err(3159));
    assert_eq!(log_in(other.port(), APP, true).await.unwrap(), "app@%");
    assert_eq!(log_in(other.port(), ("near", "p"), true).await, Err(1045));
    assert_eq!(log_in(exempt.port(), ("near", "p"), false).await.unwrap(), "near@127.0.0.1");
    assert_eq!(log_in(exempt.port(), ("secure", "p"), false).await.unwrap(), "secure@%");
}

async fn a_socket_lends_no_identity(world: &mut World) {
    let own = run(std::process::Command::new("id").arg("-un")).unwrap();
    let own = own.trim();
    let plugin = if world.server.kind() == Kind::Maria {
        "VIA mysql_native_password USING PASSWORD('p') OR unix_socket"
    } else {
        world.admin.query_drop("INSTALL PLUGIN auth_socket SONAME 'auth_socket.so'").await.unwrap();
        "WITH auth_socket"
    };
    let create =
        format!("DROP USER IF EXISTS '{own}'@localhost; CREATE USER '{own}'@localhost IDENTIFIED {plugin}");
    world.admin.query_drop(create).await.unwrap();
    let (_proxy, port) =
        world.proxy("localhost", &format!("socket={}/socket", world.server.dir().display()), "");
    for tls in [false, true] {
        // Without the cache, MySQL wants the whole password.
        world.admin.query_drop("FLUSH PRIVILEGES").await.unwrap();
        let mut app = rolls_back(port, tls).await;
        assert_eq!(sql::one(&mut app, "SELECT USER()").await.unwrap().unwrap(), "app@localhost");
    }
    assert_eq!(log_in(port, (own, ""), true).await, Err(1045));
}

fn certificates_are_verified(world: &World) {
    for (host, parameters, error) in [
        ("127.0.0.1", "ssl-mode=VERIFY_CA&ssl-ca=CERTS/ca.crt", ""),
        ("127.0.0.1", "ssl-mode=VERIFY_CA&ssl-ca=CERTS/other.crt", "name the server's CA"),
        (
            "127.0.0.1",
            "ssl-mode=VERIFY_IDENTITY&ssl-ca=CERTS/ca.crt",
            "use a host that the certificate names",
        ),
        ("localhost", "ssl-mode=VERIFY_IDENTITY", " CA"),
    ] {
        match doctor(&[world.section(host, parameters, "")]) {
            Ok(report) => assert_eq!(error, "", "{parameters}: {report}"),
            Err(report) => assert!(!error.is_empty() && report.contains(error), "{parameters}: {report}"),
        }
    }
}

async fn the_server_requires_tls(world: &mut World) {
    let (proxy, port) = world.proxy("127.0.0.1", "ssl-mode=DISABLED", "");
    assert!(!is_encrypted(&mut rolls_back(port, true).await).await);
    drop(proxy);
    world.admin.query_drop("SET GLOBAL require_secure_transport = ON").await.unwrap();
    let (proxy, port) = world.proxy("127.0.0.1", "", "");
    assert!(is_encrypted(&mut rolls_back(port, true).await).await);
    assert_eq!(log_in(port, APP, false).await, log_in(world.server.port(), APP, false).await);
    drop(proxy);

    world.admin.query_drop("ALTER USER service REQUIRE X509").await.unwrap();
    assert!(doctor(&[world.section("127.0.0.1", "ssl-mode=REQUIRED", "")]).is_err());
    let verified =
        "ssl-mode=VERIFY_IDENTITY&ssl-ca=CERTS/ca.crt&ssl-cert=CERTS/client.crt&ssl-key=CERTS/client.key";
    let (_proxy, port) = world.proxy("localhost", verified, "");
    assert!(is_encrypted(&mut rolls_back(port, true).await).await);
    assert_eq!(log_in(port, ("certified", ""), true).await, Err(1045), "the certificate is the proxy's");
}

/// The address leads to another server after the proxy has started.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_session_does_not_fall_back_to_plain_text_if_tls_is_required() {
    let fixture = Fixture::shared();
    let address = Forwarder::to(fixture.database(Kind::MySql).port()).unwrap();
    let url = format!("{}?ssl-mode=REQUIRED", Database::url_at(Kind::MySql, address.port()));
    let proxy = Proxy::serving(Some(&fixture.coordinator), &[Section::new(Kind::MySql.resource(), &url, "")])
        .unwrap();
    assert_eq!(log_in(proxy.port(Kind::MySql), APP, true).await.unwrap(), "app@%");
    address.redirect(fixture.database(Kind::Maria).port());
    let refused = connect(proxy.port(Kind::MySql), APP, true).await.unwrap_err().to_string();
    assert!(refused.contains("does not offer TLS"), "{refused}");
    let url = format!("{}?ssl-mode=REQUIRED", fixture.database(Kind::Maria).url());
    assert!(doctor(&[Section::new("accounts", &url, "")]).unwrap_err().contains("does not offer TLS"));
}
