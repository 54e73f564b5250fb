//! Makes a schedule from a seed. Each schedule uses few statement forms and favours one key and one condition, so that
//! its sessions meet. Most subqueries read the first table, and most simple writes change it.

use super::schedule::{Action, MAX_SESSIONS, Schedule, Scope, Statement, Step, TABLES, Transaction};
use super::statements::{self, CONDITIONS, READS, SIMPLE_WRITES};
use atone_tests::servers::Kind;
use rand::prelude::*;
use std::collections::VecDeque;

const MAX_ID: u32 = 5;
const LEVELS: [&str; 2] = ["READ COMMITTED", "REPEATABLE READ"];

pub fn schedule(kind: Kind, seed: u64) -> Schedule {
    let mut generator = Generator::new(kind, seed);
    let setup = TABLES.map(|table| generator.rows(table)).to_vec();
    let sessions = generator.rng.random_range(2..=MAX_SESSIONS);
    let acyclic = generator.theme == Theme::Undecided;
    let default = LEVELS[usize::from(!kind.is_postgres())];
    let levels = (0..sessions).map(|_| if acyclic { default } else { generator.pick(&LEVELS) }).collect();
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
    Schedule { seed, acyclic, setup, levels, steps }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Theme {
    Mixed,
    /// The first session changes the rows that the others' joins and subqueries read.
    ChangedSource,
    /// The sessions compete to create one row, and the first transaction is rolled back.
    OneNewRow,
    /// At the default isolation level, global transactions stay undecided, and half roll back under their waiters.
    Undecided,
}

struct Generator {
    theme: Theme,
    kind: Kind,
    rng: StdRng,
    forms: Vec<&'static str>,
    hot_id: u32,
    hot_condition: &'static str,
    /// The number of the transaction that is rolled back, if there are that many.
    rolled_back: usize,
    /// The number of the current transaction.
    number: usize,
}

impl Generator {
    fn new(kind: Kind, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let theme = match rng.random_range(0..25) {
            0 => Theme::OneNewRow,
            1..12 => Theme::ChangedSource,
            19.. => Theme::Undecided,
            _ => Theme::Mixed,
        };
        let mut complex = statements::complex(kind);
        if theme == Theme::ChangedSource {
            complex.retain(|form| ["{o}", "{s}", "{first}"].iter().any(|source| form.contains(source)));
        }
        let (pools, hot_id, rolled_back) = match theme {
            Theme::OneNewRow => ([statements::inserts_if_absent(kind); 3], MAX_ID, 1),
            Theme::ChangedSource => ([&complex[..]; 3], 1, rng.random_range(2..=20)),
            Theme::Mixed | Theme::Undecided => {
                ([SIMPLE_WRITES, &complex, &complex], rng.random_range(1..=3), rng.random_range(1..=20))
            }
        };
        let forms = pools.iter().filter_map(|pool| pool.choose(&mut rng).copied()).collect();
        let hot_condition = CONDITIONS[rng.random_range(0..CONDITIONS.len())];
        Self { kind, rng, theme, forms, hot_id, hot_condition, rolled_back, number: 0 }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).expect("there is a choice")
    }

    fn rows(&mut self, table: &str) -> String {
        let missing = self.rng.random_range(2..=MAX_ID);
        let ids =
            (1..MAX_ID).filter(|id| *id != missing || self.theme == Theme::Undecided).collect::<Vec<_>>();
        let rows: Vec<_> =
            ids.iter().map(|id| format!("({id}, {}, 0, {id})", self.pick(&[0, 0, 1, 2]))).collect();
        format!("INSERT INTO {table} VALUES {}", rows.join(", "))
    }

    fn script(&mut self, session: usize) -> VecDeque<(Transaction, Action)> {
        let mut script = VecDeque::new();
        for _ in 0..self.pick(&[1, 2, 2]) {
            self.number += 1;
            let undecided = self.theme == Theme::Undecided;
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
        if self.theme == Theme::Undecided {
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
        let target = usize::from(form.contains("{o}") == self.rng.random_bool(0.85));
        Action::Run(Statement {
            template: self.expand(form, target),
            prepared: self.rng.random_ratio(2, 5),
            inserts_if_absent: statements::inserts_if_absent(self.kind).contains(&form),
        })
    }

    fn expand(&mut self, form: &str, target: usize) -> String {
        let parts = form.split(['{', '}']).enumerate();
        parts.map(|(at, part)| if at % 2 == 0 { part.to_owned() } else { self.value(part, target) }).collect()
    }

    fn value(&mut self, placeholder: &str, target: usize) -> String {
        let form = match placeholder {
            "t" => TABLES[target],
            "o" => TABLES[1 - target],
            "s" => TABLES[self.pick(&[0, 0, 0, 0, 1])],
            "id" | "u" if self.rng.random_bool(0.7) => return format!("[{}]", self.hot_id),
            "id" => return format!("[{}]", self.rng.random_range(1..=MAX_ID + 1)),
            "u" => return format!("[{}]", self.rng.random_range(MAX_ID - 1..=2 * MAX_ID)),
            "n" => self.pick(&["[0]", "[1]", "[2]"]),
            "w" => return self.number.to_string(),
            "if" if self.rng.random_bool(0.7) => self.hot_condition,
            "if" => self.pick(CONDITIONS),
            "row" => self.pick(&["({id}, {n}, {w}, {u})", "({id}, {n}, {w}, NULL)"]),
            "first" => self.pick(&[
                "SELECT id, n FROM {s} WHERE n = 0 ORDER BY id LIMIT 1",
                "SELECT id, n FROM {s} WHERE {if} ORDER BY n, id LIMIT 2",
            ]),
            "share" if self.kind == Kind::Maria => "LOCK IN SHARE MODE",
            "share" => "FOR SHARE",
            other => panic!("unknown placeholder {other}"),
        };
        self.expand(form, target)
    }
}
