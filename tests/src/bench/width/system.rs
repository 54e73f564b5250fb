//! One database server with its tables, behind a proxy and behind a bare relay.

use super::connection::Connection;
use super::{Side, Sides};
use crate::bench::lab::{Server, run};
use crate::bench::relay::RelayThread;
use crate::servers::atone::Section;
use crate::servers::binaries::Profile;
use crate::servers::{Durability, Kind, Proxy, ports};
use crate::{Context, Result};

/// The rows of `ware`.
pub(super) const ROWS: usize = 100_000;
/// The rows of the other tables.
pub(super) const FEWER_ROWS: usize = 20_000;

/// The proxy's settings for its database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Settings {
    Default,
    Outbox,
    Xa,
}

impl Settings {
    fn line(self) -> &'static str {
        match self {
            Self::Default => "mode = \"at\"",
            Self::Outbox => "outbox = true",
            Self::Xa => "mode = \"xa\"",
        }
    }
}

/// A table that is created when a case first needs it. On PostgreSQL its owner is the application's role.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Table {
    /// A plain table with a primary key.
    Ware,
    /// A trigger appends each of its updates to `history`.
    Audited,
    /// Each of its rows has two rows in `child`, which a cascade deletes.
    Parent,
    /// It has an index, but no key.
    Keyless,
    /// Its one row has a large text.
    Document,
}

impl Table {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ware => "ware",
            Self::Audited => "audited",
            Self::Parent => "parent",
            Self::Keyless => "keyless",
            Self::Document => "document",
        }
    }

    /// The statements that insert the rows with the ids 1 to `last`.
    pub(super) fn fill(self, last: usize) -> Vec<String> {
        let rows = format!("FROM numbers WHERE id <= {last}");
        let mut statements =
            vec![format!("INSERT INTO {} SELECT id, 0, CONCAT('name ', id) {rows}", self.name())];
        if self == Self::Parent {
            for id in ["2 * id - 1", "2 * id"] {
                statements.push(format!("INSERT INTO child SELECT {id}, id {rows}"));
            }
        }
        statements
    }

    fn create(self, kind: Kind) -> Vec<String> {
        let name = self.name();
        let key = if self == Self::Keyless { "NOT NULL" } else { "PRIMARY KEY" };
        let text = match self {
            Self::Document if kind.is_postgres() => "TEXT",
            Self::Document => "LONGTEXT",
            Self::Ware | Self::Audited | Self::Parent | Self::Keyless => "VARCHAR(40)",
        };
        let mut statements = vec![format!("CREATE TABLE {name} (id INT {key}, n INT NOT NULL, name {text})")];
        match self {
            Self::Ware | Self::Document => {}
            Self::Audited => statements.extend(history(kind)),
            Self::Parent => statements.extend([
                "CREATE TABLE child (id INT PRIMARY KEY, parent_id INT NOT NULL)".to_owned(),
                "CREATE INDEX child_parent ON child (parent_id)".to_owned(),
                "ALTER TABLE child ADD FOREIGN KEY (parent_id) REFERENCES parent (id) ON DELETE CASCADE"
                    .to_owned(),
            ]),
            Self::Keyless => statements.push("CREATE INDEX keyless_id ON keyless (id)".to_owned()),
        }
        statements.extend(self.fill(match self {
            Self::Ware => ROWS,
            Self::Audited | Self::Parent | Self::Keyless => FEWER_ROWS,
            Self::Document => 1,
        }));
        if kind.is_postgres() {
            statements.push("ANALYZE".to_owned());
        }
        statements
    }
}

/// The statements that create `history` with some old rows, and the trigger that appends to it.
fn history(kind: Kind) -> Vec<String> {
    let append = "INSERT INTO history (audited_id, added) VALUES (NEW.id, NEW.n - OLD.n)";
    let trigger = "CREATE TRIGGER audit AFTER UPDATE ON audited FOR EACH ROW";
    let mut statements = vec![
        "CREATE TABLE history (id SERIAL PRIMARY KEY, audited_id INT, added BIGINT)".to_owned(),
        format!("INSERT INTO history (audited_id, added) SELECT id, 0 FROM numbers WHERE id <= {FEWER_ROWS}"),
    ];
    if kind.is_postgres() {
        let body = format!("BEGIN {append}; RETURN NULL; END");
        statements.push(format!("CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS '{body}'"));
        statements.push(format!("{trigger} EXECUTE FUNCTION audit()"));
    } else {
        statements.push(format!("{trigger} {append}"));
    }
    statements
}

/// The running servers.
pub(super) struct System {
    pub kind: Kind,
    pub profile: Profile,
    /// It embeds the coordinator, and has a gateway and a target for the service.
    pub proxy: Proxy,
    pub gateway_port: u16,
    /// Where the gateway and the coordinator expect the service.
    pub service_port: u16,
    settings: Settings,
    tables: Vec<Table>,
    relay: RelayThread,
    pub server: Server,
}

impl System {
    async fn start(profile: Profile, kind: Kind, settings: Settings) -> Result<Self> {
        let option =
            if kind.is_postgres() { "max_connections=200" } else { "--log-bin-trust-function-creators" };
        let mut server = Server::start_with(kind, Durability::Full, &[option]).await?;
        create_numbers(&mut server).await?;

        let gateway_port = ports::free();
        let service_port = ports::free();
        let service = format!("http://127.0.0.1:{service_port}");
        let sections = format!(
            "[[gateway]]\nlisten = \"127.0.0.1:{gateway_port}\"\nupstream = \"{service}\"\nroutes = [\"POST /orders/*\"]\n\
             [[target]]\nname = \"service\"\nurl = \"{service}/calls\"\n"
        );
        // On MySQL, a trigger may write only an excluded table.
        let excluded = if kind.is_postgres() { "" } else { "exclude_tables = [\"history\"]" };
        let keys = format!("{}\n{excluded}", settings.line());
        let database = Section::new(&server.name(), &server.database.url(), &keys);
        let proxy = Proxy::launch(profile, None, &[database], &sections)?;
        let relay = RelayThread::start(server.database.port())?;
        Ok(Self {
            kind,
            profile,
            proxy,
            gateway_port,
            service_port,
            settings,
            tables: Vec::new(),
            relay,
            server,
        })
    }

    /// Restarts the proxy if it has other settings.
    fn configure(&mut self, settings: Settings) -> Result<()> {
        if settings == self.settings {
            return Ok(());
        }
        self.proxy.stop()?;
        let file = self.proxy.config();
        let text = std::fs::read_to_string(&file).or_fail(file.display())?;
        std::fs::write(&file, text.replace(self.settings.line(), settings.line())).or_fail(file.display())?;
        self.settings = settings;
        self.proxy.restart()
    }

    /// Creates a table, unless it exists.
    pub(super) async fn create(&mut self, table: Table) -> Result<()> {
        if self.tables.contains(&table) {
            return Ok(());
        }
        self.tables.push(table);
        self.run_directly(&table.create(self.kind)).await
    }

    /// Runs statements past the proxy and the relay.
    pub(super) async fn run_directly(&mut self, statements: &[String]) -> Result<()> {
        for statement in statements {
            run(&mut self.server.direct, statement).await?;
        }
        Ok(())
    }

    /// The integers that a query returns, past the proxy and the relay.
    pub(super) async fn integers(&mut self, query: &str) -> Result<Vec<i64>> {
        let values = run(&mut self.server.direct, query).await?.concat();
        values.iter().map(|value| value.parse().or_fail(query)).collect()
    }

    /// The port by which a side reaches the database.
    pub(super) fn port(&self, side: Side) -> u16 {
        match side {
            Side::Atone => self.proxy.port_of(&self.server.name()),
            Side::Relay => self.relay.port(),
        }
    }

    pub(super) async fn connect(&self, side: Side) -> Result<Connection> {
        Connection::open(self.kind, self.port(side)).await
    }

    pub(super) async fn connect_both(&self) -> Result<Sides<Connection>> {
        Ok(Sides { atone: self.connect(Side::Atone).await?, relay: self.connect(Side::Relay).await? })
    }
}

/// Creates the table from which the others are filled. It has the ids 1 to [`ROWS`].
async fn create_numbers(server: &mut Server) -> Result<()> {
    let thousand = Vec::from_iter((1..=1_000).map(|id| format!("({id})"))).join(", ");
    let statements = [
        "CREATE TABLE numbers (id INT PRIMARY KEY)".to_owned(),
        format!("INSERT INTO numbers VALUES {thousand}"),
        format!(
            "INSERT INTO numbers SELECT 1000 * a.id + b.id FROM numbers a, numbers b WHERE a.id < {} ORDER BY 1",
            ROWS / 1_000
        ),
    ];
    for statement in &statements {
        run(&mut server.direct, statement).await?;
    }
    Ok(())
}

/// A system that starts when a case first needs it.
pub(super) struct LazySystem {
    pub kind: Kind,
    profile: Profile,
    running: Option<System>,
}

impl LazySystem {
    pub(super) fn new(profile: Profile, kind: Kind) -> Self {
        Self { kind, profile, running: None }
    }

    /// The running system with these settings, and with the table `ware`.
    pub(super) async fn get(&mut self, settings: Settings) -> Result<&mut System> {
        let system = match self.running.take() {
            Some(system) => system,
            None => System::start(self.profile, self.kind, settings).await?,
        };
        let system = self.running.insert(system);
        system.configure(settings)?;
        system.create(Table::Ware).await?;
        Ok(system)
    }
}
