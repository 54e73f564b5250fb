//! The binary of the `atone` command.

use atone_tc_server::cli;
use clap::Parser;
use std::process::ExitCode;

/// The exit code for a blocked rollback.
const BLOCKED: u8 = 3;

fn main() -> ExitCode {
    match cli::run(&cli::Arguments::parse()) {
        Ok(cli::Output { text, blocked }) => {
            // A closed pipe (`| head`) is not an error.
            let _ = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
            if blocked { ExitCode::from(BLOCKED) } else { ExitCode::SUCCESS }
        }
        Err(error) => {
            eprintln!("atone: {error}");
            ExitCode::FAILURE
        }
    }
}
