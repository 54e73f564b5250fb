//! Unpacks Debian packages into the cache, with the libraries that they need. The system's own packages stay as they are,
//! and root is not needed.

use super::{find, once, remove_dir, run, step};
use crate::{Context, Result};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Where packages come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// The sources that apt is configured with. Libraries that the system has are not downloaded.
    System,
    /// Debian 13. Even the C library is downloaded.
    Trixie,
}

/// Downloads packages into one directory, with its own package lists.
pub(super) struct Unpacker<'a> {
    root: &'a Path,
    apt: PathBuf,
    source: Source,
}

/// Returns the `usr` directory of what `fill` has unpacked.
pub(super) fn unpack(
    name: &str,
    source: Source,
    fill: impl FnOnce(&Unpacker<'_>) -> Result<()>,
) -> Result<PathBuf> {
    find("apt-get").or_fail(format!("downloading {name} needs apt-get"))?;
    let root = once(&format!("debian-{name}"), |root| {
        step(&format!("downloading {name} into {}", super::cache().display()));
        let unpacker = Unpacker { root, apt: root.join("apt"), source };
        unpacker.fetch_lists()?;
        fill(&unpacker)?;
        remove_dir(&unpacker.apt)
    })?;
    Ok(root.join("usr"))
}

impl Unpacker<'_> {
    fn fetch_lists(&self) -> Result<()> {
        for dir in ["archives/partial", "lists/partial"].map(|dir| self.apt.join(dir)) {
            fs::create_dir_all(&dir).or_fail(dir.display())?;
        }
        if self.source == Source::Trixie {
            let source = format!("deb [signed-by={KEYRING}] {} trixie main\n", mirror()?);
            fs::write(self.apt.join("sources.list"), source).or_fail(self.apt.display())?;
            fs::write(self.apt.join("status"), "").or_fail(self.apt.display())?;
        }
        // An unrelated source may be broken. If a needed one is, the download fails.
        let _ = run(self.command("apt-get").arg("update"));
        Ok(())
    }

    fn command(&self, program: &str) -> Command {
        let own = [("Dir::State::Lists", "lists"), ("Dir::Cache", "")];
        let other_release = [
            ("Dir::Etc::SourceList", "sources.list"),
            ("Dir::Etc::SourceParts", "none"),
            ("Dir::State::Status", "status"),
        ];
        let mut command = Command::new(program);
        for (option, path) in own.iter().chain(other_release.iter().filter(|_| self.source == Source::Trixie))
        {
            command.arg("--option").arg(format!("{option}={}", self.apt.join(path).display()));
        }
        command.args(["--quiet", "--option", "Debug::NoLocking=true"]).current_dir(self.apt.join("archives"));
        command
    }

    /// The names of the available packages that start like this.
    pub(crate) fn names(&self, prefix: &str) -> Result<Vec<String>> {
        Ok(run(self.command("apt-cache").args(["pkgnames", prefix]))?.lines().map(str::to_owned).collect())
    }

    /// Unpacks some packages with their dependencies, and others alone.
    pub(crate) fn extract(&self, with_dependencies: &[&str], alone: &[&str]) -> Result<()> {
        let download = ["install", "--download-only", "--reinstall", "--no-install-recommends", "--yes"];
        run(self.command("apt-get").args(download).args(with_dependencies))?;
        if !alone.is_empty() {
            run(self.command("apt-get").arg("download").args(alone))?;
        }
        let files = fs::read_dir(self.apt.join("archives")).or_fail(self.apt.display())?;
        for file in files.flatten().map(|file| file.path()) {
            if file.extension().is_some_and(|extension| extension == "deb") {
                run(Command::new("dpkg-deb").arg("--extract").arg(file).arg(self.root))?;
            }
        }
        Ok(())
    }

    /// The paths, below `usr`, of the files in such a directory.
    pub(crate) fn files(&self, dir: &str) -> Result<Vec<String>> {
        let files = fs::read_dir(self.root.join("usr").join(dir)).or_fail(dir)?.flatten();
        Ok(files.map(|file| format!("{dir}/{}", file.file_name().display())).collect())
    }

    /// Replaces the program at this path below `usr` with a script that runs it with the unpacked libraries, and with `more`
    /// arguments. In those, `$usr` is that directory.
    pub(crate) fn wrap(&self, path: &str, more: &str) -> Result<()> {
        let program = self.root.join("usr").join(path);
        fs::rename(&program, program.with_extension("real")).or_fail(program.display())?;
        let (up, arch) = ("/*".repeat(path.split('/').count()), std::env::consts::ARCH);
        let loader = match self.source {
            Source::System => format!("env LD_LIBRARY_PATH=\"$lib:$usr/../lib/{arch}-linux-gnu\""),
            Source::Trixie => "\"$lib\"/ld-linux*.so.? --library-path \"$lib\"".to_owned(),
        };
        let script = format!(
            "#!/bin/sh\n\
             self=$(readlink -f \"$0\")\n\
             usr=${{self%{up}}}\n\
             lib=$usr/lib/{arch}-linux-gnu\n\
             [ -d \"$lib/libmariadb3\" ] && export MARIADB_PLUGIN_DIR=\"$lib/libmariadb3/plugin\"\n\
             exec {loader} \"$self.real\" \"$@\" {more}\n"
        );
        fs::write(&program, script).or_fail(program.display())?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).or_fail(program.display())
    }
}

/// The Debian mirror that this machine is configured with.
fn mirror() -> Result<String> {
    let mut command = Command::new("apt-get");
    command.args(["indextargets", "--no-release-info", "--format", "$(REPO_URI)"]);
    let sources = run(&mut command)?;
    let mirror = sources.lines().find(|source| source.ends_with("/debian/"));
    mirror.map(str::to_owned).or_fail("apt is not configured with a Debian mirror")
}
