//! `atone init`: writes a first configuration file, and prints the grants that its service accounts lack.

use crate::{
    backend::missing_grants,
    config::{Database, Flags},
};
use std::{
    fs::OpenOptions,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// Fails if the file exists, or if a database cannot be examined. In that case the file stays.
pub async fn run(flags: &Flags, file: &Path) -> Result<(), String> {
    let (config, shown) = (flags.config()?, file.display());
    create(file, &flags.as_file()?).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            format!("{shown} already exists: move it away, or choose another name")
        }
        _ => format!("{shown} cannot be written: {error}"),
    })?;
    println!("wrote {shown}");
    let mut is_complete = true;
    for database in &config.databases {
        let about = format!("database '{}', for applications at {}", database.name, database.listen);
        match grants(database).await {
            Ok(grants) if grants.is_empty() => println!("\n{about}: its service account has all grants"),
            Ok(grants) => println!("\n{about}: run as an administrator\n  {}", grants.join("\n  ")),
            Err(error) => {
                println!("\n{error}");
                is_complete = false;
            }
        }
    }
    if !is_complete {
        return Err(format!(
            "correct the account or its url in {shown}, and run: atone doctor --config {shown}"
        ));
    }
    println!("\nnext: atone doctor --config {shown} && atone-proxy --config {shown}");
    Ok(())
}

/// The file may hold passwords, so only its owner can read it.
fn create(file: &Path, text: &str) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?.write_all(text.as_bytes())
}

async fn grants(database: &Database) -> Result<Vec<String>, String> {
    missing_grants(&database.name, &database.account()?).await.map_err(|error| error.to_string())
}
