//! Finds the relations that DDL names, in a statement or in the body of a routine.
//!
//! The proxy makes such DDL wait for the undecided branches of those tables, unless it is *additive*, as a new nullable column is
//! (`crate::alter`).
//!
//! An `Extension` describes DDL that looks additive, and has nothing to do with CREATE EXTENSION. Whether it really is depends on
//! the table's current definition. A list of words, as in `is(at, "A B")` or `has("A B")`, means any one of them. `is_phrase`
//! matches words in sequence, with `|` between alternatives.

use super::token_list;
use crate::{
    alter::{Extension, additive, additive_index},
    token::Cursor,
};

/// A TRUNCATE, ALTER TABLE, DROP of tables or indexes, or CREATE of a trigger, an index, a partition or a table with foreign keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Ddl<'s> {
    /// Its tables or indexes, as written. The parent of a new foreign key counts too. Its undecided rows were written before that
    /// key existed, so they may lack the global locks that keep a child from referencing a row which an undo will delete.
    pub relations: Vec<&'s str>,
    /// The table that it alters or adds something to, without its schema and as the catalog spells it.
    pub altered: Option<String>,
    /// What it adds to the table. `None` if it is certainly not additive.
    pub extension: Option<Extension>,
    /// It drops something or cascades, and so may also lock tables that it does not name.
    pub reaches_further: bool,
}

/// The tables that the DDL in a routine or DO block may change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NestedDdl {
    /// As in [`Ddl::relations`].
    pub relations: Vec<String>,
    /// Part of a statement is computed, so it may lock any table. A DROP or CASCADE does not set this, because the proxy assumes
    /// of all nested DDL that it may lock its tables' neighbours.
    pub reaches_further: bool,
}

impl<'s> Ddl<'s> {
    /// Reads a statement of one of the kinds that `Ddl` lists. `None` for any other.
    pub fn read(text: &'s str) -> Option<Self> {
        // The session's `standard_conforming_strings` is not known here, so try on, and then off.
        let list = token_list(text, true).or_else(|_| token_list(text, false)).ok()?;
        let all = list.cursor();

        // `parents` are the tables that its foreign keys reference.
        let parents = all.indexes().filter(|at| all.is(*at, "REFERENCES"));
        let parents = parents.filter_map(|at| Some(&text[name_at(all, at + 1)?.bytes()]));

        // In `CREATE [UNLOGGED|TEMP] TABLE`, the new table has no undecided rows. Only the other tables that it names matter.
        if all.is(0, "CREATE") && all.part(1..3).has("TABLE") {
            return Self::of_create_table(text, all, parents.collect());
        }

        // Find the token at which the first relation is named. Further ones may follow it after commas in TRUNCATE and DROP.
        let mut at = first_relation(all)?;
        let is_list = all.is(0, "TRUNCATE DROP");

        // Read the relations.
        let mut relations = Vec::new();
        loop {
            // Skip the optional words before a name.
            while all.is(at, "TABLE IF EXISTS ONLY") {
                at += 1;
            }
            let name = name_at(all, at)?;
            relations.push(&text[name.bytes()]);
            at += name.len();
            if !is_list || !all.is_punct(at, b',') {
                break;
            }
            at += 1;
        }
        relations.extend(parents);

        // `at` is just after the only relation's name. The tokens from there on decide whether the statement may be additive.
        let altered = (!is_list).then(|| all.name(at - 1).unwrap_or_default());
        let extension = if all.is(0, "ALTER") {
            additive(all.skip(at))
        } else if all.is_phrase(0, "CREATE INDEX") {
            additive_index(all.skip(at))
        } else {
            None
        };

        // `DROP DEFAULT` and `DROP NOT NULL` only change a column.
        let drops = |at: usize| all.is(at, "DROP") && !all.is(at + 1, "DEFAULT NOT");
        let reaches_further = all.indexes().any(drops) || (all.is(0, "TRUNCATE") && all.has("CASCADE"));
        Some(Self { relations, altered, extension, reaches_further })
    }

    /// A CREATE TABLE concerns only the tables that its foreign keys reference, and the table of which it is a partition.
    fn of_create_table(text: &'s str, all: Cursor<'_>, referenced: Vec<&'s str>) -> Option<Self> {
        let has_foreign_keys = !referenced.is_empty();
        let mut ddl = Self { relations: referenced, ..Self::default() };
        if let Some(at) = all.top_level().find(|at| all.is_phrase(*at, "PARTITION OF")) {
            let partitioned = name_at(all, at + 2)?;
            ddl.altered = partitioned.name(partitioned.len() - 1);
            ddl.relations.insert(0, &text[partitioned.bytes()]);

            // A new partition may be additive, unless it has a foreign key.
            if !has_foreign_keys {
                ddl.extension = Some(Extension { adds_partition: true, ..Extension::default() });
            }
        }
        if ddl.relations.is_empty() { None } else { Some(ddl) }
    }
}

/// The index of the token after the keywords that begin a statement of `Ddl`, other than CREATE TABLE.
fn first_relation(all: Cursor<'_>) -> Option<usize> {
    if all.is(0, "TRUNCATE") {
        return Some(1);
    }
    if all.is_phrase(0, "DROP TABLE|INDEX") || all.is_phrase(0, "ALTER TABLE") {
        return Some(2);
    }

    // The table follows ON in `CREATE [OR REPLACE] [CONSTRAINT] TRIGGER` and `CREATE [UNIQUE] INDEX`.
    let is_trigger_or_index = all.part(1..5).has("TRIGGER") || all.is(1, "INDEX UNIQUE");
    if all.is(0, "CREATE") && is_trigger_or_index {
        return Some(all.find("ON")? + 1);
    }
    None
}

impl NestedDdl {
    /// Searches the body of a routine or DO block for the statements that `Ddl` lists. `None` if it has none. Text inside strings
    /// counts too, because the body may execute it.
    pub fn of(body: &str) -> Option<Self> {
        let lower = body.to_ascii_lowercase();
        let mut found: Option<Self> = None;
        let in_name = |c: char| c.is_alphanumeric() || c == '_';
        // The names that such a body computes are usually those of its temporary tables.
        let has_temporary = lower.split(|c| !in_name(c)).any(|word| word == "temp" || word == "temporary");
        let starts =
            ["alter", "drop", "truncate", "create"].into_iter().flat_map(|word| lower.match_indices(word));

        // Read each possible statement up to its semicolon. After a `%` of `format` or a `||`, its text is computed.
        for (at, _) in starts.filter(|(at, _)| !lower[..*at].ends_with(in_name)) {
            let statement = body[at..].split(';').next().unwrap_or_default();
            let literal = statement.split('%').next().and_then(|s| s.split("||").next()).unwrap_or_default();
            let is_computed = literal.len() < statement.len();
            // Blank out the quotes and operators of the surrounding dynamic SQL, so that the rest can be lexed as DDL.
            let statement = statement.replace(['\'', '$', '%', '|'], " ");

            // A computed statement is ignored in a body that has temporary tables.
            if is_computed && has_temporary {
                continue;
            }
            let Some(ddl) = Ddl::read(&statement) else { continue };
            let found = found.get_or_insert_default();

            // A name counts only if it stands before the computed part.
            let written_out = ddl.relations.into_iter().filter(|name| literal.contains(name));
            found.relations.extend(written_out.map(str::to_owned));
            found.reaches_further |= is_computed;
        }
        found
    }
}

/// The dotted name that starts at this token. `None` if there is none, or if it ends in a dot and so is incomplete.
pub(super) fn name_at(tokens: Cursor<'_>, at: usize) -> Option<Cursor<'_>> {
    Some(tokens.dotted_name(at)).filter(|name| name.is_name(0) && !tokens.is_punct(at + name.len(), b'.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_index_of_plain_columns_is_additive() {
        for (text, is_additive) in [
            ("CREATE INDEX i ON t (a, b DESC NULLS LAST)", true),
            ("CREATE INDEX ON s.t USING gin (doc jsonb_path_ops) WITH (fastupdate = off)", true),
            ("CREATE INDEX i ON t ((body::int))", false),
            ("CREATE INDEX i ON t (a, lower(b))", false),
            ("CREATE INDEX i ON t (a) WHERE b::int > 0", false),
            ("CREATE UNIQUE INDEX i ON t (a)", false),
        ] {
            assert_eq!(Ddl::read(text).unwrap().extension.is_some(), is_additive, "{text}");
        }
    }

    #[test]
    fn no_call_in_an_index_passes_for_a_prefix_length() {
        for arguments in ["10", "100, n", "2 * n", "n, 2"] {
            for columns in ["f(#)", "a, f(#)", "f(#) DESC, a"] {
                let text = format!("CREATE INDEX ON t ({})", columns.replace('#', arguments));
                assert_eq!(Ddl::read(&text).unwrap().extension, None, "{text}");
            }
        }
    }

    #[test]
    fn a_new_column_is_judged_alike_under_every_name() {
        let extension = |verb: &str, name: &str, definition: &str| {
            let text = format!("ALTER TABLE t {verb} {name} {definition}");
            Ddl::read(&text).unwrap().extension
        };
        for name in ["key", "index", "fulltext", "period", "system", "spatial", "vector", "partition"] {
            for kind in ["int", "varchar(36)", "numeric(9, 2)"] {
                for rule in
                    ["", "NOT NULL", "NOT NULL DEFAULT '1'", "UNIQUE", "DEFAULT f()", "REFERENCES p (id)"]
                {
                    let definition = format!("{kind} {rule}");
                    let expected = extension("ADD COLUMN", "plain", &definition);
                    for verb in ["ADD COLUMN", "ADD COLUMN IF NOT EXISTS"] {
                        assert_eq!(
                            extension(verb, name, &definition),
                            expected,
                            "{verb} {name} {definition}"
                        );
                    }

                    // Without COLUMN, such a word may begin something else, so the statement waits.
                    assert_eq!(extension("ADD", name, &definition), None, "ADD {name} {definition}");
                }
            }
        }
    }

    #[test]
    fn the_tables_of_ddl_in_a_body_are_found() {
        for (body, expected) in [
            (
                "BEGIN IF x THEN ALTER TABLE s.t ADD a int REFERENCES p; END IF; TRUNCATE u; END",
                Some(("s.t p u", false)),
            ),
            ("BEGIN EXECUTE 'DROP TABLE old'; END", Some(("old", false))),
            ("BEGIN EXECUTE format('DROP TABLE %s', name); END", Some(("", true))),
            ("BEGIN EXECUTE format('ALTER TABLE t DROP %I', name); END", Some(("t", true))),
            ("BEGIN EXECUTE 'TRUNCATE ' || name; END", Some(("", true))),
            ("BEGIN CREATE TEMP TABLE x (a int); EXECUTE 'DROP TABLE ' || name; END", None),
            ("BEGIN UPDATE t SET dropped = true, truncated = false; CREATE TABLE n (a int); END", None),
        ] {
            let found = NestedDdl::of(body).map(|ddl| (ddl.relations.join(" "), ddl.reaches_further));
            assert_eq!(found, expected.map(|(names, further)| (names.to_owned(), further)), "{body}");
        }
    }
}
