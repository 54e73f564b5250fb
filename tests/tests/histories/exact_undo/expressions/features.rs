//! The grammar of a table's own expressions and copying triggers. `#` stands for the table's name, and ` | ` separates alternatives.

use atone_tests::servers::Kind;

/// Something that a table can have.
pub(crate) struct Feature {
    pub servers: &'static [Kind],
    /// The statements that add it, separated by `;;`.
    pub definition: &'static str,
    /// A query that reads through its index. Empty if it has none.
    pub read: &'static str,
    pub support: Support,
}

/// When the manual promises that writes are accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    Always,
    /// If the rows come from the writer's zone.
    InOneZone,
    /// The same, and the server itself damages the index if they do not. So they always do.
    IndexInOneZone,
    /// If the rows come from the writer's zone, and none is in the hour that occurs twice.
    OutsideRepeatedHour,
    /// The same, and if no foreign key cascades to the table.
    WithoutCascade,
    Never,
}

const INNODB: &[Kind] = &[Kind::Maria, Kind::MySql];
const MYSQL: &[Kind] = &[Kind::MySql];
const POSTGRES: &[Kind] = &[Kind::Pg15, Kind::Pg18];
const ALL: &[Kind] = &[Kind::Maria, Kind::MySql, Kind::Pg15, Kind::Pg18];

/// The functions and domains of a PostgreSQL schema. They name other functions without their schemas. Everybody may create in `open`.
pub(crate) const CODE: &str = "CREATE FUNCTION plain(text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT unaccent($1)';
    CREATE FUNCTION place(int) RETURNS earth LANGUAGE sql IMMUTABLE AS 'SELECT ll_to_earth($1, 0)';
    CREATE FUNCTION day_of(timestamptz) RETURNS date LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN $1::date; END';
    CREATE FUNCTION shown(date) RETURNS text LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN $1::text; END';
    CREATE FUNCTION is_name(text) RETURNS bool LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN length(plain($1)) > 1; END';
    CREATE FUNCTION outside(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT twice($1)';
    CREATE DOMAIN label AS text CHECK (is_name(VALUE));
    CREATE DOMAIN past AS timestamptz CHECK (VALUE <= now() AND VALUE::date >= '2024-01-15')";

const fn feature(
    servers: &'static [Kind],
    support: Support,
    definition: &'static str,
    read: &'static str,
) -> Feature {
    Feature { servers, definition, read, support }
}

pub(crate) static EXPRESSIONS: &[Feature] = &[
    feature(ALL, Support::Always, "ALTER TABLE # ADD doubled INT GENERATED ALWAYS AS (n * 2) STORED", ""),
    feature(
        ALL,
        Support::InOneZone,
        "ALTER TABLE # ADD CHECK (paid >= ordered) | ALTER TABLE # ADD CHECK (EXTRACT(HOUR FROM paid) <> 22)",
        "",
    ),
    feature(
        INNODB,
        Support::InOneZone,
        "ALTER TABLE # ADD day DATE AS (DATE(paid)) STORED, ADD KEY (day) \
        | ALTER TABLE # ADD day DATE AS (paid) STORED, ADD UNIQUE (day, n) \
        | ALTER TABLE # ADD day DATETIME(3) AS (paid + INTERVAL n HOUR) STORED INVISIBLE COMMENT 'a /* b (', ADD KEY (day)",
        "SELECT id, day FROM # FORCE INDEX (day) WHERE day > '2000-01-01'",
    ),
    feature(
        INNODB,
        Support::InOneZone,
        "ALTER TABLE # ADD h INT AS (HOUR(paid)) VIRTUAL, ADD shift DECIMAL(4, 1) AS (h / 7) STORED \
        | ALTER TABLE # ADD h VARCHAR(40) AS (CONCAT(name, ' ü ', paid)) STORED | ALTER TABLE # ADD h INT AS (DATEDIFF(paid, ordered)) STORED",
        "",
    ),
    feature(
        INNODB,
        Support::OutsideRepeatedHour,
        "ALTER TABLE # ADD due TIMESTAMP AS (ordered + INTERVAL 1 DAY) STORED",
        "",
    ),
    feature(
        MYSQL,
        Support::OutsideRepeatedHour,
        "ALTER TABLE # ADD epoch DATETIME AS (FROM_UNIXTIME(n * 1000)) STORED",
        "",
    ),
    feature(
        INNODB,
        Support::IndexInOneZone,
        "ALTER TABLE # ADD v DATE AS (DATE(paid)) VIRTUAL;; CREATE INDEX v ON # (v) \
        | ALTER TABLE # ADD v INT AS (HOUR(paid)) VIRTUAL;; CREATE INDEX v ON # (v, name(2))",
        "SELECT id, v FROM # FORCE INDEX (v) WHERE v IS NOT NULL",
    ),
    feature(
        MYSQL,
        Support::IndexInOneZone,
        "CREATE INDEX f ON # ((DATE(paid))) | CREATE UNIQUE INDEX f ON # ((DATE(paid)), n, (LOWER(name)))",
        "SELECT id FROM # FORCE INDEX (f) WHERE DATE(paid) IN ('2024-01-15', '2024-07-01')",
    ),
    feature(
        POSTGRES,
        Support::Always,
        "ALTER TABLE # ADD CHECK (paid <= now()) | ALTER TABLE # ADD CHECK (ordered <= CURRENT_DATE) | ALTER TABLE # ADD CHECK (is_name(name))",
        "",
    ),
    feature(
        POSTGRES,
        Support::InOneZone,
        "ALTER TABLE # ADD nick label DEFAULT 'Zoë' | ALTER TABLE # ADD nicks label[] DEFAULT '{Zoë}' \
        | ALTER TABLE # ADD seen past DEFAULT '2024-01-15 00:30'::text::timestamptz",
        "",
    ),
    feature(
        POSTGRES,
        Support::InOneZone,
        "ALTER TABLE # ADD day date GENERATED ALWAYS AS (day_of(paid)) STORED CHECK (day >= ordered) \
        | ALTER TABLE # ADD day varchar(20) GENERATED ALWAYS AS (shown(ordered)) STORED NOT NULL",
        "",
    ),
    feature(
        POSTGRES,
        Support::IndexInOneZone,
        "CREATE INDEX ON # (day_of(paid)) | CREATE UNIQUE INDEX ON # (day_of(paid), n) | CREATE INDEX ON # (n) WHERE day_of(paid) = '2024-01-15'",
        "SELECT id FROM # WHERE day_of(paid) = '2024-01-15'",
    ),
    feature(
        POSTGRES,
        Support::Always,
        "CREATE INDEX ON # (lower(name)) WHERE n > 2",
        "SELECT id FROM # WHERE lower(name) > '' AND n > 2",
    ),
    // From version 17 on, the server does not build an index whose function needs a path.
    feature(
        &[Kind::Pg15],
        Support::Always,
        "CREATE INDEX ON # (plain(name)) | CREATE UNIQUE INDEX ON # (plain(name), n)",
        "SELECT id FROM # WHERE plain(name) = 'Zoe'",
    ),
    feature(
        &[Kind::Pg15],
        Support::Always,
        "CREATE INDEX ON # USING gist (place(n))",
        "SELECT id FROM # WHERE place(n) <@ earth_box(place(2), 200000)",
    ),
    feature(
        &[Kind::Pg15],
        Support::Never,
        "CREATE INDEX ON # (outside(n))",
        "SELECT id FROM # WHERE outside(n) > 4",
    ),
    feature(
        POSTGRES,
        Support::Never,
        "ALTER TABLE # ADD CHECK (outside(n) > 0) | ALTER TABLE # ADD CHECK (n < current_setting('app.most')::int) \
        | ALTER TABLE # ADD CHECK (current_setting('app.most', true) IS NOT NULL)",
        "",
    ),
];

/// A table has at most one of these. `ON INSERT` and the like stand for the start of an AFTER trigger.
pub(crate) static TRIGGERS: &[Feature] = &[
    feature(
        INNODB,
        Support::WithoutCascade,
        "ON INSERT INSERT INTO #_copy VALUES (NEW.id, NEW.n, DATE(NEW.paid));; ON DELETE DELETE FROM #_copy WHERE id = OLD.id;; \
        ON UPDATE UPDATE #_copy SET id = NEW.id, n = NEW.n, day = DATE(NEW.paid) WHERE id = OLD.id \
        | ON INSERT REPLACE INTO #_copy SET id = NEW.id, n = NEW.n;; ON DELETE DELETE FROM #_copy WHERE id = OLD.id;; \
        ON UPDATE BEGIN DELETE FROM #_copy WHERE id = OLD.id; INSERT INTO #_copy (id, n) VALUES (NEW.id, NEW.n); END",
        "",
    ),
    feature(
        INNODB,
        Support::WithoutCascade,
        "ON INSERT UPDATE #_sum SET n = n + NEW.n;; ON DELETE UPDATE #_sum SET n = n - OLD.n;; \
        ON UPDATE IF OLD.n <> NEW.n THEN UPDATE #_sum SET n = n + (NEW.n - OLD.n); END IF \
        | ON INSERT UPDATE #_sum SET n = n + 1 WHERE id = NEW.parent;; ON DELETE UPDATE #_sum SET n = n - 1 WHERE id = OLD.parent;; \
        ON UPDATE BEGIN UPDATE #_sum SET n = n - 1 WHERE id = OLD.parent; UPDATE #_sum SET n = 1 + n WHERE id = NEW.parent; END",
        "",
    ),
    feature(
        INNODB,
        Support::Never,
        "ON INSERT UPDATE #_sum SET n = n + NEW.n | ON UPDATE UPDATE #_sum SET n = n + 1 | ON UPDATE UPDATE #_sum SET n = 1 WHERE id = NEW.id \
        | ON UPDATE UPDATE #_sum SET n = GREATEST(n, NEW.n) \
        | ON UPDATE UPDATE #_sum SET n = NEW.n WHERE id = NEW.parent | ON UPDATE UPDATE #_sum SET n = n - OLD.n + NEW.n WHERE id = NEW.parent \
        | ON UPDATE IF NEW.n > OLD.n THEN UPDATE #_sum SET n = n + NEW.n - OLD.n; END IF \
        | ON UPDATE REPLACE INTO #_copy (id, n) VALUES (NEW.id, NEW.n) | ON UPDATE UPDATE #_sum SET n = NEW.n WHERE id = NEW.id \
        | ON INSERT INSERT INTO #_copy (id, n) VALUES (NEW.n, 1) ON DUPLICATE KEY UPDATE n = n + 1;; ON DELETE UPDATE #_copy SET n = n - 1 WHERE id = OLD.n \
        | ON INSERT INSERT INTO #_copy (id, n) VALUES (NEW.id, NEW.n);; ON DELETE DELETE FROM #_copy WHERE id = OLD.id;; \
        ON UPDATE REPLACE INTO #_copy (id, n) VALUES (NEW.id, NEW.n) \
        | ON INSERT INSERT INTO #_copy (id, n) VALUES (NEW.id, MICROSECOND(NOW(6)));; ON DELETE DELETE FROM #_copy WHERE id = OLD.id \
        | CREATE TRIGGER #_default BEFORE INSERT ON # FOR EACH ROW SET NEW.made = MICROSECOND(NOW(6));; \
        ON UPDATE UPDATE #_copy SET n = NEW.made WHERE id = OLD.id AND NEW.n <> OLD.n;; \
        ON INSERT INSERT INTO #_copy (id, n) VALUES (NEW.id, NEW.made);; ON DELETE DELETE FROM #_copy WHERE id = OLD.id \
        | CREATE TABLE #_history (name VARCHAR(20) NOT NULL);; ON UPDATE INSERT INTO #_history VALUES (NEW.name) \
        | CREATE TABLE #_history (name VARCHAR(3));; ON UPDATE INSERT INTO #_history VALUES (NEW.name)",
        "",
    ),
    feature(
        POSTGRES,
        Support::Always,
        "CREATE FUNCTION #_keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN DELETE FROM #_copy WHERE id = OLD.id; \
        INSERT INTO #_copy SELECT NEW.id, NEW.n, NEW.paid WHERE NEW.id > 0; UPDATE #_sum SET n = n + 1 WHERE id = 1; RETURN NULL; END';; \
        CREATE TRIGGER keep AFTER INSERT OR UPDATE OR DELETE ON # FOR EACH ROW EXECUTE FUNCTION #_keep()",
        "",
    ),
];
