//! The key `defaults` of the tests' proxies. They have the value that `atone init` writes, unless `ATONE_TEST_DEFAULTS` is `0.6`.

use crate::{Result, install};
use std::path::Path;
use std::process::Command;

/// The line that `atone init` writes.
pub const LATEST: &str = "defaults = \"0.7\"\n";

/// Whether this run tests configurations without the key, as earlier releases have them.
pub fn are_older() -> bool {
    match std::env::var("ATONE_TEST_DEFAULTS").as_deref() {
        Ok("0.7") | Err(_) => false,
        Ok("0.6") => true,
        Ok(other) => panic!("ATONE_TEST_DEFAULTS is '{other}': use '0.6' or '0.7'"),
    }
}

/// The first line of `proxy.toml` in this run.
pub fn line() -> &'static str {
    if are_older() { "" } else { LATEST }
}

/// The same for a proxy that may be of an earlier release, which would refuse the key.
pub(super) fn line_for(proxy: &Path) -> Result<&'static str> {
    let help = install::run(Command::new(proxy).arg("--help"))?;
    Ok(if help.contains("--defaults") { line() } else { "" })
}
