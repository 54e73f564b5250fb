//! The forms of the random statements. None has a result that depends on the order of a scan.
//!
//! | placeholder | value |
//! |---|---|
//! | `{t}`, `{o}`, `{s}` | the target table, the other table, either table |
//! | `{id}`, `{n}`, `{u}` | a value for that column |
//! | `{w}` | the transaction's number |
//! | `{if}` | a condition on one table |
//! | `{row}` | a row of values |
//! | `{first}` | a query for the first rows of `{s}` that meet a condition |
//! | `{next}` | a query for the keys of `{t}` that meet a condition, in order |
//! | `{share}` | the shared locking clause |

use atone_tests::servers::Kind;

pub(crate) const CONDITIONS: &[&str] = &[
    "id = {id}",
    "id = {id} AND n > 0",
    "n = {n}",
    "n = 0",
    "n > 0",
    "id IN ({id}, {id})",
    "u = {u}",
    "id >= {id}",
];

/// Conditions that name no unique key, on columns that `MOVES` change.
pub(crate) const SEARCHES: &[&str] = &[
    "n = {n}",
    "n = 0",
    "n > 0",
    "n BETWEEN [0] AND [1]",
    "u IS NULL",
    "u IS NOT NULL",
    "n = {n} AND u IS NULL",
    "(n = 0 OR u IS NULL)",
    "id >= {id}",
    "id <= {id} AND n < [2]",
];

/// Writes that move rows into or out of most searches.
pub(crate) const MOVES: &[&str] = &[
    "UPDATE {t} SET n = {n}, w = {w} WHERE id = {id}",
    "UPDATE {t} SET n = n + 1, w = {w} WHERE {if}",
    "UPDATE {t} SET n = 1 - n, w = {w} WHERE {if}",
    "UPDATE {t} SET u = id, w = {w} WHERE {if}",
    "UPDATE {t} SET u = NULL, n = {n}, w = {w} WHERE {if}",
    "DELETE FROM {t} WHERE id = {id}",
    "DELETE FROM {t} WHERE {if}",
    "INSERT INTO {t} VALUES ({id}, {n}, {w}, NULL)",
    "INSERT INTO {t} VALUES ([0], {n}, {w}, NULL)",
];

/// Statements that use only the first table. A claim with `SKIP LOCKED` has one `ORDER BY`, which follows its condition,
/// and it returns the key first.
pub(crate) fn searching(kind: Kind) -> Vec<&'static str> {
    let common: &[&str] = &[
        "UPDATE {t} SET w = {w} WHERE {if}",
        "DELETE FROM {t} WHERE {if}",
        "SELECT id, n, w FROM {t} WHERE {if} FOR UPDATE",
        "SELECT id, n, w FROM {t} WHERE {if} {share}",
        "SELECT id, n, w FROM {t} WHERE {if} ORDER BY id LIMIT 1 FOR UPDATE",
        "SELECT id, n, w FROM {t} ORDER BY n, id LIMIT 2 FOR UPDATE",
        "SELECT id, n, w FROM {t} WHERE {if} ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
    ];
    let own: &[&str] = if kind.is_postgres() {
        &[
            "UPDATE {t} SET n = n + 1, w = {w} WHERE id = ({next} LIMIT 1 FOR UPDATE) RETURNING id",
            "UPDATE {t} SET n = n + 1, w = {w} WHERE id = ({next} LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id, n",
            "WITH d AS ({next} LIMIT 2 FOR UPDATE SKIP LOCKED) \
             UPDATE {t} x SET n = x.n + 1, w = {w} FROM d WHERE d.id = x.id RETURNING x.id, x.n",
            "DELETE FROM {t} x USING ({next} LIMIT 1 FOR UPDATE SKIP LOCKED) d WHERE d.id = x.id RETURNING x.id, x.w",
            "INSERT INTO {t} VALUES ({id}, {n}, {w}, NULL) ON CONFLICT (id) DO UPDATE SET n = {t}.n + 1, w = {w}",
            "INSERT INTO {t} SELECT k, {n}, {w}, NULL FROM generate_series([0], {id}) k \
             ON CONFLICT (id) DO UPDATE SET n = excluded.n, w = {w} WHERE {t}.n <> excluded.n",
        ]
    } else {
        &[
            "UPDATE {t} SET n = n + 1, w = {w} WHERE {if} ORDER BY id LIMIT 1",
            "DELETE FROM {t} WHERE {if} ORDER BY n DESC, id LIMIT 2",
            "UPDATE {t} x JOIN ({next} LIMIT 2 FOR UPDATE SKIP LOCKED) d ON d.id = x.id SET x.n = x.n + 1, x.w = {w}",
            "INSERT INTO {t} VALUES ({id}, {n}, {w}, NULL) ON DUPLICATE KEY UPDATE n = n + 1, w = {w}",
            "REPLACE INTO {t} VALUES ({id}, {n}, {w}, NULL)",
        ]
    };
    [common, own].concat()
}

/// Locking reads that must not wait.
pub(crate) const WITHOUT_WAIT: &[&str] = &[
    "SELECT id, n, w FROM {t} WHERE {if} FOR UPDATE NOWAIT",
    "SELECT id, n, w FROM {t} WHERE id = {id} AND n >= 0 FOR UPDATE NOWAIT",
];

/// Writes that change the first table through its foreign key, or that need its parent.
pub(crate) const CASCADES: &[&str] = &[
    "DELETE FROM parent WHERE id = {id}",
    "DELETE FROM parent WHERE id <= {id}",
    "DELETE FROM parent WHERE id = {id}",
    "UPDATE {t} SET n = {n}, w = {w} WHERE id = {id}",
    "UPDATE {t} SET n = 1 - n, w = {w} WHERE {if}",
    "DELETE FROM {t} WHERE {if}",
];

/// Writes that take or free a value of a unique index with an expression or a condition. Each changes one row, since the order of a
/// scan would decide whether several collide.
pub(crate) fn unique_values(kind: Kind) -> Vec<&'static str> {
    let common: &[&str] = &[
        "INSERT INTO {t} VALUES ({w} + 10, [0], {w}, {u})",
        "INSERT INTO {t} VALUES ([7], {n}, {w}, {u})",
        "UPDATE {t} SET u = {u}, w = {w} WHERE id = [3]",
        "UPDATE {t} SET u = NULL, w = {w} WHERE id = {id}",
        "UPDATE {t} SET n = {n}, w = {w} WHERE id = {id}",
        "DELETE FROM {t} WHERE id = {id}",
    ];
    let own: &[&str] = if kind.is_postgres() {
        &[
            "INSERT INTO {t} VALUES ([8], [0], {w}, {u}) ON CONFLICT DO NOTHING",
            "INSERT INTO {t} SELECT [9], 0, {w}, {u} ON CONFLICT DO NOTHING",
        ]
    } else {
        &["INSERT IGNORE INTO {t} VALUES ([8], [0], {w}, {u})"]
    };
    [common, own].concat()
}

/// Writes to the second table that only read the first.
pub(crate) fn copying(kind: Kind) -> [&'static str; 4] {
    [
        "INSERT INTO {t} SELECT id + 10 * {w}, n, {w}, NULL FROM {o} WHERE {if}",
        "UPDATE {t} SET n = n + 1, w = {w} WHERE id IN (SELECT id FROM {o} WHERE {if})",
        "UPDATE {t} SET n = (SELECT COUNT(*) FROM {o} WHERE {if}), w = {w} WHERE id = {id}",
        if kind.is_postgres() {
            "INSERT INTO {t} SELECT id, n, {w}, NULL FROM {o} WHERE {if} ON CONFLICT (id) DO UPDATE SET w = {w}"
        } else {
            "INSERT INTO {t} SELECT id, n, {w}, NULL FROM {o} WHERE {if} ON DUPLICATE KEY UPDATE w = {w}"
        },
    ]
}

pub(crate) const READS: &[&str] = &["SELECT id, n, w, u FROM {s}", "SELECT id, n FROM {s} WHERE {if}"];

pub(crate) const SIMPLE_WRITES: &[&str] = &[
    "UPDATE {t} SET n = n + 1, w = {w} WHERE id = {id}",
    "UPDATE {t} SET n = {n}, w = {w} WHERE {if}",
    "UPDATE {t} SET n = 0 WHERE id = {id}",
    "UPDATE {t} SET n = 1 - n, w = {w} WHERE {if}",
    "UPDATE {t} SET u = {u}, w = {w} WHERE id = {id}",
    "DELETE FROM {t} WHERE {if}",
    "INSERT INTO {t} VALUES {row}",
];

/// Statements on a row that always exists. `#` is its key, and its unique value.
pub(crate) const BY_KEY: &[&str] = &[
    "UPDATE a SET n = n + 1, w = {w} WHERE id = [#]",
    "UPDATE a SET n = 0, w = {w} WHERE id = [#] AND n > 0",
    "UPDATE a SET n = n + 1, w = {w} WHERE u = [#]",
    "SELECT id, n, w FROM a WHERE id = [#] FOR UPDATE",
    "SELECT id, n, w FROM a WHERE id = [#] {share}",
];

/// Statements on a row that comes and goes.
pub(crate) const BY_CHANGING_KEY: &[&str] = &[
    "INSERT INTO b VALUES ([1], {n}, {w}, NULL)",
    "DELETE FROM b WHERE id = [1]",
    "UPDATE b SET n = n + 1, w = {w} WHERE id = [1]",
];

/// Writes that change the result of most queries on the first table.
pub(crate) const SOURCE_CHANGES: &[&str] = &[
    "UPDATE a SET n = 1 - n, w = {w}",
    "UPDATE a SET n = 1 - n, w = {w} WHERE n = 0 OR id = {id}",
    "DELETE FROM a WHERE n = 0 OR id = {id}",
    "INSERT INTO a VALUES (0, 0, {w}, NULL)",
];

const COMMON: &[&str] = &[
    "UPDATE {t} SET n = n + 1, w = {w} WHERE id = {id} AND EXISTS (SELECT 1 FROM {o} WHERE {if})",
    "UPDATE {t} SET n = n + 1, w = {w} WHERE id IN (SELECT id FROM {o} WHERE {if})",
    "UPDATE {t} SET n = (SELECT COALESCE(SUM(n), 0) FROM {o} WHERE {if}), w = {w} WHERE id = {id}",
    "UPDATE {t} SET n = n + 1, w = {w} WHERE id = (SELECT MIN(id) FROM ({first}) d)",
    "DELETE FROM {t} WHERE NOT EXISTS (SELECT 1 FROM {o} WHERE {o}.id = {t}.id AND {o}.n <> {n})",
    "DELETE FROM {t} WHERE id IN (SELECT id FROM ({first}) d)",
    "INSERT INTO {t} SELECT id + 10 * {w}, n, {w}, NULL FROM {s} WHERE {if}",
    "INSERT INTO {t} SELECT COALESCE(MAX(id), 0) + 1, {n}, {w}, NULL FROM {s}",
    "INSERT INTO {t} VALUES ({id}, (SELECT COUNT(*) FROM {o} WHERE {if}), {w}, NULL)",
    "SELECT id, n, w FROM {t} WHERE {if} FOR UPDATE",
    "SELECT id, n, w FROM {t} WHERE {if} {share}",
    "SELECT id, n, w FROM {t} WHERE {if} ORDER BY id LIMIT 1 FOR UPDATE",
    "SELECT x.id, x.n, y.w FROM {t} x JOIN {o} y ON y.id = x.id WHERE x.id = {id} FOR UPDATE",
    "SELECT id, n, w FROM {t} WHERE id IN (SELECT id FROM {o} WHERE {if}) FOR UPDATE",
];

const MYSQL: &[&str] = &[
    "UPDATE {t} SET n = n + 1, w = {w} WHERE {if} ORDER BY id LIMIT 1",
    "DELETE FROM {t} WHERE {if} ORDER BY id DESC LIMIT 1",
    "UPDATE {t} x JOIN {o} y ON y.id = x.id SET x.n = y.n + 1, x.w = {w} WHERE y.n = {n}",
    "UPDATE {t} x JOIN {o} y ON y.id = x.id SET x.w = {w}, y.n = y.n + 1, y.w = {w} WHERE x.id = {id}",
    "UPDATE {t} x JOIN ({first}) d ON d.id = x.id SET x.n = x.n + 1, x.w = {w}",
    "DELETE x FROM {t} x JOIN ({first}) d ON d.id = x.id",
    "DELETE x FROM {t} x LEFT JOIN {o} y ON y.id = x.id WHERE y.id IS NULL",
    "INSERT INTO {t} VALUES {row} ON DUPLICATE KEY UPDATE n = n + 1, w = {w}",
    "INSERT INTO {t} SELECT id, n, {w}, NULL FROM ({first}) d ON DUPLICATE KEY UPDATE n = {t}.n + 1, w = {w}",
    "INSERT IGNORE INTO {t} SELECT id, n, {w}, NULL FROM {o} WHERE {if}",
    "REPLACE INTO {t} VALUES {row}",
    "REPLACE INTO {t} SELECT id, n + 1, {w}, NULL FROM ({first}) d",
];

const POSTGRES: &[&str] = &[
    "UPDATE {t} x SET n = y.n + 1, w = {w} FROM {o} y WHERE y.id = x.id AND y.n = {n}",
    "UPDATE {t} x SET n = x.n + 1, w = {w} FROM ({first}) d WHERE d.id = x.id RETURNING x.id, x.n",
    "UPDATE {t} SET n = n + 1, w = {w} WHERE id = (SELECT id FROM {t} WHERE {if} ORDER BY id LIMIT 1 FOR UPDATE)",
    "WITH d AS ({first}) DELETE FROM {t} x USING d WHERE d.id = x.id RETURNING x.id, x.w",
    "INSERT INTO {t} VALUES {row} ON CONFLICT (id) DO UPDATE SET n = {t}.n + 1, w = {w}",
    "INSERT INTO {t} VALUES {row} ON CONFLICT (id) DO UPDATE SET n = excluded.n, w = {w} WHERE {t}.n < excluded.n",
    "INSERT INTO {t} SELECT id, n, {w}, NULL FROM ({first}) d ON CONFLICT (id) DO UPDATE SET n = {t}.n + 1, w = {w}",
    "INSERT INTO {t} SELECT id, n, {w}, NULL FROM {o} WHERE {if} ON CONFLICT DO NOTHING",
    "INSERT INTO {t} VALUES {row}, {row} ON CONFLICT DO NOTHING RETURNING id",
];

/// Whether a statement of this form may read rows that it does not lock.
pub(crate) fn has_source(form: &str) -> bool {
    ["{o}", "{s}", "{first}"].iter().any(|source| form.contains(source))
}

pub(crate) fn inserts_if_absent(kind: Kind) -> &'static [&'static str] {
    if kind.is_postgres() {
        &[
            "INSERT INTO {t} VALUES {row} ON CONFLICT DO NOTHING",
            "INSERT INTO {t} VALUES {row} ON CONFLICT (id) DO UPDATE SET w = {w} WHERE false",
        ]
    } else {
        &["INSERT IGNORE INTO {t} VALUES {row}", "INSERT INTO {t} VALUES {row} ON DUPLICATE KEY UPDATE n = n"]
    }
}

/// All forms but the plain reads and the simple writes.
pub(crate) fn complex(kind: Kind) -> Vec<&'static str> {
    [COMMON, if kind.is_postgres() { POSTGRES } else { MYSQL }, inserts_if_absent(kind)].concat()
}
