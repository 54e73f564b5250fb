//! The two tables of a seed, with random types, collations and session settings.
//!
//! Both have the columns `id`, `k`, `u`, `n`, `c` and `d`. The last two have random types. The values of a type lie close together, so
//! that a comparison which converts them gives another result than one which does not.

use super::client::{Client, Sql};
use atone_tests::servers::Kind;
use rand::{Rng, rngs::StdRng, seq::IndexedRandom};

pub(super) const ROWS: u32 = 4;

/// A type, and literals for it. The server rejects some, and those serve only in conditions.
type Type = (&'static str, &'static [&'static str]);

const SMALL: &[&str] = &["0", "1", "2", "-1", "'1'", "1.5", "127", "300", "TRUE", "'2x'"];
const LARGE: &[&str] =
    &["9007199254740992", "9007199254740993", "'9007199254740993'", "9007199254740993e0", "1", "1743489000"];
const FRACTIONS: &[&str] = &["19.99", "19.990", "20", "'19.99'", "0.1", "19.994", "-0.0"];
const TEXTS: &[&str] = &[
    "'ann'", "'Ann'", "'ann '", "'änn'", "'ss'", "'ß'", "'ch'", "'i'", "'I'", "'01'", "1", "''", "'a-n'",
    "'it''s'",
];
const TIMES: &[&str] = &[
    "'2025-04-01'",
    "'2025-04-01 06:30:00'",
    "'2025-03-31 23:30:00.6'",
    "'2025-04-02'",
    "'2025-04-01 06:30:00+05:45'",
    "'2025-04-01T00:45Z'",
    "'0000-00-00'",
    "20250401",
];
const UUIDS: &[&str] = &[
    "'123e4567-e89b-12d3-a456-426655440000'",
    "'123E4567-E89B-12D3-A456-426655440001'",
    "'123e4567e89b12d3a456426655440001'",
];
const DOCUMENTS: &[&str] = &["'1'", "'1.0'", "'[1]'", "'[ 1 ]'", "'null'"];

const MYSQL_TYPES: [Type; 29] = [
    ("TINYINT", SMALL),
    ("INT", SMALL),
    ("INT UNSIGNED", SMALL),
    ("INT(4) ZEROFILL", SMALL),
    ("BOOLEAN", SMALL),
    ("BIGINT", LARGE),
    ("BIGINT UNSIGNED", LARGE),
    ("DECIMAL(8, 2)", FRACTIONS),
    ("FLOAT(8, 2)", FRACTIONS),
    ("DOUBLE", FRACTIONS),
    ("BIT(2)", &["1", "0", "0x01", "b'10'", "'1'"]),
    ("YEAR", &["2025", "25", "'0'", "0"]),
    ("VARCHAR(9) %", TEXTS),
    ("VARCHAR(9) %", TEXTS),
    ("VARCHAR(9)", TEXTS),
    ("CHAR(3) %", TEXTS),
    ("TEXT %", TEXTS),
    ("CHAR(36) %", UUIDS),
    ("BINARY(4)", &["'ann'", "0x616e6e00", "'Ann'", "'ann '", "0"]),
    ("VARBINARY(9)", TEXTS),
    ("ENUM('yes', 'no', '1')", &["'yes'", "'NO'", "1", "'1'", "TRUE", "3"]),
    ("SET('a', 'b')", &["'a'", "'a,b'", "'b,a'", "3", "''"]),
    ("DATE", TIMES),
    ("DATETIME NOT NULL", TIMES),
    ("DATETIME(3)", TIMES),
    ("TIMESTAMP NULL", TIMES),
    ("TIME", &["'06:30:00'", "'6:30'", "63000", "'06:30:00.4'"]),
    ("JSON", DOCUMENTS),
    ("UUID", UUIDS),
];

const POSTGRES_TYPES: [Type; 23] = [
    ("smallint", SMALL),
    ("integer", SMALL),
    ("bigint", LARGE),
    ("boolean", &["true", "false", "'t'", "'no'", "'1'"]),
    ("numeric(8, 2)", FRACTIONS),
    ("real", FRACTIONS),
    ("double precision", FRACTIONS),
    ("text", TEXTS),
    ("text %", TEXTS),
    ("text COLLATE insensitive", TEXTS),
    ("varchar(3) %", TEXTS),
    ("char(4)", TEXTS),
    ("name", TEXTS),
    ("bytea", &["'ann'", "'\\x616e6e'", "'\\x00'", "''"]),
    ("uuid", UUIDS),
    ("date", TIMES),
    ("timestamp(0)", TIMES),
    ("timestamptz", TIMES),
    ("interval", &["'1 day'", "'24 hours'", "'1 mon'"]),
    ("jsonb", DOCUMENTS),
    ("mood", &["'good'", "'bad'"]),
    ("amount", SMALL),
    ("inet", &["'10.0.0.1'", "'10.0.0.1/32'", "'10.0.0.1/8'"]),
];

const POSTGRES_TYPE_DEFINITIONS: [&str; 3] = [
    "CREATE TYPE mood AS ENUM ('good', 'bad')",
    "CREATE DOMAIN amount AS integer",
    "CREATE COLLATION insensitive (provider = icu, locale = 'und-u-ks-level1', deterministic = false)",
];

/// A column of a random type.
pub(super) struct Column {
    pub name: &'static str,
    /// The type without its constraints.
    pub declared: String,
    /// The literals that it can store.
    pub stored: Vec<&'static str>,
    pub literals: &'static [&'static str],
}

pub(super) struct Tables {
    pub is_postgres: bool,
    pub is_mariadb: bool,
    pub columns: [Column; 2],
    /// The names under which statements may use rows of `a`: its own, and those of its partitions or children.
    pub names_of_a: Vec<&'static str>,
    /// The columns of the primary key of `a`.
    pub key: &'static str,
    pub definitions: Vec<String>,
    /// The statements that give the tables their first rows.
    pub reset: Vec<String>,
    /// The statements that prepare an application's session.
    pub settings: Vec<String>,
    pub dump: Vec<String>,
}

impl Column {
    /// Tries types until the server takes one.
    async fn random(
        name: &'static str,
        rng: &mut StdRng,
        owner: &mut Client,
        collations: &[String],
    ) -> (Self, String) {
        let types = if owner.kind.is_postgres() { &POSTGRES_TYPES[..] } else { &MYSQL_TYPES[..] };
        loop {
            let (spelling, literals) = *types.choose(rng).unwrap();
            let usual = collations.iter().filter(|name| name.starts_with("utf8mb4") && name.len() < 20);
            let collation = match rng.random_bool(0.5) {
                true => Vec::from_iter(usual).choose(rng).copied().or(collations.first()),
                false => collations.choose(rng),
            };
            let definition = spelling.replace('%', &format!("COLLATE {}", collation.unwrap()));
            if owner
                .send(&Sql::text(&format!("CREATE TEMPORARY TABLE probe (c {definition})")), None)
                .await
                .is_err()
            {
                continue;
            }
            let mut stored = Vec::new();
            for literal in literals {
                let inserted =
                    owner.send(&Sql::text(&format!("INSERT INTO probe VALUES ({literal})")), None).await;
                stored.extend(inserted.ok().map(|_| *literal));
            }
            owner.must("DROP TABLE probe").await;
            let mut stored = Vec::from_iter(stored.choose_multiple(rng, 4).copied());
            if !stored.is_empty() {
                stored.extend((!definition.contains("NOT NULL")).then_some("NULL"));
                let declared = definition.replace(" NOT NULL", "").replace(" NULL", "");
                return (Self { name, declared, stored, literals }, definition);
            }
        }
    }
}

impl Tables {
    pub(super) async fn create(rng: &mut StdRng, owner: &mut Client) -> Self {
        let is_postgres = owner.kind.is_postgres();
        let settings = settings(rng, is_postgres);
        let mut definitions = Vec::from_iter(
            POSTGRES_TYPE_DEFINITIONS.iter().filter(|_| is_postgres).map(|sql| (*sql).to_owned()),
        );
        for sql in settings.iter().chain(&definitions) {
            // A server without ICU has no such collation, and the type is then not chosen.
            let _ = owner.send(&Sql::text(sql), None).await;
        }
        let collations = match is_postgres {
            true => "SELECT quote_ident(collname) FROM pg_collation WHERE collencoding IN (-1, 6) ORDER BY 1",
            false => {
                "SELECT COLLATION_NAME FROM information_schema.COLLATIONS WHERE CHARACTER_SET_NAME IS NOT NULL ORDER BY 1"
            }
        };
        let collations = owner.must(collations).await.concat();
        let (c, type_of_c) = Column::random("c", rng, owner, &collations).await;
        let (d, type_of_d) = Column::random("d", rng, owner, &collations).await;

        // `u` is unique, or else only another number.
        let columns = format!("id INT NOT NULL, k INT NOT NULL, u INT, n INT, c {type_of_c}, d {type_of_d}");
        let (names_of_a, key, of_a) = match rng.random_range(0..8) {
            0 | 1 if is_postgres => (
                vec!["a", "a", "a_low", "a_high"],
                "id, k",
                vec![
                    format!("CREATE TABLE a ({columns}, PRIMARY KEY (id, k)) PARTITION BY RANGE (k)"),
                    "CREATE TABLE a_low PARTITION OF a FOR VALUES FROM (MINVALUE) TO (2)".to_owned(),
                    "CREATE TABLE a_high PARTITION OF a DEFAULT".to_owned(),
                ],
            ),
            2 if is_postgres => (
                vec!["a", "a", "a_heir"],
                "id",
                vec![
                    format!("CREATE TABLE a ({columns}, PRIMARY KEY (id))"),
                    "CREATE TABLE a_heir (PRIMARY KEY (id)) INHERITS (a)".to_owned(),
                ],
            ),
            0 => (
                vec!["a"],
                "id, k",
                vec![format!(
                    "CREATE TABLE a ({columns}, PRIMARY KEY (id, k)) PARTITION BY HASH (k) PARTITIONS 2"
                )],
            ),
            3 => (
                vec!["a"],
                "id",
                vec![
                    format!("CREATE TABLE a ({columns}, PRIMARY KEY (id))"),
                    "CREATE INDEX by_k ON a (k)".to_owned(),
                ],
            ),
            _ => (vec!["a"], "id", vec![format!("CREATE TABLE a ({columns}, PRIMARY KEY (id), UNIQUE (u))")]),
        };
        for sql in of_a.into_iter().chain([format!("CREATE TABLE b ({columns}, PRIMARY KEY (id))")]) {
            owner.must(&sql).await;
            definitions.push(sql);
        }

        let dump = ["a", "b"]
            .map(|table| format!("SELECT '{table}', id, k, u, n FROM {table} ORDER BY id, k, n"))
            .into();
        let mut tables = Self {
            is_postgres,
            is_mariadb: owner.kind == Kind::Maria,
            columns: [c, d],
            names_of_a,
            key,
            definitions,
            reset: Vec::new(),
            settings,
            dump,
        };
        for table in ["a", "b"] {
            tables.reset.push(format!("DELETE FROM {table}"));
            let rows =
                Vec::from_iter((1..=ROWS).map(|id| format!("({})", tables.row(rng, id, id).join(", "))));
            let heir = if table == "a" && tables.names_of_a.contains(&"a_heir") { "a_heir" } else { table };
            for (name, rows) in [table, heir].into_iter().zip(rows.chunks(ROWS as usize / 2)) {
                tables.reset.push(format!("INSERT INTO {name} VALUES {}", rows.join(", ")));
            }
        }
        tables
    }

    /// The values of a new row.
    pub(super) fn row(&self, rng: &mut StdRng, id: u32, unique: u32) -> Vec<String> {
        let numbers =
            [id, rng.random_range(1..4), unique, rng.random_range(0..3)].map(|number| number.to_string());
        numbers
            .into_iter()
            .chain(self.columns.iter().map(|column| (*column.stored.choose(rng).unwrap()).to_owned()))
            .collect()
    }
}

fn settings(rng: &mut StdRng, is_postgres: bool) -> Vec<String> {
    let choices: [&[&str]; 2] = match is_postgres {
        true => [
            &["SET TIME ZONE 'Asia/Kathmandu'", "SET TIME ZONE 'America/New_York'"],
            &["SET DateStyle = 'ISO, DMY'"],
        ],
        false => [
            &["SET time_zone = '+08:00'", "SET time_zone = '-05:00'"],
            &[
                "SET sql_mode = ''",
                "SET sql_mode = ''",
                "SET sql_mode = DEFAULT",
                "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            ],
        ],
    };
    choices.iter().map(|one| (*one.choose(rng).unwrap()).to_owned()).collect()
}
