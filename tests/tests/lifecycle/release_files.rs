//! Builds the files of a release, installs from them, and rolls a transaction back.

use crate::deployment::create_shop;
use crate::hosted::initialize;
use atone_tests::install::{self, run};
use atone_tests::servers::binaries::{Profile, binaries, workspace};
use atone_tests::servers::{Database, Kind, database::APP, ports, process::Process, temp_dir::TempDir};
use std::process::Command;

const INSTALL: &str = r#"(cd files; sha256sum --check SHA256SUMS)
    tar -xzf files/atone-v$VERSION-linux-*.tar.gz --strip-components 1
    ls atone-proxy.service atone-tc.service alerts.yml docs/README.md clients/java/README.md tc-server/deploy/alerts.yml
    python3 -m venv venv
    venv/bin/pip install --quiet files/atone_client-$VERSION-*.whl SQLAlchemy 'psycopg[binary]'
    npm install --silent --prefix . ./files/atone-client-$VERSION.tgz
    node -e 'require("atone-client")'
    javap -cp files/atone-core-$VERSION.jar atone.Atone
    tar -xzf files/atone-go-$VERSION.tar.gz
    printf 'package main\nimport _ "atone.example/atone"\nfunc main() {}\n' >main.go
    go mod init shop
    go mod edit -require atone.example/atone@v0.0.0 -replace atone.example/atone=./atone-go-$VERSION
    go build -mod=mod main.go
    helm template atone files/atone-$VERSION.tgz | grep "image: \"registry.example/atone-tc:$VERSION\"""#;

const APPLICATION: &str = r#"
import contextlib, sys, atone, atone.sqlalchemy, sqlalchemy
engine = sqlalchemy.create_engine(sys.argv[1])
atone.sqlalchemy.instrument(engine)
def show(sql):
    with engine.begin() as connection:
        print(connection.scalar(sqlalchemy.text(sql)))
with contextlib.suppress(LookupError), atone.transaction("order"):
    show("UPDATE shop.t SET v = v + 1 WHERE id = 1 RETURNING v")
    raise LookupError
show("SELECT v FROM shop.t WHERE id = 1 FOR UPDATE")
"#;

#[tokio::test]
#[ignore = "full tier"]
async fn an_application_rolls_back_with_the_released_files_and_the_printed_grants() {
    let dir = TempDir::new("release").unwrap();
    let path = format!(
        "{}:{}",
        install::helm().unwrap().parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let command = |program: &std::path::Path| {
        let mut command = Command::new(program);
        command.current_dir(dir.path()).env("PATH", &path).env("VERSION", env!("CARGO_PKG_VERSION"));
        command
    };
    let script = workspace().join(".ci/release");
    run(command(&script).args(["versions", "v0.0.1"])).unwrap_err();
    // Before a release, `ATONE_PROGRAMS` names the programs that are to be published.
    let programs = std::env::var_os("ATONE_PROGRAMS")
        .unwrap_or_else(|| binaries(Profile::Debug).unwrap().proxy.with_file_name("").into());
    run(command(&script)
        .args(["all", "files"])
        .env("ATONE_PROGRAMS", programs)
        .env("ATONE_REGISTRY", "registry.example"))
    .unwrap();
    run(command("sh".as_ref()).args(["-ec", INSTALL])).unwrap();

    let database = Database::lease(Kind::Pg18).unwrap();
    create_shop(&database).await;
    let port = ports::free();
    let section = initialize(&database, "--schema shop").await.section.replace(":0\"", &format!(":{port}\""));
    std::fs::write(dir.join("proxy.toml"), format!("http = 0\ncoordinator_http = 0\n{section}")).unwrap();
    let log = dir.join("log");
    let mut proxy = Process::start(
        "atone-proxy",
        command(&dir.join("atone-proxy")).args(["--config", "proxy.toml"]),
        &log,
    )
    .unwrap();
    proxy.until("ready", || std::fs::read_to_string(&log).ok()?.find("atone-proxy ready")).unwrap();
    let url = format!("postgresql+psycopg://{}:{}@127.0.0.1:{port}/shop", APP.0, APP.1);
    assert_eq!(
        run(command(&dir.join("venv/bin/python")).args(["-c", APPLICATION, &url])).unwrap(),
        "11\n10\n"
    );
}
