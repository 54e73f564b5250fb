//! The grammar of the undecided changes, and of the writes and locking reads beside them.
//!
//! A constant that may become a parameter stands between `«` and `»`, after its type and a `¦`.

use super::tables::{ROWS, Tables};
use rand::{Rng, rngs::StdRng, seq::IndexedRandom};

/// A statement for the grammar's placeholders. `{a}` is the table, `{A}` and `{B}` are conditions on `a` and `b`, `{U}` is one without
/// qualifiers, `{C}` one comparison, `{row}` a new row, `{id}` a key, and `{c}` a column.
type Form = &'static str;

const WRITES: [Form; 12] = [
    "UPDATE {a} SET n = n + 100 WHERE {U}",
    "UPDATE {a} SET n = n + 100 WHERE {U}",
    "UPDATE {a} SET n = 100 WHERE id = {id} AND {U}",
    "UPDATE {a} SET n = 100 WHERE u = {id} AND {U}",
    "UPDATE {a} AS x SET n = 100 WHERE {A}",
    "DELETE FROM {a} WHERE {U}",
    "UPDATE {a} SET n = 100 WHERE id IN (SELECT y.k FROM b y WHERE {B}) AND {U}",
    "UPDATE {a} AS x SET n = 100 WHERE EXISTS (SELECT * FROM b y WHERE y.id = x.k AND {B})",
    "UPDATE {a} AS x SET n = 100 WHERE NOT EXISTS (SELECT 1 FROM b y WHERE y.k = x.k AND {B}) AND {A}",
    "DELETE FROM {a} WHERE id IN (SELECT y.id FROM (SELECT * FROM b WHERE {U}) y WHERE {B})",
    "DELETE FROM {a} WHERE k = (SELECT MAX(y.k) FROM b y WHERE {B})",
    "INSERT INTO {a} VALUES {row}",
];

const MYSQL_WRITES: [Form; 13] = [
    "UPDATE {a} SET n = 100 WHERE {U} ORDER BY k DESC, id LIMIT 1",
    "DELETE FROM {a} WHERE {U} ORDER BY n, id LIMIT 2",
    "UPDATE {a} x JOIN b y ON y.id = x.k AND {A} SET x.n = 100 WHERE {B}",
    "UPDATE b y, {a} x SET x.n = 100 WHERE y.id = x.k AND {A}",
    "UPDATE {a} x LEFT JOIN b y ON y.id = x.k AND {B} SET x.n = 100 WHERE y.id IS NULL",
    "UPDATE b y RIGHT JOIN {a} x ON y.id = x.k AND {A} SET x.n = 100 WHERE y.n IS NULL",
    "UPDATE {a} x JOIN b y USING (id) SET x.n = 100, y.n = 100 WHERE {A}",
    "DELETE x FROM b y STRAIGHT_JOIN {a} x ON y.k = x.id WHERE {A} OR {B}",
    "DELETE x FROM {a} x NATURAL JOIN (SELECT 1 AS k) y",
    "WITH w AS (SELECT * FROM b WHERE {U}) UPDATE {a} x, w SET x.n = 100 WHERE x.id = w.k",
    "INSERT IGNORE INTO {a} VALUES {row}",
    "INSERT INTO {a} VALUES {row} ON DUPLICATE KEY UPDATE n = n + 100",
    "REPLACE INTO {a} VALUES {row}",
];

const POSTGRES_WRITES: [Form; 16] = [
    "UPDATE {a} SET n = 100 WHERE id IN (SELECT id FROM {a} WHERE {U} ORDER BY k DESC, id LIMIT 1)",
    "DELETE FROM {a} WHERE id = (SELECT id FROM {a} WHERE {U} ORDER BY n, id LIMIT 1 FOR UPDATE)",
    "UPDATE {a} x SET n = 100 FROM b y WHERE y.id = x.k AND {A} AND {B}",
    "DELETE FROM {a} x USING b y WHERE y.k = x.id AND ({A} OR {B})",
    "UPDATE {a} z SET n = 100 FROM {a} x LEFT JOIN b y ON y.id = x.k AND {B} WHERE z.id = x.id AND y.id IS NULL",
    "UPDATE {a} z SET n = 100 FROM {a} x FULL JOIN b y ON y.id = x.k AND {A} WHERE z.id = x.id AND y.n IS NULL",
    "UPDATE {a} x SET n = 100 FROM (VALUES ({id}), (2)) v (id) WHERE x.id = v.id AND {A}",
    "UPDATE {a} x SET n = 100 WHERE x::text LIKE '(_,1,%'",
    "WITH w AS (UPDATE {a} SET n = 100 WHERE {U} RETURNING id) DELETE FROM b WHERE id IN (SELECT id FROM w)",
    "WITH w AS (SELECT * FROM b WHERE {U}) UPDATE {a} x SET n = 100 FROM w WHERE x.id = w.k",
    "MERGE INTO {a} x USING (SELECT {id}::int AS u) s ON x.u = s.u WHEN MATCHED THEN UPDATE SET n = 100 \
     WHEN NOT MATCHED THEN INSERT (id, k, u) VALUES (9, 1, s.u)",
    "MERGE INTO {a} x USING (VALUES ({id}::int)) s (id) ON x.id = s.id WHEN MATCHED AND x.n = 7 THEN DELETE \
     WHEN MATCHED AND {A} THEN UPDATE SET n = 100",
    "MERGE INTO {a} x USING b y ON x.id = y.id AND {A} WHEN MATCHED AND {B} THEN UPDATE SET n = 100",
    "INSERT INTO {a} VALUES {row} ON CONFLICT DO NOTHING",
    "INSERT INTO {a} VALUES {row} ON CONFLICT ({key}) DO NOTHING",
    "INSERT INTO {a} AS x VALUES {row} ON CONFLICT ({key}) DO UPDATE SET n = 100 WHERE {A}",
];

/// Each returns the keys of the rows that it locks.
const LOCKING_READS: [Form; 8] = [
    "SELECT id FROM {a} WHERE {U} FOR UPDATE",
    "SELECT id FROM {a} WHERE {U} {share}",
    "SELECT id FROM {a} WHERE id IN ({id}, 2) AND {U} FOR UPDATE",
    "SELECT id FROM {a} WHERE {U} ORDER BY k, id LIMIT 1 FOR UPDATE",
    "SELECT id, 5 - n AS n FROM {a} ORDER BY n, 1 LIMIT 2 FOR UPDATE",
    "SELECT x.id FROM (SELECT * FROM {a} WHERE k < 3 FOR UPDATE) x WHERE {A}",
    "SELECT x.id FROM {a} x JOIN b y ON y.id = x.k WHERE {A} AND {B} FOR UPDATE",
    "SELECT x.id FROM b y, {a} x WHERE y.k = x.id AND {A} FOR UPDATE",
];

/// The order of a result is compared if its read has `ORDER BY`. No read returns one of several values that its collation calls equal.
const READS: [Form; 24] = [
    "SELECT * FROM {a}",
    "SELECT * FROM {a} WHERE id = {id}",
    "SELECT id, c, d FROM {a} WHERE {U}",
    "SELECT x.{c} AS one, x.id FROM {a} AS x WHERE {A}",
    "SELECT id, {c} FROM {a} ORDER BY {c} DESC, id, k LIMIT 3 OFFSET 1",
    "SELECT {c} AS one, id FROM {a} ORDER BY one, id, k",
    "SELECT {c}, id, k FROM {a} ORDER BY 1, 2, 3",
    "SELECT COUNT(*) FROM {a}",
    "SELECT COUNT({c}), SUM(n), MAX(id), AVG(k) FROM {a} WHERE {U}",
    "SELECT COUNT(DISTINCT {c}) FROM {a}",
    "SELECT COUNT(*), MIN(id) FROM {a} GROUP BY {c}",
    "SELECT id FROM {a} WHERE c = (SELECT MAX(c) FROM {a})",
    "SELECT id, {c} - 1, n / 3 FROM {a}",
    "SELECT id, CONCAT({c}, ''), COALESCE(c, c), CASE WHEN n > 0 THEN d END FROM {a}",
    "SELECT x.id, y.id FROM {a} x JOIN b y ON y.{c} = x.{c}",
    "SELECT x.*, y.n FROM {a} x LEFT JOIN b y ON y.id = x.k AND {B} WHERE {A}",
    "SELECT y.id FROM b y LEFT JOIN {a} x ON x.k = y.id AND {A} WHERE x.id IS NULL",
    "SELECT id, x.n, y.c FROM {a} x JOIN b y USING (id)",
    "SELECT x.id, x.{c}, COUNT(y.id) FROM {a} x LEFT JOIN b y ON y.k = x.id GROUP BY x.id, x.k",
    "SELECT x.id FROM {a} x WHERE NOT EXISTS (SELECT * FROM b y WHERE y.k = x.k AND {B})",
    "SELECT y.id, (SELECT SUM(x.n) FROM {a} x WHERE x.k = y.id) FROM b y",
    "SELECT x.id, x.c FROM (SELECT * FROM {a} WHERE {U}) x WHERE {A}",
    "WITH w AS (SELECT id, c FROM {a} WHERE {U}) SELECT * FROM w UNION ALL SELECT id, c FROM b",
    "SELECT id, RANK() OVER (PARTITION BY k ORDER BY {c}) FROM {a} ORDER BY id, k",
];

const MYSQL_READS: [Form; 7] = [
    // Only MariaDB has this form.
    "SELECT id, {c} FROM {a} ORDER BY id, k OFFSET 1 ROWS FETCH FIRST 2 ROWS ONLY",
    "SELECT SQL_CALC_FOUND_ROWS id, {c} FROM {a} WHERE {U} ORDER BY id, k LIMIT 1",
    "SELECT x.* FROM {a} x FORCE INDEX (PRIMARY) WHERE {A}",
    "SELECT id, HEX({c}), LENGTH({c}), {c} + 0 FROM {a}",
    "SELECT id, JSON_ARRAY({c}) FROM {a}",
    "SELECT x.id FROM {a} x NATURAL JOIN (SELECT 1 AS k) y",
    "SELECT x.id, x.{c} FROM {a} x GROUP BY x.id, x.k",
];

const POSTGRES_READS: [Form; 10] = [
    "SELECT id, {c} FROM {a} ORDER BY id, k OFFSET 1 ROWS FETCH FIRST 2 ROWS ONLY",
    "SELECT v.p, y.n FROM (SELECT id, k FROM {a} ORDER BY id, k FETCH NEXT ROW ONLY) v(p, q) LEFT JOIN b y ON y.k = v.p ORDER BY 1, 2",
    "SELECT id, {c} FROM ONLY {a}",
    "SELECT x::text FROM {a} x",
    "SELECT to_jsonb(x) FROM {a} x WHERE {A}",
    "SELECT x FROM {a} x",
    "SELECT DISTINCT ON (k) id, {c} FROM {a} ORDER BY k, {c}, id",
    "SELECT x.id, y.id FROM {a} x FULL JOIN b y ON y.id = x.k AND {A}",
    "SELECT y.id, l.* FROM b y, LATERAL (SELECT x.{c} FROM {a} x WHERE x.k = y.id) l",
    "SELECT v.p, v.q FROM {a} v (p, o, r, q)",
];

/// A write of one branch, which is then undecided. Most often it changes one of the rows that the statement would use.
pub(super) fn change(rng: &mut StdRng, tables: &Tables, used_rows: &[String]) -> String {
    let aimed = used_rows.choose(rng).filter(|_| rng.random_bool(0.7));
    let table =
        if aimed.is_some() || rng.random_bool(0.6) { tables.names_of_a.choose(rng).unwrap() } else { "b" };
    let id = aimed.cloned().unwrap_or_else(|| rng.random_range(1..=ROWS).to_string());
    let rows = if rng.random_bool(0.85) { format!("id = {id}") } else { format!("id >= {id}") };
    let column = tables.columns.choose(rng).unwrap();
    match rng.random_range(0..12) {
        0..4 => format!("DELETE FROM {table} WHERE {rows}"),
        4..7 => format!(
            "UPDATE {table} SET {} = {} WHERE {rows}",
            column.name,
            column.stored.choose(rng).unwrap()
        ),
        7 => format!("UPDATE {table} SET k = k % 3 + 1 WHERE {rows}"),
        8 => format!("UPDATE {table} SET n = 7 WHERE {rows}"),
        9 => format!("UPDATE {table} SET {} = 5 WHERE id = {id}", ["u", "id"].choose(rng).unwrap()),
        _ => format!("INSERT INTO {table} VALUES ({})", tables.row(rng, 5, 5).join(", ")),
    }
}

/// A statement on the table or view `name`, which has the columns of `a`.
pub(super) fn statement(rng: &mut StdRng, tables: &Tables, name: &str, may_read: bool) -> String {
    let own = if tables.is_postgres { &POSTGRES_WRITES[..] } else { &MYSQL_WRITES[..] };
    let forms = match rng.random_range(0..14) {
        0..3 if may_read => &LOCKING_READS[..],
        0..6 => &WRITES[..],
        6..10 => &["UPDATE {a} SET n = 100 WHERE {C}"],
        _ => own,
    };
    let form = forms.choose(rng).unwrap();
    // MariaDB 10.11 crashes, also without a proxy, if it executes a joined DELETE again through a view whose condition is always false.
    let may_crash_server = tables.is_mariadb && form.starts_with("DELETE x") && name.starts_with("view_");
    filled(rng, tables, if may_crash_server { "a" } else { name }, form)
}

/// A plain read of the table or view `name`, which has the columns of `a`.
pub(super) fn read(rng: &mut StdRng, tables: &Tables, name: &str) -> String {
    let own = if tables.is_postgres { &POSTGRES_READS[..] } else { &MYSQL_READS[..] };
    let forms = match rng.random_range(0..10) {
        0..2 => &["SELECT id FROM {a} WHERE {C}"],
        2..4 => own,
        _ => &READS[..],
    };
    let form = forms.choose(rng).unwrap();
    filled(rng, tables, name, form)
}

fn filled(rng: &mut StdRng, tables: &Tables, name: &str, form: Form) -> String {
    let mut sql = String::new();
    for (at, part) in form.split(['{', '}']).enumerate() {
        sql += &match part {
            _ if at % 2 == 0 => part.to_owned(),
            "a" => name.to_owned(),
            "A" => condition(rng, tables, "x.", 2),
            "B" => condition(rng, tables, "y.", 1),
            "U" => condition(rng, tables, "", 2),
            "C" => comparison(rng, tables, "", 1.0),
            "id" => integer(rng, 1..=5),
            "key" => tables.key.to_owned(),
            "c" => (*["c", "d", "c", "d", "k", "n"].choose(rng).unwrap()).to_owned(),
            "share" => if tables.is_postgres { "FOR SHARE" } else { "LOCK IN SHARE MODE" }.to_owned(),
            _ => {
                let mut row = tables.row(rng, 0, 0);
                row[0] = integer(rng, 3..=6);
                row[2] = integer(rng, 4..=6);
                format!("({})", row.join(", "))
            }
        };
    }
    sql
}

fn integer(rng: &mut StdRng, range: std::ops::RangeInclusive<u32>) -> String {
    format!("«INT¦{}»", rng.random_range(range))
}

/// A condition on the columns with this qualifier, with AND, OR and NOT up to this depth.
pub(super) fn condition(rng: &mut StdRng, tables: &Tables, qualifier: &str, depth: u32) -> String {
    let inner = |rng: &mut StdRng| condition(rng, tables, qualifier, depth - 1);
    match rng.random_range(0..10) {
        0 | 1 if depth > 0 => format!("{} AND {}", inner(rng), inner(rng)),
        2 | 3 if depth > 0 => format!("({} OR {})", inner(rng), inner(rng)),
        4 if depth > 0 => format!("NOT ({})", inner(rng)),
        _ => comparison(rng, tables, qualifier, 0.5),
    }
}

/// `share` is how often it is on a column of a random type, and not on an integer.
fn comparison(rng: &mut StdRng, tables: &Tables, qualifier: &str, share: f64) -> String {
    let typed = tables.columns.choose(rng).filter(|_| rng.random_bool(share));
    let name = typed.map_or_else(|| *["id", "k", "n", "u"].choose(rng).unwrap(), |column| column.name);
    let column = format!("{qualifier}{name}");
    let mut values = [(); 2].map(|()| match typed {
        Some(column) => {
            let literals = if rng.random_bool(0.6) { &column.stored[..] } else { column.literals };
            format!("«{}¦{}»", column.declared, literals.choose(rng).unwrap())
        }
        None => integer(rng, 0..=4),
    });
    values.rotate_left(rng.random_range(0..2));
    let [one, other] = values;
    let sign = ["<", "<=", ">", ">=", "<>", "!="].choose(rng).unwrap();
    match (rng.random_range(0..20), tables.is_postgres) {
        (0..5, _) => format!("{column} = {one}"),
        (5, _) => format!("{one} = {column}"),
        (6..9, _) => format!("{column} {sign} {one}"),
        (9, _) => format!("{one} {sign} {column}"),
        (10 | 11, _) => format!("{column} {}IN ({one}, {other})", ["", "", "NOT "].choose(rng).unwrap()),
        (12, _) => format!("{column} {}BETWEEN {one} AND {other}", ["", "", "NOT "].choose(rng).unwrap()),
        (13, _) => {
            format!("{column} IS {}", ["NULL", "NULL", "NOT NULL", "TRUE", "FALSE"].choose(rng).unwrap())
        }
        (14, _) => format!("({column}, {qualifier}k) IN (({one}, 1), ({other}, 2))"),
        (15, _) => format!("COALESCE({column}, {other}) = {one}"),
        (16, true) => format!("{qualifier}k = ANY («int[]¦'{{{},3}}'»)", rng.random_range(0..3)),
        (17, true) => format!("{column} = ANY (ARRAY[{one}, {other}])"),
        (18, true) => format!("{column} BETWEEN SYMMETRIC {one} AND {other}"),
        (_, true) => {
            format!("{column} = {one}::{}", ["text", "bigint", "varchar", "float8"].choose(rng).unwrap())
        }
        (16, false) => format!("{}{column}", ["", "NOT "].choose(rng).unwrap()),
        (17, false) => format!("{column} {sign} UNIX_TIMESTAMP('2025-04-01 06:30')"),
        (18, false) => format!("{column} <=> {one}"),
        (_, false) => format!("{column} = {one} XOR {qualifier}k = 1"),
    }
}
