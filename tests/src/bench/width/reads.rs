//! Locking reads, and plain reads with and without undecided rows in their table.
//!
//! The relay's side reads the same table, and so sees the undecided values.

use super::connection::{Statement, Value};
use super::request::{Interface, Scope, Sender, for_ids};
use super::system::{LazySystem, Settings, System};
use super::{Bench, Decision, Label, Side, check};
use crate::Result;
use crate::form::tagged;
use crate::servers::Kind;
use std::ops::RangeInclusive;
use std::time::Duration;

const SELECT: &str = "SELECT name, n, id FROM ware";
const SUM: &str = "SELECT SUM(n) FROM ware";
/// The undecided rows of the small and of the large input. They have the lowest ids.
const UNDECIDED_ROWS: [usize; 2] = [50, 1_000];
const UNDECIDED_NAME: &str = "undecided";
/// Reads wait for a change until it is a second old.
const READ_WAIT: Duration = Duration::from_millis(1_100);
/// An id that is never undecided.
const DECIDED_ID: usize = 50_000;
const PAGE_ROWS: usize = 20;
/// The statements of a batch or pipeline beside undecided rows.
const STATEMENTS: usize = 20;

#[derive(Clone)]
enum Read {
    /// `FOR UPDATE`, in a global transaction.
    Locking(RangeInclusive<usize>),
    Plain(RangeInclusive<usize>),
    /// A page in key order, from this id on.
    Page(usize),
    Sum,
}

struct Case {
    read: Read,
    interface: Interface,
    undecided_rows: usize,
}

impl Case {
    fn statements(&self) -> Vec<Statement> {
        match self.read.clone() {
            Read::Locking(ids) => self.interface.statements(ids, |ids| for_ids(SELECT, ids, " FOR UPDATE")),
            Read::Plain(ids) => self.interface.statements(ids, |ids| for_ids(SELECT, ids, "")),
            Read::Page(first) => {
                let sql = format!("{SELECT} WHERE id >= ? ORDER BY id LIMIT {PAGE_ROWS}");
                vec![Statement { sql, values: vec![Value::Integer(first)] }]
            }
            Read::Sum => vec![Statement { sql: SUM.to_owned(), values: Vec::new() }],
        }
    }

    /// The sorted values of the first column. `sum` is that of the committed rows.
    fn expected(&self, side: Side, sum: i64) -> Vec<String> {
        let undecided_rows = if side == Side::Relay { self.undecided_rows } else { 0 };
        let ids = match self.read.clone() {
            Read::Locking(ids) | Read::Plain(ids) => ids,
            Read::Page(first) => first..=first + PAGE_ROWS - 1,
            Read::Sum => return vec![(sum + undecided_rows as i64).to_string()],
        };
        let name = |id| if id <= undecided_rows { UNDECIDED_NAME.to_owned() } else { format!("name {id}") };
        let mut names = Vec::from_iter(ids.map(name));
        names.sort();
        names
    }
}

/// The cases, in the order of their undecided rows.
fn cases(kind: Kind) -> Vec<(Label, Case)> {
    let mut cases = Vec::new();
    for interface in Interface::ALL {
        for size in interface.sizes() {
            for (feature, read) in
                [("locking read", Read::Locking(1..=size)), ("relayed read", Read::Plain(1..=size))]
            {
                let label = Label::new(kind, feature, interface.name(), size, interface.unit());
                cases.push((label, Case { read, interface, undecided_rows: 0 }));
            }
        }
    }
    for undecided_rows in UNDECIDED_ROWS {
        for interface in Interface::ALL {
            let is_single = Interface::SINGLE.contains(&interface);
            let rows = if is_single { 1 } else { STATEMENTS };
            let mut reads = vec![
                ("read that the proofs clear", Read::Plain(DECIDED_ID..=DECIDED_ID + rows - 1)),
                ("row from images", Read::Plain(1..=rows)),
            ];
            if is_single {
                reads.push(("page from images", Read::Page(undecided_rows - PAGE_ROWS / 2)));
                reads.push(("sum from images", Read::Sum));
            }
            for (feature, read) in reads {
                let label = Label::new(kind, feature, interface.name(), undecided_rows, "undecided row");
                cases.push((label, Case { read, interface, undecided_rows }));
            }
        }
    }
    cases
}

pub(super) async fn measure(bench: &mut Bench, system: &mut LazySystem) -> Result<()> {
    let cases = bench.select(cases(system.kind));
    for group in cases.chunk_by(|(_, one), (_, other)| one.undecided_rows == other.undecided_rows) {
        let system = system.get(Settings::Default).await?;
        let sum = system.integers(SUM).await?[0];
        let undecided_rows = group[0].1.undecided_rows;

        // Even without undecided rows, a global write makes the table one that the proxy watches.
        let mut writer = system.connect(Side::Atone).await?;
        let xid = writer.create().await?;
        let change =
            format!("UPDATE ware SET n = n + 1, name = '{UNDECIDED_NAME}' WHERE id <= {undecided_rows}");
        writer.run(&tagged(&change, &xid)).await?;
        if undecided_rows > 0 {
            tokio::time::sleep(READ_WAIT).await;
        }
        for (label, case) in group {
            measure_case(bench, system, label.clone(), case, sum).await?;
        }
        writer.decide(Decision::Rollback, &xid).await?;
    }
    Ok(())
}

async fn measure_case(bench: &mut Bench, system: &System, label: Label, case: &Case, sum: i64) -> Result<()> {
    let scope = match case.read {
        Read::Locking(_) => Scope::Global(Decision::Commit),
        Read::Plain(_) | Read::Page(_) | Read::Sum => Scope::Local,
    };
    let mut senders = Sender::both(system, case.interface, scope, &case.statements()).await?;
    let work = async |side| {
        let (time, mut results) = senders.get(side).run().await?;
        let expected = case.expected(side, sum);
        results.first_column.sort();
        check("the number of rows", results.first_column.len(), expected.len())?;
        for (found, expected) in results.first_column.iter().zip(&expected) {
            check("a value", found, expected)?;
        }
        Ok(time)
    };
    bench.compare(label, work).await
}
