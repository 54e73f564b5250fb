//! A cached plan must give what the analysis of a statement's own text gives, whatever the values, the settings and the catalog.

use super::{
    plan::{Plans, Strings},
    text::{Statement, Syntax},
};
use atone_proxy_branch::HasShape;
use atone_proxy_database::{DialectEntry, Entry, PostgresEntry};
use atone_proxy_io::plan_cache::PlanMetrics;
use atone_sql::{
    counter::sign_of,
    postgres::{Class, Filled, MarkerValue, Object, Role, SideEffects, stream},
    table::{Column, ColumnKind, Key, KeyPart, Table},
    template::{Dialect, Lexed},
};
use atone_undo_log::images::postgres::{Argument, Columns, Field, Form, Layout};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

const SEEDS: u64 = 8;
const STATEMENTS_PER_SEED: usize = 1_500;

/// Each `#` stands for a value, and each `~` for whitespace or a comment.
const SHAPES: [&str; 22] = [
    "UPDATE t SET n = n - # WHERE id = #",
    "UPDATE t SET n = COALESCE(n, #) + #, code = #~WHERE id = # AND code = #",
    "UPDATE ONLY t AS x SET id = # WHERE x.id IN (#, #) RETURNING n",
    "UPDATE t SET n = # WHERE id >= # AND id < # AND code <> #",
    "UPDATE t SET n = n + # FROM u WHERE t.id = u.id AND u.n = #",
    "UPDATE t SET n = lookup(#) WHERE id = #::int",
    "DELETE~FROM t WHERE code = #",
    "DELETE FROM t WHERE id = (SELECT id FROM t WHERE n > # LIMIT 1 FOR UPDATE SKIP LOCKED)",
    "INSERT INTO t VALUES (#, #, #)",
    "INSERT INTO t (code, id) VALUES (#, #),~(#, #) ON CONFLICT DO NOTHING",
    "INSERT INTO t (id, n) VALUES (#, #) ON CONFLICT (id) DO UPDATE SET n = t.n + #",
    "INSERT INTO t (id, code) SELECT id + #, # FROM u WHERE n = #",
    "WITH gone AS (DELETE FROM t WHERE id = # RETURNING *) SELECT count(*) FROM gone",
    "SELECT n FROM t WHERE id = #~FOR UPDATE",
    "SELECT n, # FROM t WHERE code = # ORDER BY 1 LIMIT # FOR SHARE NOWAIT",
    "SELECT t.n FROM t JOIN u USING (id) WHERE u.n = # FOR UPDATE OF t",
    "SELECT n FROM totals WHERE id = #",
    "SELECT lookup(#)",
    "SELECT set_config('atone.xid', #, true)",
    "SELECT set_config(#, #, false)",
    "SELECT atone_commit(#)",
    "CALL tidy(#)",
];

/// The values include strings that look like SQL, and those whose end depends on `standard_conforming_strings`.
const VALUES: [&str; 22] = [
    "0",
    "1",
    "-7",
    "13",
    "42",
    "3000000000",
    "1.5",
    "NULL",
    "$1",
    "$2",
    "''",
    "'5'",
    "'lamp'",
    "'it''s'",
    "'größe'",
    "'; DELETE FROM t --'",
    "'/*atone_xid=''other''*/'",
    "'search_path'",
    r"'a\\b'",
    r"'a\' OR id = 9 --'",
    r"E'a\'b'",
    "$q$ $1 ' $q$",
];

const GAPS: [&str; 4] = [" ", "\n  ", " /* FOR UPDATE; */ ", " -- it's\n"];

/// The values of `$1` and `$2`.
const PARAMETERS: [&str; 2] = ["11", "-12"];

fn random_text(random: &mut StdRng) -> String {
    let mut text = String::new();
    for character in SHAPES.choose(random).unwrap().chars() {
        match character {
            '#' => text += VALUES.choose(random).unwrap(),
            '~' => text += GAPS.choose(random).unwrap(),
            _ => text.push(character),
        }
    }
    let tag = format!("/*atone_xid='x{}'*/", random.random::<u32>());
    match random.random_range(0..4) {
        0 => format!("{tag} {text}"),
        1 => format!("{text} {tag}"),
        2 => format!("{text}; {tag}"),
        _ => text,
    }
}

/// What DDL can change: the definition of `t`, and what the views and functions do.
struct Catalog {
    entry: Arc<Entry>,
    side_effects: Arc<SideEffects>,
}

impl Catalog {
    fn random(random: &mut StdRng) -> Self {
        let body = *["SELECT 1", "UPDATE u SET n = 0", "SELECT n FROM u FOR UPDATE"].choose(random).unwrap();
        let routine = Role::Routine { body: body.to_owned(), like_column: false, only_computes: false };
        let view = Role::Relation { locks: random.random() };
        let objects = [
            Object { oid: 20_001, name: "lookup".into(), role: routine, uses: Vec::new() },
            Object { oid: 20_002, name: "totals".into(), role: view, uses: vec![20_001] },
        ];
        Self { entry: Arc::new(random_entry(random)), side_effects: Arc::new(SideEffects::among(&objects)) }
    }
}

/// The table `t`, with one of several primary keys and column types.
fn random_entry(random: &mut StdRng) -> Entry {
    let id_type = *[("int4", 23), ("int8", 20), ("text", 25)].choose(random).unwrap();
    let columns = [("id", id_type), ("code", ("text", 25)), ("n", ("int4", 23))];
    let key = |name: &str, columns: &[usize]| Key {
        name: name.into(),
        parts: columns.iter().map(|&column| KeyPart { column, prefix: None }).collect(),
    };
    let (primary, uniques) = match random.random_range(0..3) {
        0 => (key("t_pkey", &[0]), Vec::new()),
        1 => (key("t_pkey", &[1]), vec![key("t_id", &[0])]),
        _ => (key("t_pkey", &[0, 1]), Vec::new()),
    };
    let column = |(name, (kind, _)): (&str, (&str, u32))| Column {
        name: name.into(),
        kind: ColumnKind::Postgres(format!("pg_catalog.{kind}")),
    };
    let table = Table {
        schema: "s".into(),
        name: "t".into(),
        columns: columns.map(column).into(),
        key: primary,
        uniques,
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: None,
        insert_order: columns.map(|(name, _)| name.to_owned()).into(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: true,
        builtins: Default::default(),
    };
    let field = |at: usize| Field {
        number: 0,
        kind: columns[at].1.1,
        column: Some(at),
        generated: None,
        nesting: Default::default(),
    };
    let layout = Layout {
        oid: 20_000,
        fields: (0..columns.len()).map(field).collect(),
        forms: vec![Form::Plain; columns.len()],
        nullable: vec![false, false, true],
        nulls_equal: Vec::new(),
        deferrable: Vec::new(),
        unvalidated: false,
        partitioned: false,
        locked_as: "s.t".into(),
    };
    let mut specific = PostgresEntry::default();
    specific.self_contained = random.random();
    specific.layout = Some(layout);
    Entry {
        name: "s.t".into(),
        table: Ok(table),
        non_transactional: false,
        triggers: Vec::new(),
        suppressible_foreign_keys: None,
        cascades: Vec::new(),
        parents: Vec::new(),
        related_by_check: Vec::new(),
        confirmed: Default::default(),
        shape: Default::default(),
        specific: DialectEntry::Postgres(specific),
    }
}

/// A query's tokens and parameters. The comments and the whitespace of the client's text do not matter.
fn tokens_of(statement: &Statement, query: Option<Filled>) -> Option<(Vec<String>, Vec<usize>)> {
    let Filled { sql, params } = query?;
    let all = stream(sql.as_bytes(), statement.plan.standard_strings());
    Some((all.map(|token| sql[token.unwrap().span()].to_owned()).collect(), params))
}

/// What the stages learn of a statement, by name.
fn findings(statement: &Statement, plans: &Plans, catalog: &Catalog) -> BTreeMap<&'static str, String> {
    let plan = &statement.plan;
    let values = statement.values();
    let argument = |marker: usize| match values.get(marker)? {
        MarkerValue::Parameter(index) => {
            Some(Argument { kind: 0, binary: false, value: Cow::Borrowed(PARAMETERS[index].as_bytes()) })
        }
        literal => Argument::of_literal(literal),
    };
    let mut found = BTreeMap::new();
    let mut note = |name, value: &dyn std::fmt::Debug| found.insert(name, format!("{value:?}"));

    // What the text alone says.
    match statement.class() {
        Class::Write(write) => note("class", &(write.verb, &write.assigned, write.returning, write.calls)),
        Class::Locking(Some(locking)) => note("class", &(locking.exclusive, locking.skips, locking.waits)),
        class => note("class", &class),
    };
    note("tables", &statement.tables());
    note("tags", &statement.carried().tags);
    let parameter = |index: usize| Some(PARAMETERS[index].to_owned());
    let assigned_xids = statement.carried().settings.iter().map(|setting| setting.xid(parameter));
    note("assigned xids", &Vec::from_iter(assigned_xids));
    note("changes names", &statement.changes_names());
    note("parameters", &statement.parameter_count());
    note("skipped tables", &plan.skipped_tables());
    if matches!(statement.class(), Class::Write(_) | Class::Locking(_)) {
        note("redacted", &statement.redacted().replace(['-', '+'], ""));
        note("written table", &plan.shape().table);
    }
    for old_rows in [false, true] {
        let rewrite = plan.rewrite(Columns { old_rows, stamp: old_rows });
        note(if old_rows { "new rewrite" } else { "old rewrite" }, &rewrite.map(|one| one.apply(values)));
    }

    // What follows from the views and functions.
    note("effects", &plan.effects(&catalog.side_effects).reached);

    // What follows from the table's definition.
    let entries = Vec::from_iter(statement.tables().iter().map(|_| Some(catalog.entry.clone())));
    let on_tables = plans.on_tables(plan, &entries);
    let table = catalog.entry.table.as_ref().unwrap();
    let layout = catalog.entry.as_postgres().layout.as_ref().unwrap();
    let is_insert =
        matches!(statement.class(), Class::Write(write) if write.verb == atone_sql::postgres::Verb::Insert);
    let selected = on_tables.proposed_rows().filter(|rows| is_insert && rows.are_selected());
    let source = selected.and_then(|rows| Some(rows.key_query(&catalog.entry.table_keys()?, values)?.query));
    note("key query", &tokens_of(statement, on_tables.key_query().and_then(|query| query.filled(values))));
    note("source query", &tokens_of(statement, source));
    note("key rewrite", &on_tables.key_rewrite(true).map(|rewrite| rewrite.apply(values)));
    note("returns all changes", &on_tables.returns_all_changes());

    // What follows from the values.
    note("keys", &on_tables.key_sources().map(|sources| sources.given_keys(table, layout, &argument)));
    note("most matches", &plan.comparisons().max_matches(table));
    note("condition", &tokens_of(statement, plan.comparisons().condition_on(values, &["id", "code"])));
    let sign = |marker: usize| sign_of(&argument(marker)?.value);
    note(
        "counters",
        &plan.set_list().map(|items| Vec::from_iter(items.iter().map(|item| item.assignment(&sign)))),
    );
    found
}

#[test]
fn a_cached_plan_gives_what_a_fresh_analysis_gives() {
    let metrics = Arc::new(PlanMetrics::default());
    let mut differences = Vec::new();
    for seed in 0..SEEDS {
        let random = &mut StdRng::seed_from_u64(seed);
        let shared = Plans::new(metrics.clone());
        let unused = Plans::new(Arc::default());
        let mut catalog = Catalog::random(random);
        for _ in 0..STATEMENTS_PER_SEED {
            if random.random_ratio(1, 50) {
                catalog = Catalog::random(random);
            }
            let text = random_text(random);
            let strings = *[Strings::Standard, Strings::Escaped, Strings::Unknown].choose(random).unwrap();
            let syntax = Syntax { strings, reported_standard: true, wide: None };
            let cached = Statement::read(text.as_bytes(), Vec::new(), syntax, &shared);

            // Without a template, the analysis sees the literals themselves, and its plan serves this statement alone.
            let lexed =
                Lexed::of(text.as_bytes(), stream(text.as_bytes(), syntax.is_standard()), Dialect::POSTGRES);
            let fresh =
                Statement::from_lexed(text.as_str().into(), lexed.without_template(), strings, &unused);

            let expected = findings(&fresh, &unused, &catalog);
            for (name, found) in findings(&cached, &shared, &catalog) {
                if expected.get(name) != Some(&found) {
                    let expected = expected.get(name);
                    differences.push(format!(
                        "seed {seed}, {strings:?}, {name} of {text}\n  {found}\n  {expected:?}"
                    ));
                }
            }
        }
    }
    assert!(
        differences.is_empty(),
        "{} differences:\n{}",
        differences.len(),
        differences[..differences.len().min(40)].join("\n")
    );
    assert!(metrics.hits.get() > metrics.misses.get(), "most plans were not from the cache: {metrics:?}");
}

#[test]
fn a_text_and_a_prepared_statement_share_one_plan() {
    let plans = Plans::new(Arc::default());
    let read = |text: &str, strings| {
        let syntax = Syntax { strings, reported_standard: true, wide: None };
        Statement::read(text.as_bytes(), Vec::new(), syntax, &plans).plan
    };
    let text = read("/*atone_xid='x'*/ UPDATE t SET n = n - 1 WHERE code = 'lamp'", Strings::Standard);
    let prepared = "UPDATE t SET n = n - $2 WHERE code = $1";
    assert!(Arc::ptr_eq(&text, &read(prepared, Strings::Standard)));
    assert!(!Arc::ptr_eq(&text, &read(prepared, Strings::Escaped)));
}
