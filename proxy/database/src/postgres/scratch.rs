//! A database for the unit tests that need a server. `ATONE_TEST_POSTGRES` names that server.

use atone_proxy_config::{Account, Database};
use tokio_postgres::{Client, Config, NoTls, config::Host};

/// A fresh database whose service account has only the required privileges. The next test of this name drops
/// it.
pub(crate) struct Scratch {
    /// The service account of the new database.
    pub account: Account,
    /// A connection to that database as the user in `ATONE_TEST_POSTGRES`, for a test's own SQL.
    pub client: Client,
}

impl Scratch {
    pub(crate) async fn new(name: &str) -> Self {
        let url = std::env::var("ATONE_TEST_POSTGRES").expect("ATONE_TEST_POSTGRES names a server");
        let mut config: Config = url.parse().expect("a url");
        let server = client(&config).await;
        let database = format!("atone_test_{name}");
        server.batch_execute(&format!("DROP DATABASE IF EXISTS {database} WITH (FORCE)")).await.unwrap();
        server.batch_execute(&format!("CREATE DATABASE {database}")).await.unwrap();
        let user = format!("atone_service_{name}");
        server
            .batch_execute(&format!(
                "DROP ROLE IF EXISTS {user}; CREATE ROLE {user} LOGIN PASSWORD 'atone'; \
                 GRANT pg_read_all_data, pg_write_all_data, pg_read_all_stats, pg_signal_backend TO {user}; \
                 GRANT CREATE ON DATABASE {database} TO {user}"
            ))
            .await
            .unwrap();
        config.dbname(&database);
        let [Host::Tcp(host)] = config.get_hosts() else { panic!("a host name") };
        let port = config.get_ports().first().copied().unwrap_or(5432);
        let url = format!("postgres://{user}:atone@{host}:{port}/{database}");
        let account = Database::for_test(name, &url).account().unwrap();
        Self { client: client(&config).await, account }
    }

    pub(crate) async fn run(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap_or_else(|e| panic!("{sql}: {e:?}"));
    }

    /// Another connection of this user to the database.
    pub(crate) async fn another(&self, user: &str) -> Client {
        let mut config = Config::new();
        config.host(&self.account.host).port(self.account.port).dbname(&self.account.database);
        config.user(user).password("atone");
        client(&config).await
    }

    pub(crate) async fn oid(&self, table: &str) -> u32 {
        let query = format!("SELECT '{table}'::regclass::oid");
        self.client.query_one(&query, &[]).await.unwrap().get(0)
    }
}

async fn client(config: &Config) -> Client {
    let (client, driver) = config.connect(NoTls).await.expect("a server");
    atone_proxy_io::tasks::spawn("test", async move {
        let _ = driver.await;
    });
    client
}
