//! Starts a PostgreSQL server for the proxy's unit tests that need one. Their names start with `needs_server_`. They test
//! the catalog, the undo table and phase two, which no client can see.

use atone_tests::install::run;
use atone_tests::servers::binaries::cargo;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind};

#[test]
fn proxy_unit_tests_pass_against_a_server() {
    for kind in Kind::postgres_versions() {
        let server = Database::lease(kind).expect("a server");
        let url = format!("postgres://{}:{}@127.0.0.1:{}/postgres", SERVICE.0, SERVICE.1, server.port());
        let mut command = cargo();
        command.env("ATONE_TEST_POSTGRES", url);
        // All packages with tests, for the features of `cargo test`, so that nothing is compiled again.
        command.args([
            "test",
            "--lib",
            "--workspace",
            "--exclude=atone",
            "--exclude=atone-proxy",
            "--exclude=atone-dyn-future",
        ]);
        command.args(["--", "--ignored", "needs_server_"]);
        let out = run(&mut command).unwrap_or_else(|error| panic!("on {kind:?}: {error}"));
        let passed =
            out.lines().filter(|line| line.contains("needs_server_") && line.ends_with("ok")).count();
        assert!(passed >= 6, "on {kind:?}: {out}");
    }
}
