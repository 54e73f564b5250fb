//! The message that lists all software which the demo and the quick tier need, and cannot get.

use crate::Failure;

/// Something that a distribution packages.
#[derive(Clone, Copy)]
pub(super) enum Software {
    MariaDb,
    Postgres,
    OpenSsl,
}

/// For the ids in `os-release`: the install command, and the packages of each [`Software`].
const DISTRIBUTIONS: [(&str, &str, [&str; 3]); 6] = [
    ("macos", "brew install", ["mariadb", "postgresql@18", "openssl"]),
    ("debian", "sudo apt-get install", ["mariadb-server", "postgresql", "openssl"]),
    ("fedora", "sudo dnf install", ["mariadb-server", "postgresql-server postgresql-contrib", "openssl"]),
    (
        "suse",
        "sudo zypper install",
        ["mariadb mariadb-client", "postgresql-server postgresql-contrib", "openssl"],
    ),
    ("arch", "sudo pacman -S", ["mariadb", "postgresql", "openssl"]),
    ("alpine", "sudo apk add", ["mariadb mariadb-client", "postgresql postgresql-contrib", "openssl"]),
];

/// `why` says why it could not be unpacked.
pub(super) fn failure(missing: &[Software], why: &Failure) -> Failure {
    if cfg!(target_os = "macos") {
        return Failure::new(format!("{}\nAtone is tested only on Linux.", message(missing, "ID=macos")));
    }
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    Failure::new(format!("{}\nIt cannot be unpacked into the cache: {why}", message(missing, &release)))
}

fn message(missing: &[Software], release: &str) -> String {
    let list = |names: [&str; 3], separator| {
        Vec::from_iter(missing.iter().map(|software| names[*software as usize])).join(separator)
    };
    let ids = release.lines().filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
    let mut ids = ids.flat_map(|ids| ids.trim_matches('"').split(' '));
    let how = match ids.find_map(|id| DISTRIBUTIONS.iter().find(|(known, ..)| *known == id)) {
        Some((_, command, packages)) => format!("Run: {command} {}", list(*packages, " ")),
        None => "Install your distribution's packages.".to_owned(),
    };
    format!("missing software: {}\n{how}", list(["MariaDB", "PostgreSQL 15 or later", "openssl"], ", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_is_that_of_the_distribution() {
        let missing = [Software::MariaDb, Software::Postgres];
        for (release, how) in [
            ("ID=ubuntu\nID_LIKE=debian", "Run: sudo apt-get install mariadb-server postgresql"),
            (
                "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"",
                "Run: sudo dnf install mariadb-server postgresql-server postgresql-contrib",
            ),
            ("ID=macos", "Run: brew install mariadb postgresql@18"),
            ("ID=nixos", "Install your distribution's packages."),
        ] {
            assert_eq!(
                message(&missing, release),
                format!("missing software: MariaDB, PostgreSQL 15 or later\n{how}")
            );
        }
    }
}
