//! `atone token`: creates a token for the HTTP API. Works offline and stores only a hash.

use super::files::FileError;
use atone_tc_server_management::tokens::{Holder, Role, Token, Tokens, name};
use clap::Subcommand;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The token commands.
#[derive(Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// Create a token and print it once.
    ///
    /// Its line, which holds a hash, belongs in the `tokens_file` of every coordinator. The file is read for
    /// each request, so adding or deleting a line takes effect at once.
    Create {
        /// The token's name, recorded in the audit log.
        #[arg(long, value_parser = name)]
        name: String,
        /// The token's role.
        #[arg(long)]
        role: Role,
        /// Append the line to this file, and print nothing but the token.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

/// Creates the token.
pub(super) fn run(TokenCommand::Create { name, role, file }: &TokenCommand) -> Result<String, FileError> {
    let holder = Holder { name: name.clone(), role: *role };
    let token = Token::random();
    let line = token.line(&holder);
    match file {
        Some(path) => {
            append(path, &holder, &line)?;
            Ok(format!("{}\n", token.secret()))
        }
        None => Ok(format!(
            "Token for {name} (shown only once):\n\n{}\n\nAdd this line to each coordinator's \
             tokens_file:\n\n{line}\n",
            token.secret()
        )),
    }
}

fn append(path: &Path, holder: &Holder, line: &str) -> Result<(), FileError> {
    let failed = |source| FileError::Write { path: path.to_owned(), source };
    let mut file = OpenOptions::new().create(true).append(true).open(path).map_err(failed)?;
    if Tokens::open(path)?.has(&holder.name)? {
        return Err(FileError::Duplicate { path: path.to_owned(), name: holder.name.clone() });
    }
    let text = std::fs::read(path).map_err(failed)?;
    let separator = if text.is_empty() || text.ends_with(b"\n") { "" } else { "\n" };
    file.write_all(format!("{separator}{line}\n").as_bytes()).map_err(failed)
}
