//! The files in which one release's stored data is kept.

use atone_tests::install;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The databases of a sample.
pub(super) const KINDS: [Kind; 2] = [Kind::Maria, Kind::Pg15];

/// The coordinator's `data_dir`. Its log has over 16 MiB, and repeats itself at distances that gzip does not see.
const DATA_DIR: &str = "data_dir.tar.xz";
/// The id of the undecided transaction.
const XID: &str = "xid.txt";

/// A directory with a coordinator's `data_dir`, and a dump of the schemas `atone` and `shop` of each database.
pub(super) struct Sample(PathBuf);

impl Sample {
    pub(super) fn at(directory: PathBuf) -> Self {
        Self(directory)
    }

    /// Writes the files. The programs must have stopped.
    pub(super) fn store(&self, xid: &str, data_dir: &Path, databases: &[Database]) {
        assert!(!self.0.exists(), "{} exists, and a sample is never replaced", self.0.display());
        fs::create_dir_all(&self.0).unwrap();
        fs::write(self.0.join(XID), format!("{xid}\n")).unwrap();
        let mut tar = tar();
        tar.args(["--create", "--numeric-owner", "--file"]).arg(self.0.join(DATA_DIR));
        install::run(tar.arg("--directory").arg(data_dir).arg(".")).unwrap();
        for database in databases {
            fs::write(self.dump_file(database), dump(database)).unwrap();
        }
    }

    pub(super) fn xid(&self) -> String {
        let path = self.0.join(XID);
        let text =
            fs::read_to_string(&path).unwrap_or_else(|error| panic!("no sample {}: {error}", path.display()));
        text.trim().to_owned()
    }

    /// Replaces this directory with the sample's `data_dir`.
    pub(super) fn unpack_data_dir(&self, data_dir: &Path) {
        install::remove_dir(data_dir).unwrap();
        fs::create_dir(data_dir).unwrap();
        let mut tar = tar();
        tar.args(["--extract", "--no-same-owner", "--touch", "--file"]).arg(self.0.join(DATA_DIR));
        install::run(tar.arg("--directory").arg(data_dir)).unwrap();
    }

    /// Loads the dump of this kind of database into an empty server.
    pub(super) fn load_dump(&self, database: &Database) {
        let file = self.dump_file(database);
        let mut client = database.client();
        if database.kind().is_postgres() {
            client
                .args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", "--dbname", &database.url(), "--file"])
                .arg(file);
        } else {
            client.args(mysql_login(database)).arg(format!("--execute=source {}", file.display()));
        }
        install::run(&mut client).unwrap();
    }

    fn dump_file(&self, database: &Database) -> PathBuf {
        self.0.join(if database.kind().is_postgres() { "postgres.sql" } else { "mariadb.sql" })
    }
}

fn tar() -> Command {
    let mut tar = Command::new("tar");
    tar.arg("--use-compress-program").arg(install::program("xz", &["xz-utils"]).unwrap());
    tar
}

fn dump(database: &Database) -> String {
    if database.kind().is_postgres() {
        let mut tool = database.program("pg_dump");
        let text = install::run(tool.args(["--schema=shop", "--schema=atone", "--dbname", &database.url()]))
            .unwrap();
        // Not every psql knows `\restrict` and `\unrestrict`.
        let is_needed = |line: &&str| {
            !line.is_empty()
                && !["--", "\\restrict", "\\unrestrict"].iter().any(|start| line.starts_with(start))
        };
        return text.lines().filter(is_needed).flat_map(|line| [line, "\n"]).collect();
    }
    let mut tool = Command::new(install::program("mariadb-dump", &["mariadb-client"]).unwrap());
    tool.args(mysql_login(database));
    tool.args([
        "--skip-comments",
        "--skip-add-locks",
        "--skip-disable-keys",
        "--skip-add-drop-table",
        "--hex-blob",
    ]);
    install::run(tool.args(["--databases", "shop", "atone"])).unwrap()
}

fn mysql_login(database: &Database) -> [String; 5] {
    [
        "--no-defaults".to_owned(),
        "--host=127.0.0.1".to_owned(),
        format!("--port={}", database.port()),
        format!("--user={}", SERVICE.0),
        format!("--password={}", SERVICE.1),
    ]
}
