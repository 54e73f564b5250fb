//! `cargo demo -- --databases`: empty servers on their usual ports, for a reader of the manual who has none.

use super::output;
use atone_tests::install::{self, run};
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::temp_dir::{self, TempDir};
use atone_tests::servers::{Database, Kind};
use atone_tests::{Context, Result};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const MARIADB_PORT: u16 = 3306;
const POSTGRES_PORT: u16 = 5432;

/// Runs MariaDB and PostgreSQL until Ctrl-C.
pub(crate) async fn serve() -> Result<()> {
    temp_dir::use_disk();
    let mariadb = Database::start_on(Kind::Maria, MARIADB_PORT)?;
    let postgres = Database::start_on(Kind::Pg15, POSTGRES_PORT)?;
    let (clients, (user, password), app) = (TempDir::new("clients")?, SERVICE, APP.0);
    // The user's own options and variables take precedence over these.
    let options = format!("--no-defaults -h127.0.0.1 -P{MARIADB_PORT} -u{user} -p{password}");
    let variables = format!(
        "PGHOST=${{PGHOST-127.0.0.1}} PGUSER=${{PGUSER-{user}}} PGPASSWORD=${{PGPASSWORD-{password}}} \
         PGDATABASE=${{PGDATABASE-postgres}}"
    );
    let client = |database: &Database| quoted(Path::new(database.client().get_program()));
    let mysql = wrapper(clients.join("mysql"), &format!("exec {} {options}", client(&mariadb)))?;
    let psql = wrapper(clients.join("psql"), &format!("{variables} exec {}", client(&postgres)))?;
    // The manual creates its own. Without the user's variables, these cannot reach another server.
    let own = |client: &Path| {
        let mut command = Command::new(client);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
    };
    run(own(&mysql).arg(format!("-eDROP USER {app}")))?;
    run(own(&psql).arg("-X").args([format!("-cDROP DATABASE {SHOP}"), format!("-cDROP ROLE {app}")]))?;

    output::section("Empty databases, until you press Ctrl-C");
    for database in [&mariadb, &postgres] {
        output::event(&install::server(database.kind())?.to_string(), &format!("port {}", database.port()));
    }
    output::note("Run this in your other terminals. `mysql` and `psql` then connect as an administrator.");
    output::line(&format!("export PATH={}:\"$PATH\"", quoted(clients.path())));
    tokio::signal::ctrl_c().await.or_fail("waiting for Ctrl-C")?;
    output::note(
        "Removing the databases. Before another trial, delete this one's proxy.toml and atone-data.",
    );
    Ok(())
}

/// Writes a script that appends its arguments to `command`.
fn wrapper(file: PathBuf, command: &str) -> Result<PathBuf> {
    std::fs::write(&file, format!("#!/bin/sh\n{command} \"$@\"\n"))
        .and_then(|()| std::fs::set_permissions(&file, PermissionsExt::from_mode(0o755)))
        .or_fail(file.display())?;
    Ok(file)
}

fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}
