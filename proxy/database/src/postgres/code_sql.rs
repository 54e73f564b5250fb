//! Parts of catalog queries that find out whether a table, type or expression can run a user's code.
//!
//! They are macros, so that `concat!` can build constant queries from them. The letter in a macro's name, as in `y_has_code`, is
//! the alias that the surrounding query must define. OIDs below 16384 belong to built-in objects, and the languages 12 and 13 are
//! `internal` and `c`.
//!
//! *Code* is a function that may run arbitrary SQL or have side effects. Such a function must not run with the service account's
//! privileges unless its author is trusted (`super::owners`). The catalog stores an expression as the text of a node tree, which
//! has parts like `:funcid 1234` and `:vartype 23`. Regular expressions extract the OIDs from that text.

/// A condition on `pg_proc p`: the function may run arbitrary SQL or have side effects. Two kinds certainly do not: immutable
/// functions (`provolatile = 'i'`) that are built in or compiled, and the stable (`'s'`) built-in functions for dates and times.
/// Being built in is not enough, because `query_to_xml`, for example, runs any query that it is given.
macro_rules! is_code {
    () => {
        "NOT ((p.oid < 16384 OR p.prolang IN (12, 13)) AND (p.provolatile = 'i' OR p.provolatile = 's' AND p.oid < 16384 \
            AND p.proname ~ '^(now$|date|time|extract|age$|to_char|to_date|to_timestamp|overlaps|statement_time|transaction_time)'))"
    };
}

/// A part of a FROM clause that gives, as `p`, each function in the stored expression `x`. `pg_depend` would omit built-in ones.
macro_rules! functions_in_x {
    () => {
        "regexp_matches(x, 'funcid ([0-9]+)', 'g') m JOIN pg_proc p ON p.oid = m[1]::oid"
    };
}

/// The types that the type `y` is made of, or that its constraints use.
macro_rules! parts_of_y {
    () => {
        "SELECT y.typbasetype UNION ALL SELECT y.typelem \
        UNION ALL SELECT unnest(ARRAY[r.rngsubtype, r.rngtypid]) FROM pg_range r WHERE y.oid IN (r.rngtypid, r.rngmultitypid) \
        UNION ALL SELECT a.atttypid FROM pg_attribute a WHERE a.attrelid = y.typrelid AND a.attnum > 0 \
        UNION ALL SELECT m[1]::oid FROM pg_constraint k, regexp_matches(k.conbin::text, 'typ(?:e|eid|id) ([0-9]+)', 'g') m \
            WHERE k.contypid = y.oid"
    };
}

/// A condition on the type `y`: receiving a value of it runs code, because it is a domain whose CHECK calls such a function.
macro_rules! y_has_code {
    () => {
        concat!(
            "(EXISTS (SELECT FROM pg_constraint k CROSS JOIN LATERAL (SELECT k.conbin::text) e(x), ",
            functions_in_x!(),
            " WHERE k.contypid = y.oid AND ",
            is_code!(),
            "))"
        )
    };
}

/// A condition on `pg_class t`: it has no place for code, apart from defaults and triggers. So it is an ordinary table without
/// inheritance children, CHECKs, user types, generated columns, index expressions, partial indexes and extended statistics. This
/// costs far less than a search for code with `expressions_and_types!`.
macro_rules! t_is_simple {
    () => {
        "(t.relkind = 'r' AND NOT t.relhassubclass AND NOT t.relispartition AND t.relchecks = 0 AND NOT EXISTS ( \
            SELECT FROM pg_attribute WHERE attrelid = t.oid AND attnum > 0 AND (atttypid >= 16384 OR attgenerated <> '') \
            UNION ALL SELECT FROM pg_index WHERE indrelid = t.oid AND (indexprs IS NOT NULL OR indpred IS NOT NULL) \
            UNION ALL SELECT FROM pg_statistic_ext WHERE stxrelid = t.oid))"
    };
}

/// Two recursive WITH queries: the stored `expressions` of the tables in `family`, and the user `types` that they or the columns of
/// this table use.
///
/// The surrounding query must define `family`, with a column `oid`. It lists this table and the relatives whose expressions count
/// too, such as the partitioned tables above it. `$table` is the SQL for the OID of "this table". The expressions are those of
/// constraints, indexes, generated columns, statistics and partition keys.
macro_rules! expressions_and_types {
    ($table:literal) => {
        concat!(
            "expressions(x) AS (SELECT e.x FROM family t CROSS JOIN LATERAL ( \
                SELECT conbin::text FROM pg_constraint WHERE conrelid = t.oid \
                UNION ALL SELECT concat(indexprs, indpred) FROM pg_index WHERE indrelid = t.oid \
                UNION ALL SELECT d.adbin::text FROM pg_attrdef d JOIN pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum \
                    WHERE d.adrelid = t.oid AND a.attgenerated <> '' \
                UNION ALL SELECT stxexprs::text FROM pg_statistic_ext WHERE stxrelid = t.oid \
                UNION ALL SELECT partexprs::text FROM pg_partitioned_table WHERE partrelid = t.oid) e(x) WHERE e.x <> ''), \
            types(oid) AS (SELECT unnest(ARRAY(SELECT oid FROM (SELECT atttypid FROM pg_attribute WHERE attrelid = ",
            $table,
            " AND attnum > 0 \
                    UNION ALL SELECT m[1]::oid FROM expressions, regexp_matches(x, 'typ(?:e|eid|id) ([0-9]+)', 'g') m) used(oid) \
                    WHERE oid >= 16384)) \
                UNION SELECT unnest(ARRAY(SELECT part.oid FROM pg_type y CROSS JOIN LATERAL (",
            parts_of_y!(),
            ") part(oid) WHERE y.oid = t.oid AND part.oid >= 16384)) FROM types t)"
        )
    };
}

/// A condition on the results of `expressions_and_types!`: one of them runs code. For a type, that may be a domain's CHECK, a
/// cast from the type, or the difference function of a range.
macro_rules! family_has_code {
    () => {
        concat!(
            "EXISTS (SELECT FROM expressions, ",
            functions_in_x!(),
            " WHERE ",
            is_code!(),
            ") OR EXISTS (SELECT FROM pg_type y WHERE y.oid = ANY (ARRAY(TABLE types)) AND (",
            y_has_code!(),
            " OR EXISTS (SELECT FROM pg_proc p WHERE p.oid = ANY (ARRAY(SELECT castfunc FROM pg_cast WHERE castsource = y.oid \
                UNION ALL SELECT rngsubdiff::oid FROM pg_range WHERE rngtypid = y.oid)) AND ",
            is_code!(),
            ")))"
        )
    };
}

/// A condition on `pg_roles r`: the role can get the service account's privileges anyway.
macro_rules! is_privileged {
    () => {
        "(r.rolsuper OR pg_has_role(r.oid, current_user, 'MEMBER'))"
    };
}
pub(super) use {
    expressions_and_types, family_has_code, functions_in_x, is_code, is_privileged, parts_of_y, t_is_simple,
    y_has_code,
};
