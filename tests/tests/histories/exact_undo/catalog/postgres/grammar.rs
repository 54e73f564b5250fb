//! What a PostgreSQL database offers: its types with some values of each, its index methods and its settings.

use rand::prelude::*;
use tokio_postgres::Client;

/// Texts of which each type accepts some.
const CANDIDATES: [&str; 66] = [
    "",
    "a",
    "A ",
    "it's",
    "a\\b",
    "0",
    "1",
    "2",
    "-1",
    "1.50",
    "-0",
    "1e-45",
    "0.1",
    "9007199254740993",
    "NaN",
    "-Infinity",
    "t",
    "f",
    "2025-03-01",
    "2025-03-30 02:30:00.999999",
    "2025-10-26 02:30:00+01",
    "0044-03-15 BC",
    "infinity",
    "24:00:00",
    "10:00:03.6+05:45",
    "1 mon -1 day 25:00:00.1",
    "123e4567-e89b-12d3-a456-426655440000",
    "10.0.0.1/8",
    "10.0.0.0/8",
    "::ffff:10.0.0.1",
    "08:00:2b:01:02:03",
    "101",
    "\\x00ff",
    "(1,2)",
    "(0.1,-0)",
    "[(0,0),(1,1)]",
    "((0,0),(1,1),(1,0))",
    "<(1,2),3>",
    "{1,2,3}",
    "0/16B3748",
    "10:20:10,14",
    "1 2",
    "{\"a\": 1.50, \"a\": [2e0, null]}",
    "null",
    "$.a[*] ? (@ > 1.0)",
    "<a/>",
    "<?xml version=\"1.0\" encoding=\"latin1\"?><a/>",
    "<?xml version=\"1.0\"?><b> </b>",
    "'fat':2A,3 'cat':1",
    "fat & !cat",
    "a=>1, b=>NULL",
    "top.science",
    "*.a|b.*",
    "empty",
    "[1,3)",
    "(1.0,2.50]",
    "[2025-03-01,)",
    "{}",
    "{[1,3),[5,7)}",
    "{[2025-03-01,2025-03-02)}",
    "pg_class",
    "english",
    "int4",
    "978-0-393-04002-9",
    "1 .. 2",
    "app=r/app",
];

/// A function that returns the candidates which a type accepts.
const ACCEPTED: &str = "CREATE FUNCTION pg_temp.accepted(kind text, candidates text[]) RETURNS SETOF text LANGUAGE plpgsql AS $$ \
    DECLARE one text; BEGIN FOREACH one IN ARRAY candidates LOOP \
    BEGIN EXECUTE format('SELECT (%L::%s)::text', one, kind); RETURN NEXT one; EXCEPTION WHEN OTHERS THEN NULL; END; \
    END LOOP; END $$";

/// A function that returns characters of the database's encoding. Those come first that UTF-8 does not give back.
const CHARACTERS: &str = "CREATE FUNCTION pg_temp.characters() RETURNS TABLE (code text, is_kept bool) LANGUAGE plpgsql AS $$ \
    DECLARE own name = getdatabaseencoding(); BEGIN \
    FOR code IN SELECT to_hex(n) FROM generate_series(128, CASE WHEN own ~ '^EUC' THEN 65535 ELSE 255 END) n \
      WHERE n < 256 OR n > 41376 AND n % 256 > 160 UNION ALL VALUES ('e88cb6'), ('f09f9880') LOOP \
    BEGIN is_kept = convert(convert(decode(code, 'hex'), own, 'UTF8'), 'UTF8', own) = decode(code, 'hex'); RETURN NEXT; \
    EXCEPTION WHEN OTHERS THEN NULL; END; END LOOP; END $$";

/// The types that a column can have, apart from arrays and the row types of tables.
const TYPES: &str = "SELECT format_type(oid, NULL) FROM pg_type WHERE typtype IN ('b', 'e', 'r', 'm') AND typarray <> 0 ORDER BY 1";

/// The settings that a user may choose, and that say how values are read, shown or compared. Each comes with another value.
const SETTINGS: &str = "SELECT name, value FROM pg_settings, unnest(coalesce(enumvals, '{on,off}')) value \
    WHERE context = 'user' AND vartype IN ('bool', 'enum') AND value <> setting \
    AND category ~ 'Locale and Formatting|Statement Behavior|Compatibility' \
    AND name !~ '^transaction_|read_only|_encoding|exit_on_error|backslash_quote|standard_conforming_strings' \
    UNION ALL VALUES ('TimeZone', 'Asia/Kathmandu'), ('TimeZone', 'Europe/Berlin'), ('DateStyle', 'SQL, YMD'), \
      ('extra_float_digits', '-3'), ('default_text_search_config', 'simple') ORDER BY 1, 2";

/// A type, with some of its values as SQL.
#[derive(Clone)]
pub(super) struct Kind {
    pub name: String,
    pub values: Vec<String>,
}

pub(super) struct Grammar {
    types: Vec<String>,
    /// Texts in the database's encoding, as SQL.
    texts: Vec<String>,
    pub index_methods: Vec<String>,
    /// The name and the value of each.
    pub settings: Vec<(String, String)>,
}

pub(super) async fn column(client: &Client, query: &str) -> Vec<String> {
    client.query(query, &[]).await.expect(query).iter().map(|row| row.get(0)).collect()
}

impl Grammar {
    /// Also installs some of the server's extensions.
    pub(super) async fn read(admin: &Client, rng: &mut StdRng) -> Self {
        let available = column(
            admin,
            "SELECT DISTINCT name::text FROM pg_available_extension_versions WHERE trusted ORDER BY 1",
        )
        .await;
        let chosen = Vec::from_iter(available.choose_multiple(rng, 5).map(String::as_str));
        for extension in chosen.into_iter().chain(["amcheck", "bloom"]) {
            // One that cannot be installed adds no types. Without amcheck, the check of the indexes fails.
            let _ = admin.batch_execute(&format!("CREATE EXTENSION \"{extension}\" CASCADE")).await;
        }
        admin
            .batch_execute(&format!("{ACCEPTED}; {CHARACTERS}; CREATE TYPE mood AS ENUM ('a', 'A ', '1')"))
            .await
            .unwrap();
        let characters = "SELECT format('convert_from(decode(%L, ''hex''), getdatabaseencoding())', code) FROM pg_temp.characters() \
             ORDER BY is_kept, md5(code) LIMIT 5";
        let mut texts = column(admin, characters).await;
        // This one cannot be compressed to the size of an entry of a B-tree.
        texts.push("(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 200) n)".to_owned());
        let settings = admin.query(SETTINGS, &[]).await.unwrap();
        Self {
            types: column(admin, TYPES).await,
            texts,
            index_methods: column(admin, "SELECT amname::text FROM pg_am WHERE amtype = 'i' ORDER BY 1")
                .await,
            settings: settings.iter().map(|row| (row.get(0), row.get(1))).collect(),
        }
    }

    pub(super) fn type_name(&self, rng: &mut StdRng) -> &str {
        self.types.choose(rng).unwrap()
    }

    /// A random type that is neither an array nor a composite.
    pub(super) async fn scalar(&self, admin: &Client, rng: &mut StdRng) -> Kind {
        loop {
            let usual =
                ["text", "text", "varchar(5)", "char(3)", "numeric(5,1)", "timestamptz(0)", "integer"];
            let name = if rng.random_bool(0.3) { usual.choose(rng).unwrap() } else { self.type_name(rng) };
            let query = "SELECT format('%L::%s', one, $1::text) FROM pg_temp.accepted($1, $2) one";
            let rows = admin.query(query, &[&name, &&CANDIDATES[..]]).await.unwrap();
            let accepted = Vec::from_iter(rows.iter().map(|row| row.get::<_, String>(0)));
            let mut values = Vec::from_iter(accepted.choose_multiple(rng, 5).cloned());
            if name == "text" {
                values.extend(self.texts.iter().cloned());
            }
            if !values.is_empty() {
                return Kind { name: name.to_owned(), values };
            }
        }
    }
}
