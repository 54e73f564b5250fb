//! Checks the invariants of `docs/contributing/architecture.md` by reading the sources.

mod imports;
mod links;

use std::fs;
use std::path::{Path, PathBuf};

const DIALECTS: &[&str] = &["proxy/intercept/mysql/src", "proxy/intercept/postgres/src"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package lies in the workspace")
}

/// A source file and its path relative to the workspace.
struct Source {
    path: String,
    text: String,
}

impl Source {
    /// The lines that are code: no whole-line comments.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }

    /// The lines of code that contain `text`.
    fn places(&self, text: &str) -> Vec<String> {
        let found = self.code().filter(|(_, line)| line.contains(text));
        found.map(|(number, line)| format!("{}:{number}: {}", self.path, line.trim())).collect()
    }
}

/// Every `.rs` file below a folder or at a path; none if it is not there.
fn sources(place: &str) -> Vec<Source> {
    let mut files = Vec::new();
    let start = root().join(place);
    if start.is_file() {
        files.push(start);
    } else {
        collect(&start, &mut files);
        files.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    }
    files.sort();
    let read = |path: PathBuf| Source {
        text: fs::read_to_string(&path).expect("a readable file"),
        path: path.strip_prefix(root()).expect("below the root").display().to_string(),
    };
    files.into_iter().map(read).collect()
}

/// Adds the files below a folder, apart from those that are built or installed.
fn collect(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if !path.is_dir() {
            files.push(path);
        } else if !["target", "node_modules", "venv"].contains(&&*name) && !name.starts_with('.') {
            collect(&path, files);
        }
    }
}

fn manifest(package: &str) -> String {
    fs::read_to_string(root().join(package).join("Cargo.toml")).expect("a manifest")
}

/// A package's manifest without the dependencies of its tests.
fn dependencies(package: &str) -> String {
    manifest(package).split("[dev-dependencies]").next().expect("a first part").to_owned()
}

/// The folders of the crates in these top-level folders.
fn packages(folders: &[&str]) -> Vec<String> {
    let files = folders.iter().flat_map(|folder| sources(folder));
    files.filter_map(|source| source.path.strip_suffix("/src/lib.rs").map(str::to_owned)).collect()
}

fn none(found: Vec<String>, rule: &str) {
    assert!(found.is_empty(), "{rule}:\n  {}", found.join("\n  "));
}

/// Uses of I/O, clocks, randomness or async code under these paths.
fn impurities(paths: &[&str]) -> Vec<String> {
    let impure = [
        "tokio",
        "std::time",
        "std::net",
        "std::fs",
        "std::thread",
        "std::env",
        "rand::",
        "async fn",
        ".await",
    ];
    let sources = paths.iter().flat_map(|path| sources(path));
    let found = sources.flat_map(|source| impure.map(|word| source.places(word)).concat());
    // `Operand::` also ends in `rand::`.
    found.filter(|place| impure.iter().any(|word| place.replace("Operand::", "").contains(word))).collect()
}

#[test]
fn undo_log_has_no_io_clock_randomness_or_async() {
    none(impurities(&["undo-log/src", "undo-log/sql/src"]), "undo-log is pure");
    for package in packages(&["undo-log"]) {
        let dependencies = dependencies(&package);
        for name in ["tokio", "rand", "mysql_async", "atone-protocol", "atone-tc-server"] {
            assert!(!dependencies.lines().any(|line| line.starts_with(name)), "{package} depends on {name}");
        }
    }
}

#[test]
fn the_proxys_wire_and_the_coordinators_state_are_pure() {
    none(impurities(&["proxy/io/src/wire", "proxy/io/src/wire.rs"]), "the proxy's wire module is pure");
    none(impurities(&["tc-server/node/src/seata/codec.rs"]), "the codec for Seata is pure");
    let state = ["tc-server/raft/src/state", "tc-server/raft/src/state.rs"];
    none(impurities(&state), "the coordinator's state is a function of its log");
    let hashed = state.iter().flat_map(|path| sources(path));
    let hashed = hashed.flat_map(|source| ["HashMap", "HashSet"].map(|word| source.places(word)).concat());
    none(hashed.collect(), "replicated state is in ordered maps");
}

#[test]
fn tests_link_no_product_code() {
    let manifest = manifest("tests");
    let products = ["atone-proxy", "atone-tc-server", "atone-protocol", "atone-sql", "atone-undo-log"];
    none(
        products.iter().filter(|name| manifest.contains(*name)).map(ToString::to_string).collect(),
        "tests/Cargo.toml names product packages",
    );
}

#[test]
fn the_coordinator_knows_no_rows_and_no_proxy() {
    for package in &packages(&["tc-server"]) {
        for name in ["atone-sql", "atone-undo-log", "atone-proxy", "mysql_async", "sqlparser"] {
            assert!(!dependencies(package).contains(name), "{package} names {name}");
        }
    }
}

#[test]
fn one_file_links_the_embedded_coordinator() {
    let users: Vec<String> = sources("proxy")
        .into_iter()
        .filter(|source| !source.places("atone_tc_server").is_empty())
        .map(|source| source.path)
        .collect();
    assert!(users.len() <= 1, "the embedded coordinator is started in one file, but {users:?} name it");
}

#[test]
fn every_file_has_a_module_comment() {
    let silent =
        sources(".").into_iter().filter(|source| !source.text.starts_with("//!")).map(|source| source.path);
    none(silent.collect(), "files that do not open with //!");
}

#[test]
fn only_the_session_loop_knows_the_session() {
    for dialect in DIALECTS {
        let (inside, outside): (Vec<_>, Vec<_>) =
            sources(dialect).into_iter().partition(|source| source.path.contains("/session/"));
        let definition =
            inside.iter().find_map(|source| source.text.split_once("pub struct Session {")).unwrap().1;
        assert!(
            !definition.split_once("\n}").unwrap().0.contains("    pub"),
            "{dialect}: a field of Session is public"
        );
        let names = |line: &str| {
            line.replace("Class::Session", "")
                .split(|c: char| !c.is_alphanumeric() && c != '(')
                .any(|word| word == "Session")
        };
        let users = outside.into_iter().filter(|source| {
            !source.path.ends_with("/frontend.rs") && source.code().any(|(_, line)| names(line))
        });
        none(users.map(|source| source.path).collect(), "stages that name Session");
    }
}

#[test]
fn no_code_is_unfinished() {
    // In two parts, so that this file does not find itself.
    let marks = ["todo", "unimplemented", "dbg"].map(|name| format!("{name}!("));
    let found =
        sources(".").into_iter().flat_map(|source| marks.clone().map(|mark| source.places(&mark)).concat());
    none(found.collect(), "unfinished code");
}

#[test]
fn planted_bugs_are_in_the_named_places_only() {
    let places = [
        "proxy/isolation/src/duplicates.rs",
        "proxy/isolation/src/hidden_rows.rs",
        "proxy/isolation/src/missed_rows.rs",
        "proxy/isolation/src/writer_wait.rs",
        "proxy/isolation/src/before_images.rs",
        "proxy/isolation/src/outage.rs",
        "proxy/phase-two/src/batched.rs",
        "proxy/phase-two/src/xa.rs",
        "proxy/branch/src/messaging.rs",
        "tc-server/node/src/leader/requests/callbacks.rs",
        "tc-server/node/src/leader/requests.rs",
        "tc-server/node/src/leader/requests/stale.rs",
        "tc-server/raft/src/state/callbacks.rs",
        "tc-server/raft/src/state/phase_two.rs",
    ];
    let products = [
        "undo-log/sql",
        "undo-log/src",
        "proxy",
        "tc-server/src",
        "tc-server/management",
        "tc-server/brokers",
        "tc-server/cli",
        "tc-server/node",
        "tc-server/raft",
        "tc-server/targets",
    ]
    .iter()
    .flat_map(|place| sources(place));
    let outside = products
        .filter(|source| !places.contains(&source.path.as_str()) && !source.path.ends_with("/planted.rs"));
    let words = ["Bug::", "planted(", "planted-bugs"];
    let found = outside.flat_map(|source| words.map(|word| source.places(word)).concat());
    let found = found.filter(|place| !place.ends_with("#[cfg(feature = \"planted-bugs\")]"));
    none(found.collect(), "planted bugs outside the listed files");
    for package in &packages(&["proxy", "tc-server"]) {
        assert!(
            !manifest(package)
                .lines()
                .any(|line| line.starts_with("default =") && line != r#"default = ["brokers"]"#),
            "{package} has a default feature other than brokers"
        );
    }
}

#[test]
fn only_the_configuration_the_database_and_the_outline_match_on_the_dialect() {
    let allowed = [
        "proxy/config/src",
        "proxy/database/src",
        "proxy/src/checks",
        "undo-log/sql/src/outline",
        "undo-log/sql/src/token",
    ];
    let is_under = |source: &Source, paths: &[&str]| paths.iter().any(|path| source.path.starts_with(path));
    let products =
        ["undo-log/sql", "undo-log/src", "proxy", "tc-server"].iter().flat_map(|place| sources(place));
    let outside = products.filter(|source| !is_under(source, &allowed));
    let found = outside.flat_map(|source| {
        let arms = source.places("Dialect::").into_iter().filter(|place| place.contains("=>"));
        let matches = source.places("match ").into_iter().filter(|place| place.contains("dialect"));
        arms.chain(matches).collect::<Vec<_>>()
    });
    none(found.collect(), &format!("match on the dialect outside {allowed:?}"));
}

/// `Entry::as_mysql` and `Entry::as_postgres` panic on the other dialect's entry.
#[test]
fn only_a_dialects_own_code_reads_its_part_of_an_entry() {
    let for_both = ["proxy/database/src/catalog/entry.rs", "proxy/database/src/service/tx.rs"];
    for dialect in ["mysql", "postgres"] {
        let is_allowed = |path: &str| {
            path.contains(&format!("/{dialect}/")) || for_both.contains(&path) || path.ends_with("/tests.rs")
        };
        let others = sources("proxy").into_iter().filter(|source| !is_allowed(&source.path));
        let found = others.flat_map(|source| source.places(&format!(".as_{dialect}")));
        none(found.collect(), &format!("shared code that reads what only {dialect} has"));
    }
}

#[test]
fn one_file_per_protocol_encodes_client_errors() {
    for (call, file) in [
        ("packet::error(", "proxy/intercept/mysql/src/error.rs"),
        ("build::error(", "proxy/intercept/postgres/src/error.rs"),
    ] {
        let others = sources("proxy")
            .into_iter()
            .filter(|source| source.path != file && !source.path.starts_with("proxy/io/src/wire"));
        none(
            others.flat_map(|source| source.places(call)).collect(),
            &format!("errors encoded outside {file}"),
        );
    }
}

#[test]
fn no_driver_manifest_names_a_registry_host() {
    for folder in ["node", "postgres/node"] {
        let lock = format!("tests/drivers/{folder}/package-lock.json");
        let text = fs::read_to_string(root().join(&lock)).expect("a lock file");
        assert!(!text.contains("\"resolved\""), "{lock} names a registry's host");
    }
    let pom = "tests/drivers/postgres/java/pom.xml";
    let text = fs::read_to_string(root().join(pom)).expect("a pom");
    assert!(!text.contains("://"), "{pom} names a repository's host");
}

/// The word that follows each occurrence of `word`.
fn words_after<'t>(text: &'t str, word: &str) -> Vec<&'t str> {
    text.split(word).skip(1).filter_map(|rest| rest.split_whitespace().next()).collect()
}

#[test]
fn units_and_images_start_what_is_built() {
    let manifests = ["proxy", "tc-server"].map(manifest).concat();
    let there =
        |name: &str| assert!(manifests.contains(&format!("name = \"{name}\"")), "nothing is called {name}");
    for (package, program) in [("proxy", "atone-proxy"), ("tc-server", "atone-tc")] {
        let folder = root().join(package).join("deploy");
        let unit = fs::read_to_string(folder.join(format!("{program}.service"))).expect("a unit");
        let start = format!("/usr/local/bin/{program} --config /etc/atone/");
        assert!(unit.contains(&format!("\nExecStart={start}")), "{program}: it starts something else");
        let image = fs::read_to_string(folder.join("Dockerfile")).expect("a Dockerfile");
        let build = image.lines().find(|line| line.starts_with("RUN cargo build ")).expect("it builds");
        words_after(build, " -p ").into_iter().for_each(there);
        let built = words_after(build, " --bin ");
        built.iter().for_each(|name| there(name));
        assert!(built.iter().all(|name| image.contains(&format!("/atone/target/dist/{name} "))), "{image}");
        assert!(image.contains(&format!("ENTRYPOINT [\"{program}\"]")), "{program}: it runs something else");
    }
}

#[test]
fn the_code_map_names_only_files_that_exist() {
    let page = fs::read_to_string(root().join("docs/contributing/code-map.md")).expect("the page");
    let paths: Vec<&str> =
        page.split('`').filter(|text| text.contains('/') && text.ends_with(".rs")).collect();
    assert!(!paths.is_empty(), "the page names no files");
    none(
        paths.into_iter().filter(|path| !root().join(path).is_file()).map(str::to_owned).collect(),
        "missing files",
    );
}

#[test]
fn the_tour_links_each_function_and_type_to_the_file_that_defines_it() {
    let page = fs::read_to_string(root().join("docs/contributing/architecture.md")).expect("the page");
    let links = page.split("[`").skip(1).filter_map(|rest| rest.split_once("`](../../"));
    let stages: Vec<_> = links.filter_map(|(name, rest)| Some((name, rest.split_once(')')?.0))).collect();
    assert!(!stages.is_empty(), "the page names no functions");
    let is_defined = |(name, file): &&(&str, &str)| {
        let forms = [format!("fn {name}("), format!("fn {name}<"), format!("struct {name}")];
        sources(file).iter().any(|source| forms.iter().any(|form| !source.places(form).is_empty()))
    };
    none(
        stages.iter().filter(|stage| !is_defined(stage)).map(|stage| format!("{stage:?}")).collect(),
        "missing functions",
    );
}
