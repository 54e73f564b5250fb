//! Column types, and values that the server converts when it stores them.

use atone_tests::servers::Kind;
use mysql_async::Value;
use rand::prelude::*;

/// A column type.
pub(crate) struct Type {
    /// The definitions that share these values, separated by ` | `.
    definitions: &'static str,
    /// The expression that reads the column `#` without loss.
    pub exact: &'static str,
    /// SQL values, separated by ` | `. Several are stored alike, so that a wrong image often equals another row.
    values: &'static str,
}

const NUMBERS: &str = "2 | 3 | -3 | 2.5e0 | 3.5e0 | -2.5e0 | 2e0 | 2.4e0 | 2.5 | -2.5 | -0.4 | -0.001 | -0e0 | 1.005e0 | 1.005 | 0.125e0 \
    | '2.5' | '03' | ' 3' | '25e-1' | '3x' | '' | 300 | TRUE | 0x02 | x'33' | b'11' | 5 / 2 | 5e0 / 2 | 1.2345678901234567e18 \
    | '9007199254740993'";

const STRINGS: &str = "'a' | 'A' | 'a ' | 'a          ' | 'abcdefghijk' | '' | 'é' | '😀' | 'it''s' | 'a\\tb' | 007 | 2.50 | .5 | -0.0 \
    | 2.5e0 | 1e6 | 0.123456789e0 | 1 / 3 | TRUE | x'61' | 0x6100 | _latin1 x'e9' | _binary 'a' | UPPER('a') | TIME '10:00:00'";

const TIMES: &str = "'2024-05-01' | '2024-5-2' | '2024-05-01 10:00:00' | '2024-05-01 10:00:01' | '2024-05-01T10:00:00.5' \
    | '2024-05-01 10:00:00.999999' | '2024-05-01 10:00:00.4999996' | '2024-05-01 23:59:59.9' | '2024-05-01 10:00:00+02:00' \
    | TIMESTAMP '2024-05-01 10:00:00.555555' | TIMESTAMP '2024-05-01 23:59:59.999999' | DATE '2024-05-01' | 20240501 \
    | 20240501100000.5 | '24/05/01' | '2024-10-27 01:30:00' | '2024-10-27 02:30:00' | '2024-10-27 02:59:59.9' \
    | '2024-03-31 02:30:00' | '2024-02-30' | '0000-00-00' | '1960-01-01' | 0";

const TYPES: [Type; 13] = [
    Type {
        definitions: "INT | BIGINT | INT NOT NULL DEFAULT 2 | INT DEFAULT (5e0 / 2)",
        exact: "#",
        values: NUMBERS,
    },
    Type { definitions: "TINYINT | BIGINT UNSIGNED | INT(4) ZEROFILL | YEAR", exact: "#", values: NUMBERS },
    Type {
        definitions: "DECIMAL(6, 2) | DECIMAL(20, 0) | DECIMAL(3, 1) DEFAULT 2.5",
        exact: "#",
        values: NUMBERS,
    },
    Type { definitions: "FLOAT | DOUBLE | FLOAT(6, 2)", exact: "# * 1e0", values: NUMBERS },
    Type { definitions: "BIT(8) | BIT(64) DEFAULT b'11'", exact: "HEX(#)", values: NUMBERS },
    Type {
        definitions: "VARCHAR(8) | CHAR(8) | TEXT | VARCHAR(8) CHARSET latin1 | VARCHAR(8) DEFAULT '😀' | CHAR(8) NOT NULL DEFAULT 'a'",
        exact: "HEX(#)",
        values: STRINGS,
    },
    Type {
        definitions: "BINARY(8) | VARBINARY(8) | VARBINARY(8) DEFAULT 0x6100ff",
        exact: "HEX(#)",
        values: STRINGS,
    },
    Type {
        definitions: "DATETIME | DATETIME(3) | DATE | DATETIME DEFAULT '2024-05-01'",
        exact: "#",
        values: TIMES,
    },
    Type {
        definitions: "TIMESTAMP NULL | TIMESTAMP(3) NULL | TIMESTAMP NULL DEFAULT '2024-05-01 10:00:00'",
        exact: "UNIX_TIMESTAMP(#)",
        values: TIMES,
    },
    Type {
        definitions: "TIME | TIME(2)",
        exact: "#",
        values: "'10:00:00' | '10:00:01' | '10:00:00.555' | '-00:00:00.4' | '10:00' | 100000.5 | '1 10:00:00' | '900:00:00' \
            | TIME '10:00:00.999999' | '2024-05-01 10:00:00'",
    },
    Type {
        definitions: "ENUM('a', 'b') | ENUM('2', '1', 'a') NOT NULL | ENUM('a', 'A', 'b') COLLATE utf8mb4_bin | SET('a', 'b')",
        exact: "# + 0",
        values: "'a' | 'A' | 'b' | 'b ' | 'b,a' | 1 | 2 | '1' | '2' | 1.5e0",
    },
    Type { definitions: "JSON", exact: "#", values: "'[1,2]' | '[1, 2]' | '1.50' | JSON_ARRAY(1, 2)" },
    // Only MariaDB has the last type.
    Type {
        definitions: "UUID",
        exact: "#",
        values: "'123e4567-e89b-12d3-a456-426614174000' | '123E4567-E89B-12D3-A456-426614174000' \
            | '123e4567e89b12d3a456426614174000' | x'123e4567e89b12d3a456426614174001'",
    },
];

/// One of the choices that ` | ` separates.
pub(crate) fn one_of(rng: &mut StdRng, choices: &'static str) -> &'static str {
    choices.split(" | ").choose(rng).unwrap()
}

impl Type {
    pub(crate) fn choose(rng: &mut StdRng, kind: Kind) -> &'static Self {
        let count = if kind == Kind::Maria { TYPES.len() } else { TYPES.len() - 1 };
        &TYPES[rng.random_range(0..count)]
    }

    pub(crate) fn definition(&self, rng: &mut StdRng) -> &'static str {
        one_of(rng, self.definitions)
    }

    pub(crate) fn value(&self, rng: &mut StdRng) -> &'static str {
        let choices = if rng.random_bool(0.15) { "NULL | DEFAULT | DEFAULT" } else { self.values };
        one_of(rng, choices)
    }
}

/// The parameter that a driver would bind in place of this SQL, if there is one.
pub(crate) fn parameter(rng: &mut StdRng, sql: &str) -> Option<Value> {
    if sql == "NULL" {
        return Some(Value::NULL);
    }
    if let Ok(integer) = sql.parse() {
        return Some(Value::Int(integer));
    }
    if let Ok(number) = sql.parse::<f64>() {
        return Some(if rng.random_bool(0.2) { Value::Float(number as f32) } else { Value::Double(number) });
    }
    let (keyword, text) = sql.strip_suffix('\'')?.split_once('\'')?;
    let parts = Vec::from_iter(text.split(['-', ' ', ':', '.']).map_while(|part| part.parse::<u32>().ok()));
    let part = |at: usize| parts.get(at).copied().unwrap_or_default();
    let small = |at: usize| part(at) as u8;
    match keyword {
        "" => Some(text.into()),
        "DATE " | "TIMESTAMP " => {
            Some(Value::Date(part(0) as u16, small(1), small(2), small(3), small(4), small(5), part(6)))
        }
        "TIME " => Some(Value::Time(false, 0, small(0), small(1), small(2), part(3))),
        _ => None,
    }
}
