//! All four databases behind one proxy.

use atone_tests::Result;
use atone_tests::postgres::sql;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};

/// The PostgreSQL extensions that the rows need.
const EXTENSIONS: [&str; 4] = ["citext", "hstore", "ltree", "postgres_fdw"];

/// The servers.
pub(crate) struct Servers {
    databases: [Database; 4],
    proxy: Proxy,
    _coordinator: Coordinator,
}

impl Servers {
    /// Starts them.
    pub(crate) async fn start() -> Result<Self> {
        let kinds = [Kind::MySql, Kind::Maria, Kind::Pg15, Kind::Pg18];
        let databases = Database::each(kinds, Database::lease)?;
        for database in &databases[2..] {
            install_extensions(database).await?;
        }
        let coordinator = Coordinator::start(Profile::Debug)?;
        let all: Vec<&Database> = databases.iter().collect();
        let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &all)?;
        proxy.shorten_lock_wait()?;
        Ok(Self { databases, proxy, _coordinator: coordinator })
    }

    /// The port of a database itself.
    pub(crate) fn direct(&self, kind: Kind) -> u16 {
        let database = self.databases.iter().find(|database| database.kind() == kind);
        database.expect("all kinds are there").port()
    }

    /// The proxy's port for it.
    pub(crate) fn proxied(&self, kind: Kind) -> u16 {
        self.proxy.port(kind)
    }
}

/// Creates the extensions, a foreign server that loops back to the database, and a function that disables statistics.
async fn install_extensions(database: &Database) -> Result<()> {
    let service = sql::connect(database.port(), SERVICE, None).await?;
    for extension in EXTENSIONS {
        service.batch_execute(&format!("CREATE EXTENSION {extension}")).await?;
    }
    let (user, password) = APP;
    let (port, database) = (database.port(), SHOP);
    let loopback = format!(
        "CREATE SERVER loopback FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port}', dbname '{database}');
         CREATE USER MAPPING FOR {user} SERVER loopback OPTIONS (user '{user}', password '{password}');
         GRANT USAGE ON FOREIGN SERVER loopback TO {user};
         CREATE FUNCTION public.uncounted(what text) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET track_counts = off
             AS $$ BEGIN EXECUTE what; END $$"
    );
    Ok(service.batch_execute(&loopback).await?)
}
