//! The README's first rollback and then "Getting started", as they are written, on `cargo demo -- --databases`.

use crate::{managed::ADMIN_PRIVILEGES, manual};
use atone_tests::install::{self, run};
use atone_tests::servers::binaries::{Profile, binaries, workspace};
use atone_tests::servers::{Kind, network, process::Process, temp_dir::TempDir};
use std::process::Command;

/// The code blocks of one section of a page.
fn blocks<const N: usize>(page: &str, heading: &str) -> [String; N] {
    let text = std::fs::read_to_string(workspace().join(page)).unwrap();
    let section = text.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let blocks = section.split("```").skip(1).step_by(2);
    Vec::from_iter(blocks.map(|block| block.split_once('\n').unwrap().1.to_owned())).try_into().unwrap()
}

fn databases() -> Command {
    let mut command = Command::new(atone_tests::servers::binaries::demo().unwrap());
    command.arg("--databases");
    command
}

/// The reader's directory, and the line that the demo prints for each terminal.
struct Terminal {
    dir: TempDir,
    export: String,
}

impl Terminal {
    fn command(&self, script: &str) -> Command {
        let mut command = manual::command("sh");
        command.current_dir(self.dir.path()).arg("-ec").arg(format!("{}\n{script}", self.export));
        command
    }

    fn run(&self, script: &str) -> String {
        run(&mut self.command(script)).unwrap()
    }

    fn sql(&self, client: &str, sql: &str) -> String {
        self.run(&format!("{client} <<'END'\n{sql}\nEND"))
    }

    /// Runs a script whose last line starts the proxy.
    fn start_proxy(&self, script: &str, log: &str) -> Process {
        let (before, last) = script.trim_end().rsplit_once('\n').unwrap();
        self.run(before);
        let (mut command, log) = (self.command(&format!("exec {last}")), self.dir.join(log));
        let mut proxy = Process::start("atone-proxy", &mut command, &log).unwrap();
        proxy.until("ready", || std::fs::read_to_string(&log).ok()?.find("atone-proxy ready")).unwrap();
        proxy
    }
}

fn follow_the_readme(terminal: &Terminal) {
    let [account, start, sale] = blocks("README.md", "A first rollback");
    terminal.run(&account);
    let mut proxy = terminal.start_proxy(&start, "first.log");
    assert_eq!(terminal.run(&sale), "4\n55\nrolled_back\n5\n100\n");
    assert!(proxy.stop_by("INT").unwrap().success());
}

/// The same sale, after an administrator who is no superuser has given the accounts only what `atone init` prints.
fn follow_the_readme_without_a_superuser(terminal: &Terminal) {
    let [account, start, sale] = blocks("README.md", "A first rollback");
    terminal.run(&account);
    terminal.sql(
        "mysql",
        &format!(
            "REVOKE ALL, GRANT OPTION FROM atone@'127.0.0.1'; CREATE USER master IDENTIFIED BY 'secret';
             GRANT {ADMIN_PRIVILEGES} ON *.* TO master WITH GRANT OPTION"
        ),
    );
    terminal.sql(
        "psql -v ON_ERROR_STOP=1 -d bank",
        "ALTER ROLE trial NOSUPERUSER; CREATE USER master PASSWORD 'secret'; CREATE ROLE teller; ALTER TABLE account OWNER TO teller;
         ALTER DATABASE bank OWNER TO master; GRANT pg_read_all_data, pg_monitor, pg_signal_backend, teller TO master WITH ADMIN OPTION",
    );
    let (init, serve) = start.split_once('\n').unwrap();
    for grant in terminal.run(init).lines().filter(|line| line.starts_with("  ")) {
        let client = if grant.contains('`') {
            "mysql -umaster -psecret -e"
        } else {
            "psql postgres://master:secret@127.0.0.1/bank -c"
        };
        let granted = run(terminal.command(&format!("{client} \"$GRANT\"")).env("GRANT", grant));
        assert!(granted.is_ok() || grant.contains("-- optional"), "{grant}: {granted:?}");
    }
    let _proxy = terminal.start_proxy(&format!("atone doctor --config proxy.toml\n{serve}"), "first.log");
    assert_eq!(terminal.run(&sale), "4\n55\nrolled_back\n5\n100\n");
}

fn follow_getting_started(terminal: &Terminal) {
    const PAGE: &str = "docs/getting-started.md";
    let [mysql, postgres] = blocks(PAGE, "Create the service accounts");
    terminal.sql("mysql", &mysql);
    terminal.sql("psql -v ON_ERROR_STOP=1", &postgres);
    let [start] = blocks(PAGE, "Start the proxy");
    terminal.run("rm proxy.toml");
    let _proxy = terminal.start_proxy(&start, "second.log");
    let output = terminal.run(&blocks::<3>(PAGE, "Roll back across both databases").concat());
    let (shown, after) = output.split_once("rolled_back").expect(&output);
    assert!(shown.contains("stock") && shown.contains("account"), "{output}");
    assert!(after.contains(" 100\n") && after.ends_with("\n5\n"), "{output}");
}

#[tokio::test]
#[ignore = "full tier"]
async fn the_readme_and_getting_started_work_as_written() {
    on_empty_databases(|terminal| {
        follow_the_readme(terminal);
        follow_getting_started(terminal);
    })
    .await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn the_first_rollback_needs_only_the_printed_grants() {
    on_empty_databases(follow_the_readme_without_a_superuser).await;
}

async fn on_empty_databases(follow: fn(&Terminal)) {
    for kind in [Kind::Maria, Kind::Pg15] {
        install::server(kind).unwrap();
    }
    install::program("ip", &["iproute2"]).unwrap();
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
