//! Records a program's statements from the wire, so that they are exactly what its ORM and driver send.
//!
//! The program connects to the recorder, without TLS. A `relay` forwards its bytes to the proxy, and shows them to the
//! decoder for `mysql` or `postgres`.

mod mysql;
mod postgres;
mod relay;

use super::program::Program;
use super::reader::{Reader, Reply};
use super::recording::{Recording, Script, Step};
use super::tables::Tables;
use atone_tests::servers::Kind;
use atone_tests::{Failure, Result};
use relay::Relay;

/// The load that precedes each save.
const LOAD_OF_BOOKS: &str = "load by condition";

pub(crate) struct Recorder {
    relay: Relay,
}

impl Recorder {
    pub(crate) async fn start(kind: Kind, proxy_port: u16) -> Result<Self> {
        let relay = if kind.is_postgres() {
            Relay::start::<postgres::PostgresDecoder>(proxy_port).await?
        } else {
            Relay::start::<mysql::MySqlDecoder>(proxy_port).await?
        };
        Ok(Self { relay })
    }

    /// The port for the program.
    pub(crate) fn port(&self) -> u16 {
        self.relay.port()
    }

    /// Runs each script of a program that has just started, while nothing is undecided.
    pub(crate) async fn record(&self, program: &mut Program, tables: &mut Tables) -> Result<Recording> {
        let mut settings = self.relay.take_statements();
        settings.retain(|statement| statement.sql.to_uppercase().starts_with("SET "));
        let mut scripts = Vec::new();
        for command in &program.commands {
            scripts.extend(scripts_for(command)?);
        }
        for script in &mut scripts {
            for step in &mut script.steps {
                match program.run(step).await? {
                    Reply::Passed(notes) if step.is_load() && notes.is_empty() => {
                        return Err(Failure::new(format!("'{}' has found nothing", step.command)));
                    }
                    Reply::Passed(notes) if step.is_load() => script.notes = notes,
                    Reply::Passed(_) => {}
                    Reply::Failed(error) => return Err(Failure::new(format!("{}: {error:?}", script.name))),
                }
                step.statements = self.relay.take_statements();
            }
            tables.restore().await?;
        }
        Ok(Recording { settings, scripts })
    }
}

/// The scripts that test one of a program's steps, still without their statements.
fn scripts_for(command: &str) -> Result<Vec<Script>> {
    let script = |name: &str, commands: &[&str]| Script {
        name: name.to_owned(),
        notes: String::new(),
        steps: commands.iter().copied().map(Step::new).collect(),
    };
    let at_once = script(command, &[LOAD_OF_BOOKS, command, "commit"]);
    let later = script(&format!("{command}, later"), &[LOAD_OF_BOOKS, "commit", command, "commit"]);
    match command.split(' ').next() {
        Some("load") => Ok(vec![script(command, &[command, "copy", "commit"])]),
        Some("save") => Ok(vec![at_once, later]),
        // A merge reads its rows again, which ends the dependency on an earlier transaction's load.
        Some("merge") => Ok(vec![at_once]),
        Some("copy") => Ok(Vec::new()),
        _ => Err(Failure::new(format!("the program offers the unknown step '{command}'"))),
    }
}
