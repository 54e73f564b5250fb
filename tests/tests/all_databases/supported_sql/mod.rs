//! Generates `tests/supported-sql.md`. Every row of that page runs on real servers, and the page in the repository must
//! match the outcomes.
//!
//! `rows` lists the statements, `play` runs one row and classifies it, `mysql` and `postgres` connect to the servers,
//! and `page` renders the result. With `ATONE_WRITE=1` the test rewrites the page.

mod mysql;
mod outcome;
mod page;
mod play;
mod postgres;
mod rows;
mod servers;

use atone_tests::servers::Kind;
use atone_tests::servers::binaries::workspace;
use outcome::Outcome;
use play::play_all;
use rows::{Form, Section};
use servers::Servers;

const MATRIX: &str = "tests/supported-sql.md";

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "full tier"]
async fn the_page_matches_the_servers() {
    let servers = Servers::start().await.expect("the servers start");
    let (mysql, postgres) = (rows::mysql(), rows::postgres());
    let outcomes = tokio::join!(
        play_all(mysql::Server::new(&servers, Kind::MySql).await, &mysql),
        play_all(mysql::Server::new(&servers, Kind::Maria).await, &mysql),
        play_all(postgres::Server::new(&servers, Kind::Pg15).await, &postgres),
        play_all(postgres::Server::new(&servers, Kind::Pg18).await, &postgres),
    );
    let [mysql_9, maria] = [("MySQL 9", outcomes.0), ("MariaDB", outcomes.1)];
    let [fifteen, eighteen] = [("PostgreSQL 15", outcomes.2), ("PostgreSQL 18", outcomes.3)];
    let all = [(&mysql, &mysql_9), (&mysql, &maria), (&postgres, &fifteen), (&postgres, &eighteen)];
    let wrong = all.iter().flat_map(|(sections, (server, outcomes))| wrong_ones(sections, server, outcomes));
    let rejected_by_both = [
        rejected_by_both(&mysql, [&mysql_9.1, &maria.1]),
        rejected_by_both(&postgres, [&fifteen.1, &eighteen.1]),
    ];
    let wrong: Vec<String> = wrong.chain(rejected_by_both.concat()).collect();
    assert!(wrong.is_empty(), "{} outcomes are wrong:\n\n{}", wrong.len(), wrong.join("\n\n"));
    let page = page::render(&[(&mysql, [mysql_9, maria]), (&postgres, [fifteen, eighteen])]);
    compare(MATRIX, &page);
}

/// Outcomes that are neither captured, refused nor relayed.
fn wrong_ones(sections: &[Section], server: &str, outcomes: &[Vec<Outcome>]) -> Vec<String> {
    let rows = sections.iter().flat_map(|section| &section.rows).zip(outcomes);
    let wrong = rows.flat_map(|(row, outcomes)| {
        outcomes.iter().filter_map(move |outcome| match outcome {
            Outcome::Wrong(what) => {
                Some(format!("{server}: {}\n  {}\n  {what}", row.title, row.inside.join("\n  ")))
            }
            _ => None,
        })
    });
    wrong.collect()
}

/// Statements that neither server accepts, which means that the row has a mistake.
fn rejected_by_both(sections: &[Section], servers: [&Vec<Vec<Outcome>>; 2]) -> Vec<String> {
    let rows = sections.iter().flat_map(|section| section.rows.iter().map(|row| (section.form, row)));
    let rows = rows.zip(servers[0].iter().zip(servers[1]));
    let mistaken = rows.filter_map(|((form, row), (first, second))| {
        let ([Outcome::Absent(first)], [Outcome::Absent(second)]) = (&first[..], &second[..]) else {
            return None;
        };
        let text = format!("{}: no server accepts it:\n  {first}\n  {second}", row.title);
        (form == Form::Statements).then_some(text)
    });
    mistaken.collect()
}

/// Compares the page with the one in the repository, or rewrites that with `ATONE_WRITE`.
fn compare(file: &str, page: &str) {
    let path = workspace().join(file);
    if std::env::var_os("ATONE_WRITE").is_some() {
        std::fs::write(&path, page).expect("the page can be written");
        return;
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    let (lines, wanted): (Vec<&str>, Vec<&str>) = (written.lines().collect(), page.lines().collect());
    let other = |from: &[&str], than: &[&str], mark: &str| -> Vec<String> {
        from.iter().filter(|line| !than.contains(line)).map(|line| format!("{mark} {line}")).collect()
    };
    let differences = [other(&lines, &wanted, "-"), other(&wanted, &lines, "+")].concat();
    assert!(
        written == page,
        "{file} (-) differs from the results (+); `ATONE_WRITE=1 cargo test --test all_databases supported_sql -- --include-ignored` rewrites it:\n{}",
        differences.join("\n")
    );
}
