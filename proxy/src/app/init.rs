//! `atone init`: writes a first configuration file, and prints the grants that its service accounts lack.

use super::embedded::OperatorToken;
use crate::checks::{backup_note, missing_grants};
use atone_proxy_config::{Config, Database, FirstFile, Flags};
use std::{
    fs::OpenOptions,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// Writes `file` for the databases in `flags`. Each gets these `schemas`, or if there are none, those that its URL names.
///
/// Fails if the file exists already. It also fails if a database cannot be examined, but the new file then stays.
pub async fn run(flags: &Flags, schemas: &[String], file: &Path) -> Result<(), String> {
    let shown = file.display();
    let tokens_file = file.with_file_name("atone-tokens");
    let FirstFile { text, notes } = FirstFile::new(flags, schemas, &tokens_file)?;
    let config = Config::parse(&text)?;
    create(file, &text).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            format!("{shown} already exists: move it away, or choose another name")
        }
        _ => format!("{shown} cannot be written: {error}"),
    })?;
    println!("wrote {shown}");
    create_token(&tokens_file)?;
    for note in notes {
        println!("note: {note}");
    }
    let mut is_complete = true;
    for database in &config.databases {
        let about = format!("database '{}', for applications at {}", database.name, database.listen);
        if let Some(note) = database.account()?.note_on_unverified_server() {
            println!("note: database '{}': {note}", database.name);
        }
        match examine(database).await {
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

/// Creates the tokens file with an operator's token, unless an earlier run has done so.
fn create_token(tokens_file: &Path) -> Result<(), String> {
    if tokens_file.exists() {
        println!("kept the tokens in {}", tokens_file.display());
        return Ok(());
    }
    let OperatorToken { secret, line } = OperatorToken::random();
    let secret_file = tokens_file.with_file_name("operator.token");
    for (file, text) in [(secret_file.as_path(), secret), (tokens_file, line)] {
        create(file, &format!("{text}\n"))
            .map_err(|error| format!("{} cannot be written: {error}", file.display()))?;
    }
    let shown = secret_file.display();
    println!("wrote {shown}, for the console and the command line: export ATONE_TOKEN=$(cat {shown})");
    Ok(())
}

/// Writes a new file. It may hold passwords, so only its owner can read it.
fn create(file: &Path, text: &str) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?.write_all(text.as_bytes())
}

/// Prints what the database's backups need, and returns the missing grants.
async fn examine(database: &Database) -> Result<Vec<String>, String> {
    let name = &database.name;
    let account = database.account()?;
    if let Some(note) = backup_note(name, &account).await.map_err(|error| error.to_string())? {
        println!("note: {note}");
    }
    let missing = missing_grants(name, &account).await.map_err(|error| error.to_string())?;
    Ok(missing.iter().map(ToString::to_string).collect())
}
