//! Installs Debian packages.

use super::{find, is_root, lock, run, step};
use crate::{Failure, Result};
use std::process::Command;

/// Installs packages. If the first attempt fails, it refreshes the package lists and tries once more.
pub fn install(packages: &[&str]) -> Result<()> {
    let wanted = packages.join(" ");
    if find("apt-get").is_none() {
        return Err(Failure::new(format!(
            "missing software: install your distribution's equivalent of these Debian packages: {wanted}"
        )));
    }
    if !is_root() {
        return Err(Failure::new(format!("missing software: run `sudo apt-get install {wanted}`")));
    }
    // apt-get fails at once if another one is running.
    let _lock = lock("apt-get")?;
    step(&format!("installing {wanted}"));
    let args = [&["install", "--yes", "--no-install-recommends"], packages].concat();
    apt_get(&args).or_else(|_| {
        step("refreshing the package lists");
        apt_get(&["update"])?;
        apt_get(&args)
    })
}

fn apt_get(args: &[&str]) -> Result<()> {
    run(Command::new("apt-get").arg("--quiet").args(args).env("DEBIAN_FRONTEND", "noninteractive")).map(drop)
}
