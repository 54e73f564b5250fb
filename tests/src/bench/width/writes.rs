//! Writes in a global transaction, committed and rolled back.

use super::connection::{Statement, Value};
use super::request::{Interface, Scope, Sender, for_ids};
use super::system::{FEWER_ROWS, LazySystem, ROWS, Settings, System, Table};
use super::{Bench, Decision, Label, check};
use crate::Result;
use crate::servers::Kind;
use rand::distr::{Alphanumeric, SampleString};
use std::ops::RangeInclusive;

/// The rows of the large input, for a table with a trigger, a cascade or no key.
const SPECIAL_ROWS: usize = 2_500;
/// The bytes of the small and of the large value.
const VALUE_BYTES: [usize; 2] = [10_000, 1_000_000];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    Update,
    /// All its rows exist.
    Upsert,
    Insert,
    Delete,
    WithTrigger,
    WithCascade,
    WithoutKey,
    LargeValue,
}

impl Write {
    const PLAIN: [Self; 4] = [Self::Update, Self::Upsert, Self::Insert, Self::Delete];
    const SPECIAL: [Self; 4] = [Self::WithTrigger, Self::WithCascade, Self::WithoutKey, Self::LargeValue];

    fn name(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::Upsert => "upsert",
            Self::Insert => "insert",
            Self::Delete => "delete",
            Self::WithTrigger => "update with a trigger",
            Self::WithCascade => "delete with a cascade",
            Self::WithoutKey => "update with no key",
            Self::LargeValue => "update of a large value",
        }
    }

    fn table(self) -> Table {
        match self {
            Self::Update | Self::Upsert | Self::Insert | Self::Delete => Table::Ware,
            Self::WithTrigger => Table::Audited,
            Self::WithCascade => Table::Parent,
            Self::WithoutKey => Table::Keyless,
            Self::LargeValue => Table::Document,
        }
    }

    fn sizes(self, interface: Interface) -> [usize; 2] {
        match self {
            Self::Update | Self::Upsert | Self::Insert | Self::Delete => interface.sizes(),
            Self::WithTrigger | Self::WithCascade | Self::WithoutKey => {
                interface.sizes().map(|size| size.min(SPECIAL_ROWS))
            }
            Self::LargeValue => VALUE_BYTES,
        }
    }
}

struct Case {
    write: Write,
    interface: Interface,
    decision: Decision,
    size: usize,
}

/// How a case's result is checked and taken back.
struct Effect {
    /// A query for some integers.
    probe: String,
    /// What a commit adds to each of them.
    added: Vec<i64>,
    /// The statements that let the write run again after a commit.
    repair: Vec<String>,
}

impl Case {
    fn statements(&self, kind: Kind) -> Vec<Statement> {
        let table = self.write.table().name();
        let ids = 1..=self.size;
        match self.write {
            Write::Update | Write::WithTrigger | Write::WithoutKey => self
                .interface
                .statements(ids, |ids| for_ids(&format!("UPDATE {table} SET n = n + 1"), ids, "")),
            Write::Delete | Write::WithCascade => {
                self.interface.statements(ids, |ids| for_ids(&format!("DELETE FROM {table}"), ids, ""))
            }
            Write::Insert => self.interface.statements(ROWS + 1..=ROWS + self.size, |ids| insert(ids, "")),
            Write::Upsert if kind.is_postgres() => self
                .interface
                .statements(ids, |ids| insert(ids, " ON CONFLICT (id) DO UPDATE SET n = ware.n + 1")),
            Write::Upsert => {
                self.interface.statements(ids, |ids| insert(ids, " ON DUPLICATE KEY UPDATE n = n + 1"))
            }
            Write::LargeValue => {
                let values = vec![Value::Text(random_text(self.size)), Value::Integer(1)];
                vec![Statement { sql: "UPDATE document SET name = ? WHERE id = ?".to_owned(), values }]
            }
        }
    }

    fn effect(&self) -> Effect {
        let table = self.write.table();
        let size = self.size as i64;
        let rows = format!("FROM {} WHERE id <= {size}", table.name());
        match self.write {
            Write::Update | Write::Upsert | Write::WithoutKey => Effect {
                probe: format!("SELECT SUM(n), COUNT(*) {rows}"),
                added: vec![size, 0],
                repair: Vec::new(),
            },
            Write::Insert => Effect {
                probe: format!("SELECT COUNT(*) FROM ware WHERE id > {ROWS}"),
                added: vec![size],
                repair: vec![format!("DELETE FROM ware WHERE id > {ROWS}")],
            },
            Write::Delete => Effect {
                probe: format!("SELECT COUNT(*) {rows}"),
                added: vec![-size],
                repair: table.fill(self.size),
            },
            // On MySQL the undo appends the opposite changes to the history, so its sum is restored too.
            Write::WithTrigger => Effect {
                probe: format!(
                    "SELECT SUM(n), (SELECT COALESCE(SUM(added), 0) FROM history WHERE id > {FEWER_ROWS}) {rows}"
                ),
                added: vec![size, size],
                repair: vec![format!("DELETE FROM history WHERE id > {FEWER_ROWS}")],
            },
            Write::WithCascade => Effect {
                probe: format!(
                    "SELECT COUNT(*), (SELECT COUNT(*) FROM child WHERE parent_id <= {size}) {rows}"
                ),
                added: vec![-size, -2 * size],
                repair: table.fill(self.size),
            },
            // The old value is one character shorter than the new one.
            Write::LargeValue => Effect {
                probe: "SELECT LENGTH(name) FROM document".to_owned(),
                added: vec![1],
                repair: vec![format!("UPDATE document SET name = '{}'", random_text(self.size - 1))],
            },
        }
    }

    /// The rows that its statements report as affected.
    fn affected(&self, kind: Kind) -> usize {
        if self.write == Write::LargeValue {
            1
        } else if self.write == Write::Upsert && !kind.is_postgres() {
            2 * self.size
        } else {
            self.size
        }
    }
}

fn insert(ids: RangeInclusive<usize>, end: &str) -> Statement {
    let rows = vec!["(?, 0, ?)"; ids.clone().count()].join(", ");
    let values = ids.flat_map(|id| [Value::Integer(id), Value::Text(format!("name {id}"))]);
    Statement { sql: format!("INSERT INTO ware VALUES {rows}{end}"), values: values.collect() }
}

/// A text that hardly compresses.
fn random_text(bytes: usize) -> String {
    Alphanumeric.sample_string(&mut rand::rng(), bytes)
}

/// Each of these writes through each of these interfaces. `prefix` starts their labels' feature.
fn cases(kind: Kind, prefix: &str, writes: &[Write], interfaces: &[Interface]) -> Vec<(Label, Case)> {
    let mut cases = Vec::new();
    for &write in writes {
        for &interface in interfaces {
            let unit = if write == Write::LargeValue { "byte" } else { interface.unit() };
            for size in write.sizes(interface) {
                for decision in Decision::BOTH {
                    let feature = format!("{prefix}{}, {}", write.name(), decision.outcome());
                    let label = Label::new(kind, &feature, interface.name(), size, unit);
                    cases.push((label, Case { write, interface, decision, size }));
                }
            }
        }
    }
    cases
}

/// Measures the writes in the default mode.
pub(super) async fn measure_at(bench: &mut Bench, system: &mut LazySystem) -> Result<()> {
    let mut all = cases(system.kind, "", &Write::PLAIN, &Interface::ALL);
    all.extend(cases(system.kind, "", &Write::SPECIAL, &Interface::SINGLE));
    for (label, case) in bench.select(all) {
        measure(bench, system.get(Settings::Default).await?, label, &case).await?;
    }
    Ok(())
}

/// Measures XA branches. The proxy relays their statements, so one kind of write stands for all.
pub(super) async fn measure_xa(bench: &mut Bench, system: &mut LazySystem) -> Result<()> {
    for (label, case) in bench.select(cases(system.kind, "XA ", &[Write::Update], &Interface::ALL)) {
        measure(bench, system.get(Settings::Xa).await?, label, &case).await?;
    }
    Ok(())
}

async fn measure(bench: &mut Bench, system: &mut System, label: Label, case: &Case) -> Result<()> {
    let table = case.write.table();
    let effect = case.effect();
    system.create(table).await?;
    if case.write == Write::LargeValue {
        system.run_directly(&effect.repair).await?;
    }
    if system.kind.is_postgres() {
        // A case should not pay for the dead rows of the one before it.
        system.run_directly(&[format!("VACUUM {}", table.name())]).await?;
    }

    let statements = case.statements(system.kind);
    let mut senders = Sender::both(system, case.interface, Scope::Global(case.decision), &statements).await?;
    let work = async |side| {
        let mut expected = system.integers(&effect.probe).await?;
        let (time, results) = senders.get(side).run().await?;
        check("the affected rows", results.affected, case.affected(system.kind))?;

        let found = system.integers(&effect.probe).await?;
        if case.decision.on(side) == Decision::Commit {
            for (value, added) in expected.iter_mut().zip(&effect.added) {
                *value += added;
            }
            system.run_directly(&effect.repair).await?;
        }
        check(&effect.probe, found, expected)?;
        Ok(time)
    };
    bench.compare(label, work).await
}
