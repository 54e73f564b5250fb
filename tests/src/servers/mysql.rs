//! Initialises and starts MySQL and MariaDB servers.

use super::database::{APP, Durability, Kind, Launch, SERVICE};
use super::process::Process;
use super::temp_dir::TempDir;
use crate::{Context, Result, install};
use std::io::Read;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

const COMMON_FLAGS: [&str; 10] = [
    "--bind-address=127.0.0.1",
    "--skip-name-resolve",
    // A test may be busy with another connection while this one authenticates.
    "--connect-timeout=120",
    "--skip-log-bin",
    "--character-set-server=utf8mb4",
    "--innodb-buffer-pool-size=64M",
    "--innodb-lock-wait-timeout=10",
    "--max-allowed-packet=64M",
    "--max-connections=600",
    "--local-infile=ON",
];

const MYSQL_FLAGS: [&str; 7] = [
    // With less, large transactions stall until a checkpoint.
    "--innodb-redo-log-capacity=128M",
    "--secure-file-priv=NULL",
    "--mysqlx=OFF",
    // These save CPU time when many servers share few cores.
    "--innodb-log-writer-threads=OFF",
    "--innodb-sync-spin-loops=0",
    "--innodb-log-buffer-size=8M",
    "--performance-schema-instrument=memory/%=OFF",
];

/// A small redo log keeps the template small.
const MYSQL_TEMPLATE_REDO_LOG: &str = "--innodb-redo-log-capacity=32M";
const MARIADB_REDO_LOG: &str = "--innodb-log-file-size=8M";

/// Starts the server and waits until it accepts connections.
pub(super) fn spawn(launch: &Launch) -> Result<Process> {
    let (dir, port) = (launch.dir.path().display(), launch.port);
    let mut command = with_data_dir(Command::new(&launch.installation.server), launch);
    command.args([
        // Servers that share a tmpdir delete each other's files when they start.
        format!("--tmpdir={dir}"),
        format!("--socket={dir}/socket"),
        format!("--pid-file={dir}/pid"),
        format!("--port={port}"),
        format!("--innodb-flush-log-at-trx-commit={}", u8::from(launch.durability == Durability::Full)),
    ]);
    command.args(COMMON_FLAGS);
    if launch.durability == Durability::Lazy {
        command.arg("--skip-innodb-doublewrite");
    }
    let name = if launch.kind == Kind::MySql {
        command.args(MYSQL_FLAGS);
        "mysqld"
    } else {
        command.arg(MARIADB_REDO_LOG);
        "mariadbd"
    };
    let mut process = Process::start(name, command.args(&launch.options), &launch.dir.join("log"))?;
    process.until("ready", || sends_greeting(port))?;
    Ok(process)
}

/// Creates a data directory with the tests' accounts.
pub(super) fn initialise(mut launch: Launch) -> Result<TempDir> {
    let mut init;
    if launch.kind == Kind::MySql {
        init = with_data_dir(Command::new(&launch.installation.server), &launch);
        init.args(["--initialize-insecure", MYSQL_TEMPLATE_REDO_LOG]);
    } else {
        let base = launch.installation.server.ancestors().nth(2).or_fail("the server's base directory")?;
        let own = ["bin", "scripts"].map(|dir| base.join(dir).join("mariadb-install-db"));
        let script = match own.into_iter().find(|script| script.is_file()) {
            Some(script) => script,
            None => install::program("mariadb-install-db", &["mariadb-server"])?,
        };
        init = with_data_dir(Command::new(script), &launch);
        init.arg(format!("--basedir={}", base.display()));
        init.args(["--auth-root-authentication-method=normal", "--skip-test-db", MARIADB_REDO_LOG]);
    }
    install::run(init.arg(format!("--tmpdir={}", launch.dir.path().display())))?;
    let file = launch.dir.join("accounts.sql");
    std::fs::write(&file, accounts()).or_fail(file.display())?;
    launch.options.push(format!("--init-file={}", file.display()));
    spawn(&launch)?.stop()?;
    Ok(launch.dir)
}

fn with_data_dir(mut command: Command, launch: &Launch) -> Command {
    command.arg("--no-defaults").arg(format!("--datadir={}", launch.data().display()));
    if install::is_root() {
        command.arg("--user=root");
    }
    command
}

/// One statement per line, as `--init-file` requires.
fn accounts() -> String {
    let (service, secret) = SERVICE;
    let (app, password) = APP;
    format!(
        "CREATE USER {service}@'%' IDENTIFIED BY '{secret}';\n\
         GRANT ALL PRIVILEGES ON *.* TO {service}@'%' WITH GRANT OPTION;\n\
         CREATE USER {app}@'%' IDENTIFIED BY '{password}';\n\
         GRANT ALL PRIVILEGES ON `shop%`.* TO {app}@'%';\n"
    )
}

fn sends_greeting(port: u16) -> Option<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    stream.read_exact(&mut [0; 5]).ok()
}
