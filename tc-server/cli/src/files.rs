//! Files that the CLI writes. It never overwrites one, and private keys are readable only by their owner.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Why a file was not created.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file exists.
    #[error("{} already exists: move it away, or choose another name", .0.display())]
    Exists(PathBuf),
    /// The file cannot be written.
    #[error("{} cannot be written: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The CA's files cannot be read.
    #[error("{}: {source}; create the CA first: atone certs authority --dir DIR", path.display())]
    Authority {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The host name is not a valid file name.
    #[error("'{0}' is not a valid file name: choose one with --name")]
    Name(String),
    /// The certificate cannot be generated.
    #[error("cannot create the certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The tokens file is unusable.
    #[error("tokens file {0}")]
    Tokens(#[from] atone_tc_server_management::tokens::TokensError),
    /// A token of this name exists.
    #[error("{} already has a token named {name}: delete its line, or choose another name", path.display())]
    Duplicate {
        /// The file.
        path: PathBuf,
        /// The token's name.
        name: String,
    },
}

/// Creates a directory if it is missing.
pub(super) fn folder(path: &Path) -> Result<(), FileError> {
    std::fs::create_dir_all(path).map_err(|source| FileError::Write { path: path.to_owned(), source })
}

/// Writes a certificate and its key, both or none. Each is given as its path and its PEM text.
pub(super) fn pair(certificate: (&Path, &str), key: (&Path, &str)) -> Result<(), FileError> {
    write(key.0, key.1, 0o600)?;
    write(certificate.0, certificate.1, 0o644).inspect_err(|_| {
        // A leftover key would make the next attempt fail.
        let _ = std::fs::remove_file(key.0);
    })
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), FileError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    restrict(&mut options, mode);
    let written = options.open(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => FileError::Exists(path.to_owned()),
        _ => FileError::Write { path: path.to_owned(), source },
    })
}

#[cfg(unix)]
fn restrict(options: &mut OpenOptions, mode: u32) {
    std::os::unix::fs::OpenOptionsExt::mode(options, mode);
}

#[cfg(not(unix))]
fn restrict(_: &mut OpenOptions, _: u32) {}
