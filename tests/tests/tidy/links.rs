//! Every link in a Markdown file, and every page that a program's text names, leads to a file and a heading that exist.

use super::{collect, none, root};
use std::path::Path;

const FOLDERS: [&str; 9] =
    [".ci", ".github", "clients", "docs", "examples", "proxy", "tc-server", "tests", "undo-log"];

/// The project's files with one of these extensions, relative to its root.
fn files(extensions: &[&str]) -> Vec<String> {
    let mut found = ["README.md", "CHANGELOG.md", "Cargo.toml"].map(|file| root().join(file)).to_vec();
    for folder in FOLDERS {
        collect(&root().join(folder), &mut found);
    }
    found.retain(|path| extensions.iter().any(|wanted| path.extension() == Some(wanted.as_ref())));
    found
        .iter()
        .map(|path| path.strip_prefix(root()).expect("below the root").display().to_string())
        .collect()
}

/// The lines of a page outside its code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").step_by(2).flat_map(str::lines)
}

/// The anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn has_heading(page: &Path, wanted: &str) -> bool {
    let Ok(text) = std::fs::read_to_string(page) else { return false };
    prose(&text).any(|line| line.starts_with('#') && anchor(line.trim_start_matches('#')) == wanted)
}

/// Whether `link` leads somewhere from the file `from`.
fn exists(from: &Path, link: &str) -> bool {
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    if heading.is_empty() { target.exists() } else { has_heading(&target, heading) }
}

#[test]
fn links_in_pages_lead_somewhere() {
    let mut broken = Vec::new();
    for page in files(&["md"]) {
        let path = root().join(&page);
        let text = std::fs::read_to_string(&path).expect("a page");
        let links = prose(&text).flat_map(|line| line.split("](").skip(1));
        let links =
            links.filter_map(|rest| Some(rest.split_once(')')?.0)).filter(|link| !link.contains("://"));
        broken.extend(links.filter(|link| !exists(&path, link)).map(|link| format!("{page}: {link}")));
    }
    none(broken, "broken links");
}

#[test]
fn pages_that_errors_alerts_and_comments_name_exist() {
    let mut broken = Vec::new();
    for file in files(&["rs", "js", "toml", "yml", "yaml", "service"]) {
        let text = std::fs::read_to_string(root().join(&file)).expect("a text file");
        for (at, _) in text.match_indices("docs/") {
            let mut words = text[at..].split(|c: char| !c.is_ascii_alphanumeric() && !"/-_.#".contains(c));
            let link = words.next().unwrap_or_default().trim_end_matches('.');
            if link.contains(".md") && !exists(&root().join("README.md"), link) {
                broken.push(format!("{file}: {link}"));
            }
        }
    }
    none(broken, "pages that do not exist");
}

#[test]
fn the_contents_list_every_page_of_the_manual() {
    let contents = std::fs::read_to_string(root().join("docs/README.md")).expect("the contents");
    let is_listed = |page: &str| page == "README.md" || contents.contains(&format!("]({page})"));
    let missing = files(&["md"])
        .into_iter()
        .filter(|page| page.strip_prefix("docs/").is_some_and(|page| !is_listed(page)));
    none(missing.collect(), "pages that the contents do not list");
}
