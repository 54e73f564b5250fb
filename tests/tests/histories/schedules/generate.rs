//! Makes a schedule from a seed. Each schedule uses few statement forms and favours one key and one condition, so that
//! its sessions meet. Most subqueries read the first table, and most simple writes change it.

use super::schedule::{
    Action, Election, Fault, MAX_SESSIONS, Reads, Schedule, Scope, Statement, Step, Transaction,
};
use super::statements::{self, CASCADES, CONDITIONS, MOVES, READS, SEARCHES, SIMPLE_WRITES, WITHOUT_WAIT};
use atone_tests::servers::Kind;
use rand::prelude::*;
use std::collections::VecDeque;

const MAX_ID: u32 = 5;
const LEVELS: [&str; 2] = ["READ COMMITTED", "REPEATABLE READ"];

type Script = VecDeque<(Transaction, Action)>;

/// Two or three sessions with statements of all forms. Most decisions follow the local commit at once.
pub(crate) fn mixed(kind: Kind, seed: u64) -> Schedule {
    let mut generator = Generator::mixed(kind, seed);
    let setup = generator.tables.map(|table| generator.rows(table)).to_vec();
    let sessions = generator.rng.random_range(2..MAX_SESSIONS);
    let strict = generator.theme == Theme::ByKey;
    let default = LEVELS[usize::from(!kind.is_postgres())];
    let levels = (0..sessions).map(|_| if strict { default } else { generator.pick(&LEVELS) }).collect();
    let mut scripts: Vec<_> = (0..sessions).map(|session| generator.script(session)).collect();
    let mut steps = Vec::new();
    // A transaction that begins early has an old snapshot, or holds its locks for long.
    for script in &mut scripts {
        if script[0].1 == Action::Begin && generator.rng.random_bool(0.6) {
            for (transaction, action) in script.drain(..2) {
                steps.push(Step { id: steps.len(), transaction, action });
            }
        }
    }
    while let Some(script) = scripts.choose_mut(&mut generator.rng) {
        let (transaction, action) = script.pop_front().expect("empty scripts are removed");
        steps.push(Step { id: steps.len(), transaction, action });
        scripts.retain(|script| !script.is_empty());
    }
    Schedule { kind, seed, fault: None, strict, tables: generator.tables, setup, levels, steps }
}

/// Two to four transactions, each in its own session, that stay undecided across each other's steps. The first is global,
/// and moves rows into or out of the others' conditions.
pub(crate) fn undecided(kind: Kind, seed: u64) -> Schedule {
    let mut generator = Generator::undecided(kind, seed);
    let setup = generator.tables.map(|table| generator.rows(table)).to_vec();
    interleave(&mut generator, seed, setup)
}

/// Like [`undecided`], with an election before one of the steps. It also has cascades, NOWAIT, and unique indexes with an expression
/// or a condition.
pub(crate) fn faults(kind: Kind, seed: u64) -> Schedule {
    let mut generator = Generator::undecided(kind, seed);
    let mut setup = Vec::new();
    match generator.rng.random_range(0..10) {
        0..3 => {
            generator.tables = [generator.pick(&["deleted", "orphaned"]), "parent"];
            generator.forms =
                statements::searching(kind)[..6].choose_multiple(&mut generator.rng, 2).copied().collect();
            generator.moves = CASCADES.to_vec();
            setup.push(format!(
                "INSERT INTO parent VALUES {}",
                (1..=MAX_ID).map(|id| format!("({id}, 0, 0, NULL)")).collect::<Vec<_>>().join(", ")
            ));
        }
        3..6 => {
            generator.tables = [generator.pick(&["by_expression", "partial"]), "b"];
            generator.forms = statements::unique_values(kind);
            generator.moves = generator.forms.clone();
        }
        6 | 7 => {
            let form = generator.pick(WITHOUT_WAIT);
            generator.forms = vec![form, "UPDATE {t} SET w = {w} WHERE id = {id} AND n = {n}"];
        }
        _ => {}
    }
    for table in generator.tables.into_iter().filter(|table| *table != "parent") {
        setup.push(generator.rows(table));
    }
    let schedule = interleave(&mut generator, seed, setup);
    let step = schedule.steps[generator.rng.random_range(1..schedule.steps.len())].id;
    let election = if generator.rng.random_ratio(1, 3) { Election::AfterCrash } else { Election::ByTransfer };
    Schedule { fault: Some(Fault { step, election }), ..schedule }
}

/// Makes the transactions of [`undecided`], and the order of their steps.
fn interleave(generator: &mut Generator, seed: u64, setup: Vec<String>) -> Schedule {
    let kind = generator.kind;
    let other_level = generator.rng.random_bool(if kind.is_postgres() { 0.2 } else { 0.5 });
    let levels = vec![LEVELS[usize::from(kind.is_postgres() == other_level)]; MAX_SESSIONS];
    let mut sessions: Vec<usize> = (0..MAX_SESSIONS).collect();
    sessions.shuffle(&mut generator.rng);
    sessions.truncate(generator.rng.random_range(2..=MAX_SESSIONS));
    let mut scripts: Vec<_> =
        sessions.into_iter().map(|session| generator.undecided_script(session)).collect();
    let head_start = if generator.rng.random_bool(0.7) { scripts[0].len() - 1 } else { 0 };
    let mut order: Vec<_> = scripts[0].drain(..head_start).collect();
    let weight = |script: &Script| if script[0].1 == Action::Decide { 1 } else { 5 };
    while let Ok(script) = scripts.choose_weighted_mut(&mut generator.rng, weight) {
        order.extend(script.pop_front());
        scripts.retain(|script| !script.is_empty());
    }
    let steps =
        order.into_iter().enumerate().map(|(id, (transaction, action))| Step { id, transaction, action });
    let (tables, steps) = (generator.tables, steps.collect());
    Schedule { kind, seed, fault: None, strict: true, tables, setup, levels, steps }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Theme {
    Mixed,
    /// The first session changes the rows that the others' joins and subqueries read.
    ChangedSource,
    /// The sessions compete to create one row, and the first transaction is rolled back.
    OneNewRow,
    /// At the default isolation level, global transactions stay undecided, and half roll back under their waiters. They
    /// name their rows by key, and lock them in one order.
    ByKey,
    /// All global transactions stay undecided, and most conditions name no unique key.
    Undecided,
}

struct Generator {
    theme: Theme,
    kind: Kind,
    rng: StdRng,
    tables: [&'static str; 2],
    forms: Vec<&'static str>,
    /// The forms with which the first transaction changes what the others find.
    moves: Vec<&'static str>,
    conditions: &'static [&'static str],
    hot_id: u32,
    hot_condition: &'static str,
    /// The number of the transaction that is rolled back, if there are that many.
    rolled_back: usize,
    /// The number of the current transaction.
    number: usize,
}

impl Generator {
    fn mixed(kind: Kind, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let theme = match rng.random_range(0..25) {
            0 => Theme::OneNewRow,
            1..12 => Theme::ChangedSource,
            19.. => Theme::ByKey,
            _ => Theme::Mixed,
        };
        let mut complex = statements::complex(kind);
        if theme == Theme::ChangedSource {
            complex.retain(|form| statements::has_source(form));
        }
        let (pools, hot_id, rolled_back) = match theme {
            Theme::OneNewRow => ([statements::inserts_if_absent(kind); 3], MAX_ID, 1),
            Theme::ChangedSource => ([&complex[..]; 3], 1, rng.random_range(2..=20)),
            Theme::Mixed | Theme::ByKey | Theme::Undecided => {
                ([SIMPLE_WRITES, &complex, &complex], rng.random_range(1..=3), rng.random_range(1..=20))
            }
        };
        let forms = pools.iter().filter_map(|pool| pool.choose(&mut rng).copied()).collect();
        let hot_condition = CONDITIONS[rng.random_range(0..CONDITIONS.len())];
        let (tables, conditions) = (["a", "b"], CONDITIONS);
        Self {
            kind,
            rng,
            theme,
            tables,
            forms,
            moves: MOVES.to_vec(),
            conditions,
            hot_id,
            hot_condition,
            rolled_back,
            number: 0,
        }
    }

    fn undecided(kind: Kind, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let tables = if rng.random_bool(0.7) { ["c", "b"] } else { ["a", "b"] };
        let mut forms: Vec<_> = statements::searching(kind).choose_multiple(&mut rng, 2).copied().collect();
        if rng.random_bool(0.2) {
            forms.truncate(1);
            forms.extend(statements::copying(kind).choose(&mut rng));
        }
        let (hot_id, hot_condition) =
            (rng.random_range(1..=2), SEARCHES[rng.random_range(0..SEARCHES.len())]);
        let rolled_back = usize::from(rng.random_bool(0.75));
        let (theme, conditions) = (Theme::Undecided, SEARCHES);
        Self {
            kind,
            rng,
            theme,
            tables,
            forms,
            moves: MOVES.to_vec(),
            conditions,
            hot_id,
            hot_condition,
            rolled_back,
            number: 0,
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).expect("there is a choice")
    }

    fn rows(&mut self, table: &str) -> String {
        let missing = self.rng.random_range(2..=MAX_ID);
        let ids = (1..MAX_ID).filter(|id| *id != missing || self.theme == Theme::ByKey).collect::<Vec<_>>();
        let row = |id: &u32| {
            let null = self.theme == Theme::Undecided && self.rng.random_bool(0.5);
            let u = if null { "NULL".to_owned() } else { id.to_string() };
            format!("({id}, {}, 0, {u})", self.pick(&[0, 0, 1, 2]))
        };
        let rows: Vec<_> = ids.iter().map(row).collect();
        format!("INSERT INTO {table} VALUES {}", rows.join(", "))
    }

    fn undecided_script(&mut self, session: usize) -> Script {
        self.number += 1;
        let scope = match self.number {
            number if number == self.rolled_back => Scope::GlobalRollback,
            1 => Scope::GlobalCommit,
            _ => self.pick(&[
                Scope::Local,
                Scope::Local,
                Scope::GlobalCommit,
                Scope::GlobalCommit,
                Scope::GlobalRollback,
            ]),
        };
        let (local, autocommit) = (scope == Scope::Local, self.rng.random_bool(0.5));
        let count = if local && autocommit { 1 } else { self.pick(&[1, 1, 2]) };
        let (forms, moves) = (self.forms.clone(), self.moves.clone());
        let chance_of_move = if self.number == 1 { 0.8 } else { 0.25 };
        let mut actions = Vec::from_iter((!autocommit).then_some(Action::Begin));
        for _ in 0..count {
            let forms = if self.rng.random_bool(chance_of_move) { &moves } else { &forms };
            actions.push(self.statement(forms));
        }
        if !autocommit {
            actions.push(if local && self.rng.random_bool(0.1) { Action::Rollback } else { Action::Commit });
        }
        actions.extend((!local).then_some(Action::Decide));
        let transaction = Transaction { number: self.number, session, autocommit, scope, held: true };
        actions.into_iter().map(|action| (transaction, action)).collect()
    }

    fn script(&mut self, session: usize) -> Script {
        let mut script = VecDeque::new();
        for _ in 0..self.pick(&[1, 2, 2]) {
            self.number += 1;
            let undecided = self.theme == Theme::ByKey;
            let scope = if self.number == self.rolled_back || undecided && self.rng.random_ratio(2, 5) {
                Scope::GlobalRollback
            } else {
                self.pick(&[Scope::Local, Scope::GlobalCommit, Scope::GlobalCommit, Scope::GlobalCommit])
            };
            let held = undecided
                || scope == Scope::GlobalRollback
                    && (self.theme == Theme::OneNewRow || self.rng.random_ratio(1, 4));
            let autocommit = self.rng.random_ratio(2, 5);
            let transaction = Transaction { number: self.number, session, autocommit, scope, held };
            script.extend(self.actions(transaction).into_iter().map(|action| (transaction, action)));
        }
        script
    }

    fn actions(&mut self, transaction: Transaction) -> Vec<Action> {
        let changes_source = self.theme == Theme::ChangedSource && transaction.session == 0;
        let forms = if changes_source { statements::SOURCE_CHANGES.to_vec() } else { self.forms.clone() };
        let reads = if changes_source || self.theme == Theme::OneNewRow { 0.0 } else { 0.7 };
        let mut actions = Vec::new();
        if self.theme == Theme::ByKey {
            actions = self.in_key_order(transaction.autocommit);
        } else if transaction.autocommit {
            actions.push(self.statement(&forms));
        } else {
            actions.push(Action::Begin);
            for (forms, chance) in [(READS, reads), (&forms, 1.0), (&forms, 0.3), (READS, reads / 3.0)] {
                if self.rng.random_bool(chance) {
                    actions.push(self.statement(forms));
                }
            }
            actions.push(Action::Commit);
        }
        if transaction.scope != Scope::Local {
            actions.push(Action::Decide);
        }
        actions
    }

    fn in_key_order(&mut self, autocommit: bool) -> Vec<Action> {
        let count = if autocommit { 1 } else { self.rng.random_range(1..=3) };
        let mut rows = (1..=3).choose_multiple(&mut self.rng, count);
        rows.sort_unstable();
        let statements = rows.into_iter().map(|row| {
            let form = self.pick(if row < 3 { statements::BY_KEY } else { statements::BY_CHANGING_KEY });
            self.statement(&[&form.replace('#', &row.to_string())])
        });
        let ends = |action| (!autocommit).then_some(action);
        ends(Action::Begin).into_iter().chain(statements).chain(ends(Action::Commit)).collect()
    }

    fn statement(&mut self, forms: &[&str]) -> Action {
        let form = self.pick(forms);
        let usual = self.theme == Theme::Undecided || self.rng.random_bool(0.85);
        let target = usize::from(form.contains("{o}") == usual);
        let reads = if READS.contains(&form) { Reads::Plain } else { Reads::Locked };
        Action::Run(Statement {
            template: self.expand(form, target),
            prepared: self.rng.random_ratio(2, 5),
            reads,
        })
    }

    fn expand(&mut self, form: &str, target: usize) -> String {
        let parts = form.split(['{', '}']).enumerate();
        parts.map(|(at, part)| if at % 2 == 0 { part.to_owned() } else { self.value(part, target) }).collect()
    }

    fn value(&mut self, placeholder: &str, target: usize) -> String {
        let form = match placeholder {
            "t" => self.tables[target],
            "o" => self.tables[1 - target],
            "s" => self.tables[self.pick(&[0, 0, 0, 0, 1])],
            "id" | "u" if self.rng.random_bool(0.7) => return format!("[{}]", self.hot_id),
            "id" => return format!("[{}]", self.rng.random_range(1..=MAX_ID + 1)),
            "u" => return format!("[{}]", self.rng.random_range(MAX_ID - 1..=2 * MAX_ID)),
            "n" => self.pick(&["[0]", "[1]", "[2]"]),
            "w" => return self.number.to_string(),
            "if" if self.rng.random_bool(0.7) => self.hot_condition,
            "if" => self.pick(self.conditions),
            "row" => self.pick(&["({id}, {n}, {w}, {u})", "({id}, {n}, {w}, NULL)"]),
            "first" => self.pick(&[
                "SELECT id, n FROM {s} WHERE n = 0 ORDER BY id LIMIT 1",
                "SELECT id, n FROM {s} WHERE {if} ORDER BY n, id LIMIT 2",
            ]),
            "next" => "SELECT id FROM {t} WHERE {if} ORDER BY id",
            "share" if self.kind == Kind::Maria => "LOCK IN SHARE MODE",
            "share" => "FOR SHARE",
            other => panic!("unknown placeholder {other}"),
        };
        self.expand(form, target)
    }
}
