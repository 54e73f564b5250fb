//! The manual's short path, as it is written, on `cargo demo -- --databases`.
//!
//! The blocks of all its pages run in one shell. Where a line ends in `# prints: TEXT`, its block must print that line.

use crate::{managed::ADMIN_PRIVILEGES, manual};
use atone_tests::install::{self, run};
use atone_tests::servers::binaries::{Profile, binaries, workspace};
use atone_tests::servers::{Kind, network, process::Process, temp_dir::TempDir};
use std::path::PathBuf;
use std::process::Command;

const SHORT_PATH: [&str; 5] =
    ["getting-started.md", "application-guide.md", "guarantees.md", "cluster.md", "first-incident.md"];

/// Separates the outputs of two blocks.
const END_OF_BLOCK: &str = "-- end of block --";

/// The shell blocks of a page. An indented one is a step for another machine, and is left out.
fn blocks(page: &str) -> Vec<String> {
    let text = std::fs::read_to_string(workspace().join("docs").join(page)).unwrap();
    let starts = text.split("\n```sh\n").skip(1);
    starts.map(|start| start.split_once("\n```\n").unwrap().0.to_owned()).collect()
}

fn databases() -> Command {
    let mut command = Command::new(atone_tests::servers::binaries::demo().unwrap());
    command.args(crate::demo::demo_arguments("cargo demo -- --databases"));
    command
}

/// The Python packages that the short path installs. The test's network reaches no index.
fn wheels() -> PathBuf {
    let download = |dir: &std::path::Path| {
        let packages = ["hatchling", "SQLAlchemy", "pymysql", "psycopg[binary]"];
        run(Command::new("python3").args(["-m", "pip", "download", "--dest"]).arg(dir).args(packages))
            .map(drop)
    };
    install::once("short-path-wheels", download).unwrap()
}

/// The reader's directory, and the line that the demo prints for each terminal.
struct Terminal {
    dir: TempDir,
    export: String,
}

impl Terminal {
    fn command(&self, script: &str) -> Command {
        let mut command = manual::command("timeout");
        let stop_programs = "trap 'kill $(cat proxy.pid */pid 2>/dev/null) 2>/dev/null || true' EXIT";
        command.args(["600", "bash", "-ec", &format!("{}\n{stop_programs}\n{script}", self.export)]);
        command.current_dir(self.dir.path()).env("PIP_NO_INDEX", "1").env("PIP_FIND_LINKS", wheels());
        command
    }

    fn run(&self, script: &str) -> String {
        run(&mut self.command(script)).unwrap()
    }

    fn sql(&self, client: &str, sql: &str) -> String {
        self.run(&format!("{client} <<'END'\n{sql}\nEND"))
    }

    /// Runs the blocks in one shell, and checks what they say that they print. Returns each with its output.
    fn paste(&self, blocks: &[String]) -> Vec<(String, String)> {
        let output = self.run(&blocks.join(&format!("\necho '{END_OF_BLOCK}'\n")));
        let outputs = Vec::from_iter(output.split(END_OF_BLOCK).map(str::to_owned));
        assert_eq!(outputs.len(), blocks.len(), "{output}");
        for (block, output) in blocks.iter().zip(&outputs) {
            let mut printed = output.lines();
            for (_, promised) in block.lines().filter_map(|line| line.split_once("# prints: ")) {
                assert!(printed.any(|line| line == promised), "{block}\nshould print {promised}:\n{output}");
            }
        }
        blocks.iter().cloned().zip(outputs).collect()
    }
}

fn follow_the_short_path(terminal: &Terminal) {
    let package = workspace().join("clients/python");
    terminal.run(&format!("mkdir clients; cp -r '{}' clients", package.display()));
    let pasted = terminal.paste(&SHORT_PATH.map(blocks).concat());

    // What the pages say about the longer outputs.
    for (command, parts) in [
        ("operator.token tx show", &["shop.stock", "account"][..]),
        ("\natone health", &["127.0.0.11:8091", "127.0.0.12:8091", "127.0.0.13:8091", "shop", "ledger"]),
        ("atone locks tree", &["(stocktaking, active, app", "└─ connection", "shop.stock ('lamp')"]),
        ("tee preview.txt", &["shop.stock 'lamp' was changed by someone else", "BECOMES", "149", "150"]),
    ] {
        let (_, output) = pasted.iter().find(|(block, _)| block.contains(command)).expect(command);
        assert!(parts.iter().all(|part| output.contains(part)), "{command}: {output}");
    }
}

/// The first rollback, after an administrator who is no superuser has given the accounts only what `atone init` prints.
fn follow_getting_started_without_a_superuser(terminal: &Terminal) {
    let mut blocks = blocks(SHORT_PATH[0]);
    terminal.run(&blocks.remove(0));
    terminal.sql(
        "mysql",
        &format!(
            "REVOKE ALL, GRANT OPTION FROM atone@'127.0.0.1'; CREATE USER master IDENTIFIED BY 'secret';
             GRANT {ADMIN_PRIVILEGES} ON *.* TO master WITH GRANT OPTION"
        ),
    );
    terminal.sql(
        "psql -v ON_ERROR_STOP=1 -d ledger",
        "ALTER ROLE atone NOSUPERUSER; CREATE USER master PASSWORD 'secret'; ALTER DATABASE ledger OWNER TO master;
         GRANT pg_read_all_data, pg_monitor, pg_signal_backend, app TO master WITH ADMIN OPTION",
    );

    let start = blocks[0].clone();
    let (init, serve) = start.split_at(start.find("atone doctor").unwrap());
    for grant in terminal.run(init).lines().filter(|line| line.starts_with("  ")) {
        let client = if grant.contains('`') {
            "mysql -umaster -psecret -e"
        } else {
            "psql postgres://master:secret@127.0.0.1/ledger -c"
        };
        let granted = run(terminal.command(&format!("{client} \"$GRANT\"")).env("GRANT", grant));
        assert!(granted.is_ok() || grant.contains("-- optional"), "{grant}: {granted:?}");
    }
    blocks[0] = format!("cd trial\n{serve}");
    terminal.paste(&blocks);
}

#[tokio::test]
#[ignore = "full tier"]
async fn the_short_path_works_as_written() {
    on_empty_databases(follow_the_short_path).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn the_first_rollback_needs_only_the_printed_grants() {
    on_empty_databases(follow_getting_started_without_a_superuser).await;
}

async fn on_empty_databases(follow: fn(&Terminal)) {
    for kind in [Kind::Maria, Kind::Pg15] {
        install::server(kind).unwrap();
    }
    install::program("ip", &["iproute2"]).unwrap();
    install::program("curl", &["curl"]).unwrap();
    wheels();
    binaries(Profile::Debug).unwrap();
    // The pages name fixed ports.
    network::isolate(async || {
        let dir = TempDir::new("first-steps").unwrap();
        let log = dir.join("demo.log");
        let mut demo = Process::start("demo", &mut databases(), &log).unwrap();
        let export = demo.until("ready", || {
            std::fs::read_to_string(&log)
                .ok()?
                .lines()
                .find(|line| line.contains("export "))
                .map(String::from)
        });
        let second = run(&mut databases()).unwrap_err().to_string();
        assert!(second.contains("port 3306"), "{second}");
        let terminal = Terminal { dir, export: export.unwrap() };
        follow(&terminal);
        assert!(demo.stop_by("INT").unwrap().success());
    })
    .await;
}
