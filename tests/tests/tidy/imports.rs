//! Imports go downward: between the top-level modules of each crate, and between the modules of each large folder. Cargo holds
//! the order of the crates themselves.

use super::{Source, none, packages, sources};
use std::collections::{BTreeMap, BTreeSet};

/// The top-level modules of each crate, from the top layer down. Modules in one string share a layer and do not import each other.
const LAYERS: [(&str, &[&str]); 8] = [
    (
        "tc-server/src",
        &["bin", "lib", "program", "server", "doctor", "admin configured_targets traces", "nacos"],
    ),
    ("tc-server/node/src", &["network", "service", "seata", "cluster", "leader", "listener drain"]),
    ("tc-server/management/src", &["security audit", "api tokens config"]),
    ("tc-server/raft/src", &["raft", "metrics", "state clock"]),
    (
        "proxy/branch/src",
        &[
            "guards stale_saves",
            "control",
            "messaging",
            "tag",
            "control_session lost_tags",
            "binding",
            "open_branch outcome prepared_writes retry tag_history xa",
            "phase_one",
            "changed_rows undo_record write_log",
            "error locks",
            "commit_error counter_updates logged_writes",
            "branch",
            "announced_owners reusable_timer untagged written_rows",
            "resource",
            "failed_reads",
        ],
    ),
    ("proxy/io/src", &["net metrics activity write_counts", "plan_cache", "wire ids tasks boxed memory"]),
    ("undo-log/src", &["reverse", "images", "record"]),
    (
        "undo-log/sql/src",
        &[
            "redact",
            "secret",
            "carrier counter shape",
            "mysql postgres",
            "stored_code",
            "alter condition record template",
            "control outline",
            "table",
            "text token unsupported",
        ],
    ),
];

/// The folders whose module comment has a numbered list under `# Floors`, from the top down. Each line starts with the modules of
/// one floor, which do not import each other. `mod` stands for the folder's own items, and is above all others unless it is listed.
/// Modules joined by `+` count as one.
const WITH_FLOORS: [&str; 5] = [
    "proxy/intercept/mysql/src",
    "proxy/intercept/postgres/src",
    "proxy/database/src",
    "proxy/database/src/postgres",
    "tc-server/node/src/leader",
];

/// The folders in which modules still import each other. Do not add one: move the shared item to a file of its own.
const WITH_CYCLES: [&str; 16] = [
    "proxy/intercept/mysql/src/isolation",
    "proxy/intercept/mysql/src/link",
    "proxy/intercept/mysql/src/plan",
    "proxy/intercept/postgres/src/link",
    "proxy/intercept/postgres/src/results",
    "proxy/io/src/net",
    "proxy/io/src/wire/mysql",
    "proxy/isolation/src",
    "tc-server/cli/src",
    "tc-server/node/src/leader/locks",
    "tc-server/raft/src/raft",
    "tc-server/raft/src/state",
    "tc-server/src/admin",
    "undo-log/sql/src/condition",
    "undo-log/sql/src/mysql/analyze",
    "undo-log/sql/src/outline",
];

type Path = Vec<String>;

/// The paths in a `use` tree, or at the start of other code.
fn paths(tree: &str) -> Vec<Path> {
    let tree = tree.trim_start();
    let end = tree.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).unwrap_or(tree.len());
    let head: Path =
        tree[..end].split("::").filter(|part| !["", "self"].contains(part)).map(String::from).collect();
    let group = &tree[end..];
    if !group.starts_with('{') {
        return vec![head];
    }
    let (mut found, mut depth) = (Vec::new(), 0);
    for (at, c) in group.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (0, _) => break,
            (1, '{' | ',') if !group[at + 1..].trim_start().starts_with('}') => {
                found.extend(paths(&group[at + 1..]).into_iter().map(|rest| [head.clone(), rest].concat()));
            }
            _ => {}
        }
    }
    found
}

#[derive(Default)]
struct Module {
    file: String,
    imports: Vec<Path>,
    /// What it passes on by `pub use`.
    exports: Vec<Path>,
}

/// The modules of a crate by their paths. Unit tests are left out.
struct Crate(BTreeMap<Path, Module>);

impl Crate {
    fn read(src: &str) -> Self {
        let read = |source: Source| {
            let name = source.path[src.len() + 1..].trim_end_matches(".rs").trim_end_matches("/mod");
            let own: Path = name.split('/').map(String::from).collect();
            let code = source.code().map(|(_, line)| line).collect::<Vec<_>>().join("\n");
            let code = code.split("#[cfg(test)]\nmod tests {").next().expect("a first part");
            let absolute = |path: Path| {
                let up = path.iter().take_while(|part| *part == "super").count();
                match path.first().is_some_and(|first| first == "crate") {
                    true => path[1..].to_vec(),
                    false => [&own[..own.len().saturating_sub(up)], &path[up..]].concat(),
                }
            };
            let mut module = Module { file: source.path.clone(), ..Module::default() };
            for statement in code.split(';') {
                let line = statement.trim_start();
                if let Some((_, tree)) =
                    line.split_once("use ").filter(|(head, _)| head.starts_with("pub") && head.len() < 12)
                {
                    module.exports.extend(paths(tree).into_iter().map(absolute));
                } else if let Some(tree) = line.strip_prefix("use ") {
                    module.imports.extend(paths(tree).into_iter().map(absolute));
                } else {
                    let starts = ["crate::", "super::"].iter().flat_map(|root| line.match_indices(root));
                    let starts = starts.filter(|(at, _)| {
                        !["::", "(in ", "$"].iter().any(|before| line[..*at].ends_with(before))
                    });
                    module.imports.extend(starts.flat_map(|(at, _)| paths(&line[at..])).map(absolute));
                }
            }
            (own, module)
        };
        Self(
            sources(src).into_iter().filter(|source| !source.path.ends_with("/tests.rs")).map(read).collect(),
        )
    }

    /// The module that defines what a path names.
    fn definer(&self, path: &[String]) -> Option<Path> {
        let Some((own, module)) =
            (1..=path.len()).rev().find_map(|length| self.0.get_key_value(&path[..length]))
        else {
            // The path names an item at the crate's root. `lib.rs` may pass it on from a module.
            let exports = &self.0.get(&["lib".to_owned()][..])?.exports;
            let export = exports.iter().find(|export| export.last() == path.first())?;
            return self.definer(export.strip_prefix(&["lib".to_owned()])?);
        };
        let mut passed = module.exports.iter().chain(&module.imports);
        match passed.find(|other| {
            other.last() == path.get(own.len()) && other.split_last().is_some_and(|(_, from)| from != own)
        }) {
            Some(other) => self.definer(other),
            None => Some(own.clone()),
        }
    }

    /// The imports between the children of `folder` that do not lead to a lower floor.
    fn upward(&self, folder: &[String], floors: &[Vec<&str>]) -> Vec<String> {
        let child = |path: &[String]| {
            let name = path.strip_prefix(folder)?.first().map_or("mod", String::as_str);
            let joined = floors.iter().flatten().find(|names| names.split('+').any(|one| one == name));
            Some(joined.map_or(name, |names| names).to_owned())
        };
        let floor = |name: &str| match floors.iter().position(|floor| floor.contains(&name)) {
            None if name == "mod" || name == "lib" => 0,
            found => 1 + found.unwrap_or_else(|| panic!("{name} is on no floor of {folder:?}")),
        };
        let mut found = Vec::new();
        for (own, module) in self.0.iter().filter_map(|(path, module)| Some((child(path)?, module))) {
            let level = floor(&own);
            let imported = module.imports.iter().filter_map(|path| child(&self.definer(path)?));
            let upward = imported.filter(|other| *other != own && floor(other) <= level);
            found.extend(upward.map(|other| format!("{} imports {other}", module.file)));
        }
        found.dedup();
        found
    }

    /// The modules that import themselves by way of their siblings. A folder's imports are those of all its files.
    fn in_cycles(&self) -> Vec<Path> {
        let mut siblings: BTreeMap<Path, BTreeSet<Path>> = BTreeMap::new();
        for (own, module) in self.0.iter().filter(|(own, _)| own[0] != "lib") {
            for other in module.imports.iter().filter_map(|path| self.definer(path)) {
                if let Some(depth) = own.iter().zip(&other).position(|(one, other)| one != other) {
                    siblings.entry(own[..=depth].to_vec()).or_default().insert(other[..=depth].to_vec());
                }
            }
        }
        let reaches_itself = |start: &&Path| {
            let mut reached = BTreeSet::new();
            let mut next = vec![*start];
            while let Some(module) = next.pop() {
                next.extend(
                    siblings.get(module).into_iter().flatten().filter(|other| reached.insert(*other)),
                );
            }
            reached.contains(start)
        };
        siblings.keys().filter(reaches_itself).cloned().collect()
    }
}

#[test]
fn the_import_parser_sees_plain_and_grouped_paths() {
    let found = |code| Vec::from_iter(paths(code).iter().map(|path| path.join("::")));
    assert_eq!(found("crate::{a::{self, x as y,}, b};"), ["crate::a", "crate::a::x", "crate::b"]);
    assert_eq!(found("super::c::f(1)"), ["super::c::f"]);
}

#[test]
fn imports_between_top_level_modules_go_downward() {
    let upward = LAYERS.iter().flat_map(|(src, layers)| {
        Crate::read(src).upward(&[], &Vec::from_iter(layers.iter().map(|layer| layer.split(' ').collect())))
    });
    none(upward.collect(), "imports that go up or sideways");
}

#[test]
fn imports_within_the_large_folders_go_downward() {
    let mut found = Vec::new();
    for folder in WITH_FLOORS {
        let own = [format!("{folder}/lib.rs"), format!("{folder}/mod.rs"), format!("{folder}.rs")]
            .iter()
            .flat_map(|file| sources(file))
            .next();
        let text = own.expect("the folder's own file").text;
        let Some((_, list)) = text.split_once("//! # Floors\n") else {
            found.push(format!("{folder} lists no floors"));
            continue;
        };
        let lines = list.lines().map_while(|line| line.strip_prefix("//!"));
        let items = lines.filter_map(|line| {
            line.trim_start().split_once(". `").filter(|(number, _)| number.parse::<u8>().is_ok())
        });
        let floors = items
            .map(|(_, item)| item.split(':').next().expect("a first part").split('`').step_by(2).collect());
        let (src, path) = folder.split_once("/src").expect("a folder of a crate");
        let path: Path = path.split('/').skip(1).map(String::from).collect();
        found.extend(Crate::read(&format!("{src}/src")).upward(&path, &Vec::from_iter(floors)));
    }
    none(found, "imports that go up or sideways");
}

#[test]
fn modules_import_each_other_only_in_the_listed_folders() {
    let mut found = Vec::new();
    for package in packages(&["proxy", "tc-server", "undo-log"]) {
        let src = format!("{package}/src");
        let modules = Crate::read(&src).in_cycles();
        found.extend(modules.iter().map(|module| format!("{src}/{}", module.join("/"))));
    }
    found.retain(|module| !module.rsplit_once('/').is_some_and(|(folder, _)| WITH_CYCLES.contains(&folder)));
    none(found, "modules in a cycle of imports");
}
