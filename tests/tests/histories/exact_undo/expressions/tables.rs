//! Generates a table, the zones of its first author and its writer, and its writes.

use super::super::values::one_of;
use super::features::{EXPRESSIONS, Feature, Support, TRIGGERS};
use atone_tests::servers::Kind;
use rand::prelude::*;

/// Local times in winter, close to midnight.
const WINTER: &str = "'2024-01-15 00:30' | '2024-01-15 06:30' | '2024-11-30 23:30' | NULL";
/// The last is in the hour that occurs twice in Berlin.
const SUMMER: &str = "'2024-07-01 00:30' | '2024-07-01 23:30' | '2024-10-27 02:30'";
const NAMES: &str = "'Zoë' | 'Ann' | 'Córdoba' | NULL";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Times {
    Ordinary,
    /// Some rows have the second 02:30 of Berlin's autumn night, and all times have its offset.
    RepeatedHourAndWinter,
    RepeatedHourAndSummer,
}

pub(crate) struct Table {
    pub name: String,
    kind: Kind,
    features: Vec<&'static Feature>,
    has_key: bool,
    cascades: bool,
    times: Times,
    has_one_zone: bool,
    /// The writer's zone.
    zone: &'static str,
    /// The statements that create and fill it.
    pub definition: Vec<String>,
    /// The statement that gives a session the writer's settings.
    pub settings: String,
}

pub(crate) fn choose_zone(rng: &mut StdRng, kind: Kind) -> &'static str {
    let zones = if kind.is_postgres() {
        "'UTC' | 'Asia/Shanghai' | 'Etc/GMT+5' | 'Europe/Berlin' | 'Europe/Berlin'"
    } else {
        "'+00:00' | '+08:00' | '-05:00' | '+05:45' | 'Test/Berlin' | 'Test/Berlin'"
    };
    one_of(rng, zones)
}

fn set_zone(kind: Kind, zone: &str) -> String {
    format!("SET {} = {zone}", if kind.is_postgres() { "TimeZone" } else { "time_zone" })
}

impl Table {
    pub(crate) fn generate(rng: &mut StdRng, kind: Kind, number: usize, server_zone: &'static str) -> Self {
        let of_server =
            |all: &'static [Feature]| all.iter().filter(move |feature| feature.servers.contains(&kind));
        let count = rng.random_range(0..=3);
        let mut features = of_server(EXPRESSIONS).choose_multiple(rng, count);
        let has_triggers = rng.random_bool(if kind.is_postgres() { 0.15 } else { 0.35 });
        features.extend(of_server(TRIGGERS).choose(rng).filter(|_| has_triggers));

        let own_zone = rng.random_bool(0.6).then(|| choose_zone(rng, kind));
        let writer = own_zone.unwrap_or(server_zone);
        // A copy is restored from its row, so it must be what the writer's triggers would make of that.
        let needs_one_zone = features
            .iter()
            .any(|one| matches!(one.support, Support::IndexInOneZone | Support::WithoutCascade));
        let author = if needs_one_zone || rng.random_bool(0.7) { writer } else { choose_zone(rng, kind) };
        let all_times = [Times::Ordinary, Times::RepeatedHourAndWinter, Times::RepeatedHourAndSummer];
        let mut table = Self {
            name: format!("t{number}"),
            kind,
            features,
            has_key: has_triggers || rng.random_bool(0.9),
            cascades: rng.random_bool(0.3),
            times: if author.contains("Berlin") { *all_times.choose(rng).unwrap() } else { Times::Ordinary },
            has_one_zone: author == writer,
            zone: writer,
            definition: Vec::new(),
            settings: set_zone(kind, own_zone.unwrap_or("DEFAULT")),
        };
        if kind.is_postgres() {
            let style = one_of(rng, "ISO | German");
            table.settings += &format!(
                "; SET DateStyle = {style}; SET app.most = 99; SET search_path = shop, public, open"
            );
        }
        table.define(rng, author);
        table
    }

    fn define(&mut self, rng: &mut StdRng, author: &str) {
        let key = if self.has_key { "PRIMARY KEY" } else { "" };
        let instant = if self.kind.is_postgres() {
            "timestamptz"
        } else {
            one_of(rng, "TIMESTAMP NULL | TIMESTAMP(3) NULL")
        };
        let link = if self.cascades {
            ", FOREIGN KEY (parent) REFERENCES #_parent (id) ON DELETE CASCADE"
        } else {
            ""
        };
        let mut script = format!(
            "{};; {};; CREATE TABLE #_parent (id INT PRIMARY KEY);; INSERT INTO #_parent VALUES (1), (2), (3);; \
            CREATE TABLE #_copy (id INT PRIMARY KEY, n INT, day DATE);; CREATE TABLE #_sum (id INT PRIMARY KEY, n INT);; \
            INSERT INTO #_sum VALUES (1, 0), (2, 0), (3, 0);; CREATE TABLE # (id INT {key}, parent INT, n INT NOT NULL, name VARCHAR(20), \
            made INT, paid {instant}, ordered DATE DEFAULT '2024-01-15'{link})",
            self.settings,
            set_zone(self.kind, author)
        );
        for feature in &self.features {
            script += &format!(";; {}", one_of(rng, feature.definition));
        }
        for id in 1..=6 {
            let mut paid = self.time(rng);
            if id > 4 && self.times != Times::Ordinary {
                // Only a fixed offset can name that instant.
                script += &format!(
                    ";; {}",
                    set_zone(self.kind, if self.kind.is_postgres() { "'Etc/GMT-1'" } else { "'+01:00'" })
                );
                paid = "'2024-10-27 02:30'";
            }
            script += &format!(
                ";; INSERT INTO # (id, parent, n, name, paid) VALUES ({id}, {}, {id}, {}, {paid})",
                id % 3 + 1,
                one_of(rng, NAMES)
            );
        }
        for event in ["INSERT", "UPDATE", "DELETE"] {
            script = script.replace(
                &format!(";; ON {event}"),
                &format!(";; CREATE TRIGGER #_{event} AFTER {event} ON # FOR EACH ROW"),
            );
        }
        self.definition = script.replace('#', &self.name).split(";; ").map(str::to_owned).collect();
    }

    fn time(&self, rng: &mut StdRng) -> &'static str {
        let season = if self.times == Times::RepeatedHourAndWinter || rng.random() { WINTER } else { SUMMER };
        one_of(rng, season)
    }

    pub(crate) fn write(&self, rng: &mut StdRng) -> String {
        let rows = format!("id {} {}", one_of(rng, "= | = | >"), rng.random_range(1..=7));
        let new_id = rng.random_range(7..=30);
        let n = rng.random_range(1..=9);
        let parent = rng.random_range(1..=3);
        let name = one_of(rng, NAMES);
        let paid = self.time(rng);
        let write = match rng.random_range(0..10) {
            0 | 1 => format!(
                "INSERT INTO # (id, parent, n, name, paid) VALUES ({new_id}, {parent}, {n}, {name}, {paid})"
            ),
            2 | 3 => format!("UPDATE # SET paid = {paid} WHERE {rows}"),
            4 => format!("UPDATE # SET name = {name} WHERE {rows}"),
            5 => format!("UPDATE # SET n = n + {n}, parent = {parent} WHERE {rows}"),
            6 => format!("UPDATE # SET id = {new_id} WHERE id = {n}"),
            7 if self.cascades => format!("DELETE FROM #_parent WHERE id = {parent}"),
            _ => format!("DELETE FROM # WHERE {rows}"),
        };
        write.replace('#', &self.name)
    }

    /// The queries that read all its tables, and through each index.
    pub(crate) fn reads(&self) -> Vec<String> {
        let instant =
            if self.kind.is_postgres() { "extract(epoch FROM paid)" } else { "UNIX_TIMESTAMP(paid)" };
        let own = format!("SELECT #.*, {instant} FROM #");
        let tables = [&*own, "SELECT * FROM #_parent", "SELECT * FROM #_copy", "SELECT * FROM #_sum"];
        let indexes = self.features.iter().map(|feature| feature.read).filter(|read| !read.is_empty());
        tables.into_iter().chain(indexes).map(|query| query.replace('#', &self.name)).collect()
    }

    /// Whether the manual promises that no write is refused.
    pub(crate) fn is_supported(&self) -> bool {
        let offset_fits = self.kind.is_postgres() || self.times != Times::RepeatedHourAndSummer;
        let is_ordinary = self.has_one_zone && self.times == Times::Ordinary;
        self.features.iter().all(|feature| match feature.support {
            Support::Always => true,
            // The tests' servers have UTC as their system's zone.
            Support::IndexInOneZone if self.kind == Kind::Maria => self.zone == "'+00:00'",
            Support::InOneZone | Support::IndexInOneZone => self.has_one_zone && offset_fits,
            Support::OutsideRepeatedHour => is_ordinary,
            Support::WithoutCascade => is_ordinary && !self.cascades,
            Support::Never => false,
        })
    }
}
