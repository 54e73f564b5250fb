//! Unpacks programs of Debian 13 into the cache, with all their libraries. The system's own packages stay as they are,
//! and root is not needed.

use super::{find, once, remove_dir, run, step};
use crate::{Context, Result};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const SUITE: &str = "trixie";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// What to unpack.
pub(super) struct Packages<'a> {
    /// These come with their dependencies.
    pub with_dependencies: &'a [&'a str],
    /// These come alone.
    pub alone: &'a [&'a str],
    /// The programs to make runnable: the path below `usr`, and arguments to append. `$usr` is that directory.
    pub programs: &'a [(&'a str, &'a str)],
}

/// Returns the `usr` directory of the unpacked packages.
pub(super) fn unpack(name: &str, packages: &Packages<'_>) -> Result<PathBuf> {
    let root = once(&format!("debian-{name}"), |root| {
        find("apt-get").or_fail(format!("the tests need apt-get to download {name} from Debian"))?;
        step(&format!("downloading {name} from Debian {SUITE}"));
        let apt = root.join("apt");
        for file in download(&apt, packages)? {
            run(Command::new("dpkg-deb").arg("--extract").arg(file).arg(root))?;
        }
        remove_dir(&apt)?;
        packages.programs.iter().try_for_each(|(path, more)| wrap(&root.join("usr").join(path), more))
    })?;
    Ok(root.join("usr"))
}

/// Runs apt with its own lists and an empty package database, so that it downloads even the C library.
fn download(apt: &Path, packages: &Packages<'_>) -> Result<Vec<PathBuf>> {
    let archives = apt.join("archives");
    for dir in [archives.join("partial"), apt.join("lists/partial")] {
        fs::create_dir_all(&dir).or_fail(dir.display())?;
    }
    let source = format!("deb [signed-by={KEYRING}] {} {SUITE} main\n", mirror()?);
    fs::write(apt.join("sources.list"), source).or_fail(apt.display())?;
    fs::write(apt.join("status"), "").or_fail(apt.display())?;
    let apt_get = |args: &[&str], packages: &[&str]| {
        let mut command = Command::new("apt-get");
        for (option, path) in [
            ("Dir::Etc::SourceList", "sources.list"),
            ("Dir::Etc::SourceParts", "none"),
            ("Dir::State::Lists", "lists"),
            ("Dir::State::Status", "status"),
            ("Dir::Cache", ""),
        ] {
            command.arg("--option").arg(format!("{option}={}", apt.join(path).display()));
        }
        run(command.current_dir(&archives).args(args).args(packages))
    };
    apt_get(&["update"], &[])?;
    apt_get(&["install", "--download-only", "--no-install-recommends", "--yes"], packages.with_dependencies)?;
    if !packages.alone.is_empty() {
        apt_get(&["download"], packages.alone)?;
    }
    let files = fs::read_dir(&archives).or_fail(archives.display())?.flatten().map(|file| file.path());
    Ok(files.filter(|file| file.extension().is_some_and(|extension| extension == "deb")).collect())
}

/// The Debian mirror that this machine is configured with.
fn mirror() -> Result<String> {
    let mut command = Command::new("apt-get");
    command.args(["indextargets", "--no-release-info", "--format", "$(REPO_URI)"]);
    let sources = run(&mut command)?;
    let mirror = sources.lines().find(|source| source.ends_with("/debian/"));
    mirror.map(str::to_owned).or_fail("apt is not configured with a Debian mirror")
}

/// Replaces a program with a script that runs it with the unpacked loader and libraries.
fn wrap(program: &Path, more: &str) -> Result<()> {
    fs::rename(program, program.with_extension("real")).or_fail(program.display())?;
    let script = format!(
        "#!/bin/sh\n\
         self=$(readlink -f \"$0\")\n\
         usr=${{self%/*/*}}\n\
         lib=$usr/lib/{}-linux-gnu\n\
         export MARIADB_PLUGIN_DIR=\"$lib/libmariadb3/plugin\"\n\
         exec \"$lib\"/ld-linux*.so.? --library-path \"$lib\" \"$self.real\" \"$@\" {more}\n",
        std::env::consts::ARCH
    );
    fs::write(program, script).or_fail(program.display())?;
    fs::set_permissions(program, fs::Permissions::from_mode(0o755)).or_fail(program.display())
}
