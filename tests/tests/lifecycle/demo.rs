//! `cargo demo` succeeds, and `--keep` prints commands that work.

use atone_tests::{Result, api::Api, install::run, servers::binaries, servers::temp_dir::TempDir};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

#[test]
#[ignore = "full tier"]
fn the_demo_exits_with_success() {
    let output = Command::new(binaries::demo().unwrap()).stdin(Stdio::null()).output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}{stderr}");
}

/// The arguments that the demo gets from this command line, once Cargo has expanded its alias.
pub(crate) fn demo_arguments(line: &str) -> Vec<String> {
    let config = std::fs::read_to_string(binaries::workspace().join(".cargo/config.toml")).unwrap();
    let alias = config.lines().find_map(|line| line.strip_prefix("demo = ")).unwrap().trim_matches('"');
    let expanded = line.replace("demo", alias);
    expanded.split(' ').skip_while(|word| *word != "--").skip(1).map(str::to_owned).collect()
}

/// Kills the demo. Its reaper then kills the servers.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // These fail only if it has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_demo_shows_every_step_and_keep_prints_working_commands() {
    let child = Command::new(binaries::demo().unwrap())
        .args(demo_arguments("cargo demo -- --keep"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut demo = Running(child);
    let mut lines = BufReader::new(demo.0.stdout.take().unwrap()).lines().map(std::io::Result::unwrap);
    let text = lines.by_ref().take_while(|line| !line.contains("Ctrl-C")).collect::<Vec<_>>().join("\n");
    for expected in [
        "the transaction is committed",
        "the transaction is rolled_back",
        "kill -9",
        "atone locks list",
        "both databases are restored, byte for byte",
        "rolled back by the gateway",
        "the calls for customer-2: /payments/cancel",
        "the rows in points_log: customer-1",
        "tickets on sale again: 5",
        "no global lock is held",
    ] {
        assert!(text.contains(expected), "'{expected}' is missing from:\n{text}");
    }
    let console = lines.next().unwrap();
    let console = Api::at(console.split("http://").nth(1).unwrap().trim_end_matches('/'));
    assert!(console.get_text("/").unwrap().1.contains("<title>Atone</title>"));
    assert_eq!(console.get("/v1/transactions?name=price").unwrap().1["transactions"][0]["branches"], 2);
    // Two database clients and two `atone` commands. The demo keeps running, so its output never ends.
    let commands: Vec<String> = lines.by_ref().filter(|line| line.starts_with("    ")).take(4).collect();
    assert_eq!(commands.len(), 4, "{commands:?}");
    for command in commands {
        let sql = "echo 'SELECT atone_begin(); SELECT atone_rollback();'";
        let (input, expected) = if command.ends_with("shop") { (sql, "rolled_back") } else { ("true", "") };
        let output = Command::new("sh").args(["-c", &format!("{input} | {command}")]).output().unwrap();
        let (stdout, stderr) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success() && stdout.contains(expected), "{command}: {stdout}{stderr}");
    }
}

#[test]
fn an_unknown_argument_is_a_usage_error() {
    assert_eq!(
        Command::new(binaries::demo().unwrap()).arg("--nonsense").output().unwrap().status.code(),
        Some(2)
    );
}

/// Runs the demo as a user other than root, with an empty cache. These files and directories are hidden from it.
fn without(hidden: &[&str]) -> Result<String> {
    const SCRIPT: &str = r#"
        for path in "$@"; do
            if [ -d "$path" ]; then mount -t tmpfs none "$path"; elif [ -e "$path" ]; then mount --bind /dev/null "$path"; fi
        done
        exec unshare --user --map-user=65534 --map-group=65534 "$0""#;
    let cache = TempDir::new("cache")?;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", SCRIPT]).arg(binaries::demo()?).args(hidden);
    run(command.env("ATONE_CACHE", cache.path()).env_remove("ATONE_POSTGRES_BIN"))
}

#[test]
#[ignore = "full tier"]
fn an_ordinary_user_needs_no_installed_server() {
    let output = without(&["/usr/sbin/mariadbd", "/usr/lib/postgresql"]).unwrap();
    assert!(output.contains("no global lock is held"), "{output}");
}

#[test]
#[ignore = "full tier"]
fn one_message_lists_what_cannot_be_downloaded() {
    let hidden = ["/usr/sbin/mariadbd", "/usr/lib/postgresql", "/usr/bin/openssl", "/usr/bin/apt-get"];
    let error = without(&hidden).unwrap_err().to_string();
    assert!(error.contains("sudo apt-get install mariadb-server postgresql openssl"), "{error}");
}
