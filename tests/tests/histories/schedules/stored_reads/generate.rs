//! Makes a schedule of transactions that read and then store, from a seed.
//!
//! Both tables have the columns `id`, `grp`, `v` and `w`. A write sets `w` to the number of its transaction. It sets `v` to a set of
//! transactions, as bits: its own, and all from whose rows the transaction has computed that value.

use atone_tests::servers::atone::Outline;
use rand::prelude::*;
use std::time::Duration;

const STEP_WAIT: Duration = Duration::from_millis(40);
pub(crate) const TABLES: [&str; 2] = ["source", "target"];
pub(crate) const MAX_TRANSACTIONS: usize = 5;
/// Every transaction may update these rows. All are in one group.
const SHARED_ROWS: [i32; 2] = [1, 2];
const SHARED_GROUP: i32 = 1;
/// The group of the rows that only one transaction each removes. A reader that misses such a row knows who has removed it.
const REMOVABLE_GROUP: i32 = 2;
const INSERTED_GROUP: i32 = 3;
const OTHER_GROUP: i32 = 4;
const FIRST_REMOVABLE: i32 = 10;
const FIRST_INSERTED: i32 = 20;

pub(crate) struct Schedule {
    pub seed: u64,
    /// The outline of the proxies. A blind one may refuse a statement.
    pub outline: Outline,
    /// Whether the last turn comes late. It is then the decision of the first transaction.
    pub has_slow_writer: bool,
    /// Is added to every id and group. A session remembers its reads, so no two schedules share a key.
    pub offset: i32,
    pub transactions: Vec<Transaction>,
    /// Whose turn it is, as indexes of `transactions`.
    pub turns: Vec<usize>,
    /// How many of the first turns keep their order on a busy machine too. Only the last of them can wait for a lock.
    pub ordered_turns: usize,
    /// How long each later turn waits for the end of the step before it.
    pub step_wait: Duration,
}

pub(crate) struct Transaction {
    /// From 1.
    pub number: i32,
    pub is_global: bool,
    pub level: &'static str,
    pub prepared: bool,
    /// Whether its lock wait ends before a slow writer decides.
    pub is_impatient: bool,
    pub steps: Vec<Step>,
}

#[derive(Clone, Copy)]
pub(crate) struct Step {
    /// The transaction has one connection to each proxy.
    pub proxy: usize,
    pub action: Action,
}

#[derive(Clone, Copy)]
pub(crate) enum Action {
    Begin,
    Read(Read),
    Write(Write),
    Commit,
    Decide { commits: bool },
}

#[derive(Clone, Copy)]
pub(crate) struct Read {
    pub table: &'static str,
    pub rows: Rows,
}

#[derive(Clone, Copy)]
pub(crate) enum Rows {
    ByKey(i32),
    ByGroup(i32),
}

#[derive(Clone, Copy)]
pub(crate) struct Write {
    pub table: &'static str,
    pub change: Change,
}

#[derive(Clone, Copy)]
pub(crate) enum Change {
    Update(i32),
    Insert,
    /// Deletes the transaction's removable row.
    Delete,
    /// Moves that row to another group.
    Move,
}

/// How a transaction spreads its statements over local transactions.
#[derive(Clone, Copy)]
enum Shape {
    /// A global transaction that reads nothing.
    Writer,
    Local,
    GlobalInOne,
    /// It reads through one proxy, and stores through the other.
    GlobalAcrossTwo,
    /// As an ORM does: it loads a row in autocommit, and saves it later on the same connection.
    LoadThenSave,
}

impl Schedule {
    /// Most of these start with a load of an undecided row. In a third the first transaction is slow, and in another third it may
    /// close a cycle.
    pub(crate) fn new(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut schedule = Self::generate(rng, seed);
        if rng.random_bool(0.8) {
            schedule.start_with_load(rng);
        }
        match seed % 3 {
            0 => schedule.make_writer_slow(rng),
            1 => schedule.add_late_step(rng),
            _ => {}
        }
        schedule
    }

    /// Like [`Self::new`], for proxies with a blind outline. Those wait more often, so all lock waits are short.
    pub(crate) fn blind(seed: u64) -> Self {
        let mut schedule = Self { outline: Outline::Blind, ..Self::new(seed) };
        for transaction in &mut schedule.transactions {
            transaction.is_impatient = true;
        }
        schedule
    }

    /// The first transaction writes, and then another loads one of those rows, before any other step.
    fn start_with_load(&mut self, rng: &mut StdRng) {
        // A save in a later transaction must keep the row of its load.
        let can_load = |one: &Transaction| one.is_global || matches!(one.steps[0].action, Action::Begin);
        let first_read =
            |one: &Transaction| one.steps.iter().position(|step| matches!(step.action, Action::Read(_)));
        let mut candidates = self.transactions.iter().enumerate().filter(|(_, one)| can_load(one));
        let Some((reader, at)) = candidates.find_map(|(index, one)| Some((index, first_read(one)?))) else {
            return;
        };

        let write = self.transactions[0].writes().next().expect("every transaction writes");
        let (id, group) = write.row(1);
        let is_listed = group != REMOVABLE_GROUP && rng.random_bool(0.4);
        let rows = if is_listed { Rows::ByGroup(group) } else { Rows::ByKey(id) };
        self.transactions[reader].steps[at].action = Action::Read(Read { table: write.table, rows });

        let writer_turns = std::iter::repeat_n(0, self.transactions[0].steps.len() - 1);
        for index in writer_turns.chain(std::iter::repeat_n(reader, at + 1)) {
            let rest = &mut self.turns[self.ordered_turns..];
            let next = rest.iter().position(|turn| *turn == index).expect("every step has a turn");
            rest[..=next].rotate_right(1);
            self.ordered_turns += 1;
        }
    }

    fn make_writer_slow(&mut self, rng: &mut StdRng) {
        self.postpone_first_decision();
        self.has_slow_writer = true;
        for transaction in &mut self.transactions[1..] {
            transaction.is_impatient = rng.random_bool(0.5);
        }
    }

    /// While the others wait for it, the first transaction writes or loads a row that one of them has written.
    fn add_late_step(&mut self, rng: &mut StdRng) {
        self.postpone_first_decision();
        let reader = self.turns[..self.ordered_turns].last().copied().unwrap_or(1);
        let write = self.transactions[reader].writes().last().expect("every transaction writes");
        let action = match write.change {
            Change::Update(_) => Action::Write(write),
            Change::Insert | Change::Delete | Change::Move => {
                let (id, _) = write.row(self.transactions[reader].number);
                Action::Read(Read { table: write.table, rows: Rows::ByKey(id) })
            }
        };
        let steps = &mut self.transactions[0].steps;
        steps.insert(steps.len() - 1, Step { proxy: rng.random_range(0..2), action });
        self.turns.push(0);
    }

    fn postpone_first_decision(&mut self) {
        let decision =
            self.turns.iter().rposition(|index| *index == 0).expect("every transaction has a step");
        self.turns[decision..].rotate_left(1);
    }

    fn generate(rng: &mut StdRng, seed: u64) -> Self {
        let count = rng.random_range(3..=MAX_TRANSACTIONS);
        let transactions = Vec::from_iter((1..=count as i32).map(|number| transaction(rng, number)));
        let mut turns = Vec::new();
        for (index, transaction) in transactions.iter().enumerate() {
            turns.extend(std::iter::repeat_n(index, transaction.steps.len()));
        }
        turns.shuffle(rng);
        // Mostly the first writer starts, so that the others have an undecided row to read.
        if rng.random_bool(0.7) {
            let first = turns.iter().position(|index| *index == 0).expect("every transaction has a step");
            turns[..=first].rotate_right(1);
        }
        Self {
            seed,
            outline: Outline::Parsed,
            has_slow_writer: false,
            offset: (seed % 1_000_000) as i32 * 100,
            transactions,
            turns,
            ordered_turns: 0,
            step_wait: STEP_WAIT,
        }
    }

    /// The statement that fills a table.
    pub(crate) fn setup(&self, table: &str) -> String {
        let shared = SHARED_ROWS.map(|id| (id, SHARED_GROUP));
        let removable =
            (1..=MAX_TRANSACTIONS as i32).map(|number| (FIRST_REMOVABLE + number, REMOVABLE_GROUP));
        let row = |(id, group): (i32, i32)| format!("({}, {}, 0, 0)", self.offset + id, self.offset + group);
        let rows = Vec::from_iter(shared.into_iter().chain(removable).map(row));
        format!("INSERT INTO {table} VALUES {}", rows.join(", "))
    }
}

fn transaction(rng: &mut StdRng, number: i32) -> Transaction {
    use Shape::*;
    let shapes =
        [Writer, Local, Local, GlobalInOne, GlobalInOne, GlobalAcrossTwo, GlobalAcrossTwo, LoadThenSave];
    let shape = if number == 1 { Writer } else { *shapes.choose(rng).expect("there are shapes") };
    let proxy = rng.random_range(0..2);
    let reads = Vec::from_iter((0..rng.random_range(1..=2)).map(|_| Action::Read(read(rng))));
    let mut writes = vec![Action::Write(write(rng))];
    if rng.random_bool(0.4) {
        let change = Change::Update(shared_row(rng));
        writes.push(Action::Write(Write { table: table(rng), change }));
    }
    let mut steps = Vec::new();
    let mut add = |proxy: usize, in_block: bool, actions: &[Action]| {
        let begin = in_block.then_some(Action::Begin);
        let commit = in_block.then_some(Action::Commit);
        let actions = begin.into_iter().chain(actions.iter().copied()).chain(commit);
        steps.extend(actions.map(|action| Step { proxy, action }));
    };
    match shape {
        Writer => add(proxy, rng.random_bool(0.2), &writes),
        Local | GlobalInOne => add(proxy, true, &[reads, writes].concat()),
        GlobalAcrossTwo => {
            add(proxy, rng.random_bool(0.5), &reads);
            add(1 - proxy, rng.random_bool(0.5), &writes);
        }
        LoadThenSave => {
            let id = shared_row(rng);
            let table = table(rng);
            add(proxy, false, &[Action::Read(Read { table, rows: Rows::ByKey(id) })]);
            add(proxy, rng.random_bool(0.5), &[Action::Write(Write { table, change: Change::Update(id) })]);
        }
    }
    let is_global = matches!(shape, Writer | GlobalInOne | GlobalAcrossTwo);
    if is_global {
        let commits = rng.random_bool(if matches!(shape, Writer) { 0.3 } else { 0.8 });
        steps.push(Step { proxy: rng.random_range(0..2), action: Action::Decide { commits } });
    }
    let levels = ["READ COMMITTED", "READ COMMITTED", "REPEATABLE READ", "REPEATABLE READ", "SERIALIZABLE"];
    let level = levels.choose(rng).expect("there are levels");
    Transaction { number, is_global, level, prepared: rng.random_bool(0.5), is_impatient: false, steps }
}

fn table(rng: &mut StdRng) -> &'static str {
    TABLES[usize::from(rng.random_bool(0.25))]
}

fn shared_row(rng: &mut StdRng) -> i32 {
    SHARED_ROWS[usize::from(rng.random_bool(0.3))]
}

fn read(rng: &mut StdRng) -> Read {
    let rows = match rng.random_range(0..10) {
        0..4 => Rows::ByKey(shared_row(rng)),
        4..6 => Rows::ByGroup(SHARED_GROUP),
        6 => Rows::ByGroup(INSERTED_GROUP),
        7 => Rows::ByGroup(REMOVABLE_GROUP),
        8 => Rows::ByKey(FIRST_REMOVABLE + 1),
        _ => Rows::ByKey(FIRST_INSERTED + 1),
    };
    Read { table: table(rng), rows }
}

fn write(rng: &mut StdRng) -> Write {
    let change = match rng.random_range(0..10) {
        0..5 => Change::Update(shared_row(rng)),
        5..8 => Change::Insert,
        8 => Change::Delete,
        _ => Change::Move,
    };
    Write { table: table(rng), change }
}

impl Read {
    /// The statement, with its parameters in square brackets.
    pub(crate) fn template(self, offset: i32) -> String {
        let condition = match self.rows {
            Rows::ByKey(id) => format!("id = [{}]", offset + id),
            Rows::ByGroup(group) => format!("grp = [{}]", offset + group),
        };
        format!("SELECT id, v, w FROM {} WHERE {condition}", self.table)
    }

    /// The numbers of the transactions that have removed a row which this read would have found. `found` is without the offset.
    pub(crate) fn removers(self, found: &[i32]) -> Vec<i32> {
        let expects = |number: &i32| match self.rows {
            Rows::ByKey(id) => id == FIRST_REMOVABLE + number,
            Rows::ByGroup(group) => group == REMOVABLE_GROUP,
        };
        let is_missing = |number: &i32| !found.contains(&(FIRST_REMOVABLE + number));
        (1..=MAX_TRANSACTIONS as i32).filter(expects).filter(is_missing).collect()
    }
}

impl Transaction {
    fn writes(&self) -> impl Iterator<Item = Write> {
        self.steps
            .iter()
            .filter_map(|step| if let Action::Write(write) = step.action { Some(write) } else { None })
    }
}

impl Write {
    /// The id and the group of the row that the transaction `writer` changes with it.
    fn row(self, writer: i32) -> (i32, i32) {
        match self.change {
            Change::Update(id) => (id, SHARED_GROUP),
            Change::Insert => (FIRST_INSERTED + writer, INSERTED_GROUP),
            Change::Delete | Change::Move => (FIRST_REMOVABLE + writer, REMOVABLE_GROUP),
        }
    }

    /// The statement by which the transaction `number` stores `value`, with its parameters in square brackets.
    pub(crate) fn template(self, offset: i32, number: i32, value: i32) -> String {
        let table = self.table;
        let removable = offset + FIRST_REMOVABLE + number;
        match self.change {
            Change::Update(id) => {
                format!("UPDATE {table} SET v = [{value}], w = [{number}] WHERE id = [{}]", offset + id)
            }
            Change::Insert => {
                let id = offset + FIRST_INSERTED + number;
                let group = offset + INSERTED_GROUP;
                format!("INSERT INTO {table} VALUES ([{id}], [{group}], [{value}], [{number}])")
            }
            Change::Delete => format!("DELETE FROM {table} WHERE id = [{removable}]"),
            Change::Move => {
                let group = offset + OTHER_GROUP;
                format!(
                    "UPDATE {table} SET grp = [{group}], v = [{value}], w = [{number}] WHERE id = [{removable}]"
                )
            }
        }
    }
}
