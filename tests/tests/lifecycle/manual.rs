//! Runs commands as the manual prints them.

use atone_tests::servers::binaries::{Profile, binaries, workspace};
use std::process::Command;

/// The line of a page that starts with these words.
pub(crate) fn line(page: &str, start: &str) -> String {
    let text = std::fs::read_to_string(workspace().join("docs").join(page)).unwrap();
    text.lines()
        .find(|line| line.starts_with(start))
        .unwrap_or_else(|| panic!("{page} lacks {start}"))
        .to_owned()
}

/// A command that finds Atone's programs by name.
pub(crate) fn command(program: &str) -> Command {
    let (mut command, proxy) = (Command::new(program), binaries(Profile::Debug).unwrap().proxy);
    command.env("PATH", format!("{}:{}", proxy.parent().unwrap().display(), std::env::var("PATH").unwrap()));
    command
}

/// Runs a line in a shell. Its output is an error if it fails.
pub(crate) fn shell(line: &str) -> Result<String, String> {
    let output = command("sh").args(["-c", line]).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}
