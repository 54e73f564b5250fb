//! A cached plan must give what a fresh one gives, whatever values, settings and DDL have come before.

use super::{
    Method, Planner, Plans, RunPlan, Scope, Sql, Values, locking_read::ReadPlan, reservation::Reservation,
    table_plans::Catalog,
};
use crate::settings::{IsolationLevel, Settings};
use atone_proxy_database::{BackendError, Entry};
use atone_proxy_io::plan_cache::PlanMetrics;
use atone_sql::{
    mysql::sql::{SqlMode, tokens},
    table::{Column, ColumnKind, Key, KeyPart, Table},
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use std::{collections::BTreeMap, sync::Arc};

/// Each `#` stands for a literal.
const STATEMENTS: [&str; 20] = [
    "UPDATE stock SET n = n - # WHERE id = #",
    "UPDATE stock SET n = #, code = # WHERE id = # AND code = #",
    "UPDATE stock SET id = # WHERE id = #",
    "UPDATE shop.stock SET note = # WHERE code = # ORDER BY n LIMIT 3",
    "UPDATE stock SET n = 0 WHERE id IN (#, #) OR n BETWEEN # AND #",
    "UPDATE stock SET n = # WHERE id = (SELECT item FROM sale WHERE id = #)",
    "UPDATE stock s JOIN sale l ON l.item = s.id SET s.n = # WHERE l.id = #",
    "DELETE FROM stock WHERE id = #",
    "DELETE FROM sale WHERE item = # AND id > #;",
    "INSERT INTO stock (id, code, n) VALUES (#, #, #)",
    "INSERT INTO stock (id, code) VALUES (#, #), (#, #)",
    "INSERT INTO stock (code, id) VALUES (#, # + 1)",
    "INSERT INTO sale VALUES (#, #)",
    "INSERT INTO stock (id, code) VALUES (#, #) ON DUPLICATE KEY UPDATE n = n + #",
    "INSERT INTO sale (id, item) SELECT #, id FROM stock WHERE code = #",
    "REPLACE INTO sale (id, item) VALUES (#, #)",
    "SELECT n FROM stock WHERE id = # FOR UPDATE",
    "SELECT n FROM stock WHERE code = # AND n > # LOCK IN SHARE MODE",
    "SELECT id FROM stock WHERE n > # ORDER BY id LIMIT 2 FOR UPDATE SKIP LOCKED",
    "SELECT s.n FROM stock s JOIN sale l ON l.item = s.id WHERE l.id = # FOR UPDATE",
];

/// Among them are those that fail a guard, and those whose meaning depends on `sql_mode`.
const LITERALS: [&str; 18] = [
    "0",
    "7",
    "42",
    "18446744073709551616",
    "1.5",
    "1e3",
    "-3",
    "NULL",
    "'7'",
    "'a'",
    "''",
    "'it''s'",
    "'é'",
    r"'a\\b'",
    "'?'",
    "'/* a */'",
    "\"n\"",
    "0x41",
];

const COMMENTS: [&str; 3] = ["", "/*atone_xid='AT1'*/ ", "/* web */ /*atone_xid='AT2'*/"];

/// A catalog whose tables a test redefines.
#[derive(Default)]
struct Tables(BTreeMap<(String, String), Arc<Entry>>);

impl Catalog for Tables {
    async fn table(&self, schema: &str, name: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        Ok(self.0.get(&(schema.to_owned(), name.to_owned())).cloned())
    }

    fn is_mariadb(&self) -> bool {
        false
    }
}

impl Tables {
    /// Gives one table a random definition, or drops it.
    fn redefine(&mut self, random: &mut StdRng) {
        let schema = *["shop", "tenant"].choose(random).unwrap();
        let name = *["stock", "sale"].choose(random).unwrap();
        let place = (schema.to_owned(), name.to_owned());
        if random.random_ratio(1, 12) {
            self.0.remove(&place);
        } else {
            self.0.insert(place, Arc::new(random_entry(schema, name, random)));
        }
    }
}

fn random_entry(schema: &str, name: &str, random: &mut StdRng) -> Entry {
    let text = ColumnKind::Text("utf8mb4".into());
    let kinds = [ColumnKind::Number, ColumnKind::Number, text.clone(), ColumnKind::Binary];
    let column = |name: &str, kind: &ColumnKind| Column { name: name.into(), kind: kind.clone() };
    let mut columns = vec![column("id", kinds.choose(random).unwrap())];
    if name == "stock" {
        columns.extend([column("code", kinds.choose(random).unwrap()), column("n", &ColumnKind::Number)]);
        columns.extend(random.random_bool(0.5).then(|| column("note", &text)));
    } else {
        columns.push(column("item", &ColumnKind::Number));
    }
    let key = |name: &str, columns: &[usize]| Key {
        name: name.into(),
        parts: columns.iter().map(|column| KeyPart { column: *column, prefix: None }).collect(),
    };
    let table = Table {
        schema: schema.into(),
        name: name.into(),
        key: key("PRIMARY", [&[0][..], &[0], &[1], &[0, 1]].choose(random).unwrap()),
        uniques: Vec::from_iter(random.random_bool(0.3).then(|| key("second", &[1]))),
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: (columns[0].kind == ColumnKind::Number && random.random_bool(0.5)).then_some(0),
        insert_order: columns.iter().map(|column| column.name.clone()).collect(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: false,
        builtins: Default::default(),
        columns,
    };
    Entry {
        name: format!("{schema}.{name}"),
        table: Ok(table),
        non_transactional: false,
        triggers: Vec::new(),
        suppressible_foreign_keys: None,
        cascades: Vec::new(),
        parents: Vec::new(),
        related_by_check: Vec::new(),
        confirmed: Default::default(),
        shape: Default::default(),
        specific: atone_proxy_database::DialectEntry::MySql(Default::default()),
    }
}

fn random_settings(random: &mut StdRng) -> Settings {
    let mut one_of = |values: &[&'static str]| *values.choose(random).unwrap();
    let modes = one_of(&[
        "",
        "",
        "ANSI_QUOTES",
        "NO_BACKSLASH_ESCAPES",
        "NO_AUTO_VALUE_ON_ZERO",
        "PAD_CHAR_TO_FULL_LENGTH",
    ]);
    let charset = one_of(&["utf8mb4", "utf8mb4", "latin1"]);
    let select_limit = one_of(&["18446744073709551615", "18446744073709551615", "5"]);
    let increment = one_of(&["1", "2"]);
    let schema = one_of(&["shop", "tenant"]);
    let row = [modes, charset, charset, increment, "67108864", select_limit, "app@%", schema];
    let mut row = row.map(|value| Some(value.into())).to_vec();
    row.extend([None, Some(charset.into()), Some(b"1".into())]);
    Settings::parse(&row).unwrap()
}

fn random_statement(random: &mut StdRng) -> String {
    let mut text = (*COMMENTS.choose(random).unwrap()).to_owned();
    // Most values are plain, so that many statements pass their guards.
    let literals = if random.random_bool(0.5) { &LITERALS[..3] } else { &LITERALS[..] };
    for (at, part) in STATEMENTS.choose(random).unwrap().split('#').enumerate() {
        if at > 0 {
            text += literals.choose(random).unwrap();
        }
        text += part;
    }
    text
}

/// Where a statement runs.
struct Context<'a> {
    tables: &'a Tables,
    settings: &'a Settings,
    scope: Scope,
    level: IsolationLevel,
}

/// What the stages take from a statement's plan.
#[derive(Debug, Default, PartialEq)]
struct Decisions {
    /// What must be equal even if the plan was built from the statement's own literals.
    essentials: Vec<String>,
    /// The keys that it reserves without a query. They are as essential, unless a value has a sign: only a template takes `-3`
    /// for one value. A plan that is built from the text finds such a key by its key query.
    given_keys: String,
    /// The rest, which is equal for equal templates.
    details: Vec<String>,
}

impl Context<'_> {
    async fn decide(&self, plans: &Plans, sql: &Sql) -> Decisions {
        let plan = &sql.plan;
        let planner = Planner::new(self.tables, plans, self.settings, self.scope);
        let mut decisions = Decisions {
            essentials: vec![format!("{:?} {:?}", plan.facts().kind, plan.sole_target())],
            given_keys: String::new(),
            details: vec![format!("{:?} {}", plan.names(), plan.shown())],
        };
        if plan.is_write() {
            let values = match Values::of_write(sql, Vec::new(), self.settings) {
                Ok(values) => values,
                Err(why) => return Decisions { essentials: vec![why.to_string()], ..Decisions::default() },
            };
            if let Some(reservation) = planner.reservation(plan).await {
                self.add_reservation(&mut decisions, &reservation, plan.sql().unwrap(), &values);
            }
            match planner.plan_run(plan, &values, self.level).await {
                Ok((run, _)) => self.add_run(&mut decisions, &run),
                Err(no) => decisions.essentials.push(format!("{no:?}")),
            }
        } else {
            match planner.locking_read(plan).await {
                Ok(read) => self.add_read(&mut decisions, &read, sql),
                Err(no) => decisions.essentials.push(format!("{no:?}")),
            }
        }
        decisions
    }

    fn add_reservation(&self, to: &mut Decisions, reservation: &Reservation, sql: &str, values: &Values) {
        let (rows, (_, table)) = (&reservation.rows, &reservation.tables[0]);
        let given = rows.given(table, values.literals());
        let keys = given.iter().map(|row| (rows.image_query(table, row), rows.keys(table, row, None)));
        // A row whose key is NULL reserves nothing, so it does not matter whether it is listed.
        let keys = Vec::from_iter(keys.filter(|(query, keys)| query.is_some() || !keys.own.is_empty()));
        to.given_keys = format!("{keys:?} {}", rows.is_complete(table, &given));
        to.details.push(format!("{:?}", rows.query().map(|query| query.fill(values.literals()))));
        to.details.push(format!("{:?}", reservation.conditions(sql, self.settings.mode)));
    }

    fn add_run(&self, to: &mut Decisions, run: &RunPlan) {
        let mode = self.settings.mode;
        let method = match &run.method {
            Method::Direct => "direct".to_owned(),
            Method::Matching(targets) => format!("{targets:?}").matches("Target").count().to_string(),
            Method::Given(given) => {
                format!("{:?}", Vec::from_iter(given.queries.iter().map(|query| words_of(query, mode))))
            }
        };
        let image = run.image.as_ref().map(|image| words_of(image, mode));
        to.essentials
            .push(format!("{method} {image:?} {:?} {:?} {:?}", run.named, run.inserted, run.prediction));
        to.details.push(format!("{run:?}"));
    }

    fn add_read(&self, to: &mut Decisions, read: &ReadPlan, sql: &Sql) {
        let values = Values::of(sql, Vec::new(), read.counts.clone(), self.settings).unwrap();
        let key_query = read.key_query.as_ref().map(|query| query.fill(values.literals()));
        to.essentials.push(format!("{:?}", key_query.map(|query| words_of(&query, self.settings.mode))));
        to.essentials.push(format!("{:?}", read.added.as_ref().map(|added| (&added.key, &added.image))));
        if let Some(reservation) = &read.reservation {
            self.add_reservation(to, reservation, &read.sql, &values);
        }
    }
}

/// The tokens of a query, with one space between each two.
fn words_of(query: &str, mode: SqlMode) -> String {
    let all = tokens(query.as_bytes(), mode).unwrap();
    Vec::from_iter(all.iter().map(|token| &query[token.start..token.end])).join(" ")
}

#[tokio::test]
async fn a_cached_plan_decides_as_a_fresh_one_does() {
    const STATEMENTS_PER_SEED: u64 = 1500;
    let mut differences = Vec::new();
    for seed in 0..4 {
        let random = &mut StdRng::seed_from_u64(seed);
        let metrics = Arc::new(PlanMetrics::default());
        let cache = Plans::new(metrics.clone());
        let mut tables = Tables::default();
        (0..12).for_each(|_| tables.redefine(random));
        let sessions: Vec<_> = (0..4).map(|_| random_settings(random)).collect();
        for _ in 0..STATEMENTS_PER_SEED {
            if random.random_ratio(1, 40) {
                tables.redefine(random);
            }
            let settings = sessions.choose(random).unwrap();
            let scope = *[Scope::Global, Scope::Global, Scope::Local].choose(random).unwrap();
            let level =
                *[IsolationLevel::ReadCommitted, IsolationLevel::RepeatableRead].choose(random).unwrap();
            let context = Context { tables: &tables, settings, scope, level };
            let text = random_statement(random);
            let place = format!("seed {seed}, {}, {scope:?}: {text}", settings.plan_context());

            // Sometimes the statement arrives before the session's settings are known.
            let first_read = cache.read(text.clone().into(), random.random_bool(0.8).then_some(settings));
            let cached = context.decide(&cache, &cache.under(&first_read, settings)).await;

            let empty = Plans::new(Arc::default());
            let fresh = context.decide(&empty, &empty.read(text.clone().into(), Some(settings))).await;
            assert_eq!(cached, fresh, "{place}");
            let literal =
                context.decide(&empty, &empty.read_without_template(text.clone().into(), settings)).await;
            let has_other_keys = cached.given_keys != literal.given_keys && !text.contains("= -3");
            if cached.essentials != literal.essentials || has_other_keys {
                differences.push(format!("{place}\n{cached:?}\n{literal:?}"));
            }
        }
        assert!(metrics.hits.get() > STATEMENTS_PER_SEED / 2, "seed {seed} hardly uses the cache");
    }
    assert!(differences.is_empty(), "with and without a template:\n{}", differences.join("\n"));
}

#[test]
fn only_a_plain_call_of_uuid_to_bin_on_mysql_is_built_in() {
    let plans = Plans::new(Arc::default());
    for (call, is_built_in) in [
        ("UUID_TO_BIN(?)", true),
        ("uuid_to_bin(?, 1)", true),
        ("shop.UUID_TO_BIN(?)", false),
        ("shop . UUID_TO_BIN(?)", false),
        ("shop./* a comment */UUID_TO_BIN(?)", false),
        ("`UUID_TO_BIN`(?)", false),
        ("UUID_TO_BIN(f(?))", false),
    ] {
        let plan = plans.read(format!("SELECT n FROM stock WHERE id = {call}").into(), None).plan;
        assert_eq!(plan.calls_no_stored_function(false), is_built_in, "{call}");
        assert!(!plan.calls_no_stored_function(true), "{call}");
    }
}
