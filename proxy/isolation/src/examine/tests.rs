//! The engine's answers for `WHERE state = 1` on a table `s.t (id, state, note)`, without a server.

use super::*;
use atone_sql::table::Row;

use atone_proxy_database::Entry;
use atone_sql::postgres::conditions;
use atone_sql::table::{Column, ColumnKind, Datum, Key, KeyPart, Table};
use atone_undo_log::record::{Change, RowEntry};
use futures_util::FutureExt;

const BRANCH: BranchId = BranchId::new(1);

fn table() -> Table {
    let columns = ["id", "state", "note"];
    let key = |name: &str, columns: &[usize]| Key {
        name: name.into(),
        parts: columns.iter().map(|column| KeyPart { column: *column, prefix: None }).collect(),
    };
    Table {
        schema: "s".into(),
        name: "t".into(),
        columns: columns.map(|name| Column { name: name.into(), kind: ColumnKind::Number }).into(),
        key: key("PRIMARY", &[0]),
        uniques: vec![key("pair", &[1, 2])],
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: None,
        insert_order: columns.map(str::to_owned).into(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: true,
        builtins: Default::default(),
    }
}

fn in_state_one() -> Restricted {
    let entry = Entry {
        name: "s.t".into(),
        table: Ok(table()),
        non_transactional: false,
        triggers: Vec::new(),
        suppressible_foreign_keys: None,
        cascades: Vec::new(),
        parents: Vec::new(),
        related_by_check: Vec::new(),
        confirmed: Default::default(),
        shape: Default::default(),
        specific: atone_proxy_database::DialectEntry::MySql(Default::default()),
    };
    let conditions = conditions("DELETE FROM t WHERE state = 1", true).unwrap();
    let restriction = conditions.uses().next().unwrap().restriction();
    Restricted::new(&Arc::new(entry), restriction)
}

/// A record of one change to row 7. Each image has a digit for each column, and is empty if the row does not exist.
fn record(before: &str, after: &str) -> Images {
    let image = |digits: &str| {
        (!digits.is_empty()).then(|| Row(digits.bytes().map(|digit| Some([digit].into())).collect()))
    };
    Images::Known(Arc::new(UndoRecord {
        tables: vec![Arc::new(Shape {
            schema: "s".into(),
            name: "t".into(),
            columns: table().columns,
            key: vec![0],
        })],
        rows: vec![RowEntry {
            table: 0,
            key: vec!["7".into()],
            canonical: "7".into(),
            shown: "7".into(),
            after: image(after),
        }],
        changes: vec![Change { row: 0, before: image(before), moved_to: None }],
        orphans: Vec::new(),
        counters: Vec::new(),
        large_objects: Vec::new(),
        time_zone: None,
    }))
}

/// What the view shows of the one branch.
#[derive(Debug, Clone, Copy)]
enum Shown {
    Active,
    RollingBack,
    Undone,
    Committed,
    Gap,
    NoLeader,
}

struct OneBranch {
    at_first: Shown,
    /// After its record was read.
    at_last: Shown,
    images: Images,
}

impl Branches for OneBranch {
    async fn seen(&self, _: &Question<'_>, freshness: Freshness) -> Result<Seen, CallError> {
        let (status, state) = match if freshness == Freshness::Window { self.at_first } else { self.at_last }
        {
            Shown::Active => (TxStatus::Active, BranchState::Undecided),
            Shown::RollingBack => (TxStatus::RollingBack, BranchState::Undecided),
            Shown::Undone => (TxStatus::RollingBack, BranchState::Undone),
            Shown::Committed => return Ok(Seen::Branches(Vec::new())),
            Shown::Gap => return Ok(Seen::Incomplete),
            Shown::NoLeader => return Err(CallError::Unavailable(String::new())),
        };
        let branch = UndecidedBranch {
            xid: Xid::new(1, 1),
            id: BRANCH,
            status,
            undo_key: None,
            keys: vec![LockKey::new("s.t", "PRIMARY", b"7", "7")],
            shared: Vec::new(),
            has_more_keys: false,
            session: 0,
        };
        Ok(Seen::Branches(vec![SeenBranch {
            branch,
            state,
            registered_at: Default::default(),
            ended_at: Moment::FUTURE,
        }]))
    }

    async fn images(&self, _: &[UndecidedBranch]) -> Vec<Images> {
        vec![self.images.clone()]
    }
}

/// Each operand is its own image.
struct Digits;

impl Constants for Digits {
    fn values(&self, _: &Table, _: usize, operands: &[&str]) -> Option<Vec<Datum>> {
        Some(operands.iter().map(|operand| Datum::from(*operand)).collect())
    }

    fn items(&self, _: &str) -> Option<Vec<String>> {
        None
    }
}

/// The name of the answer. It is "harmless" if the images have proved that the statement has met nobody.
fn answer(source: &impl Branches, changes: Changes, part: Part<'_>) -> &'static str {
    let question = Question {
        xid: None,
        window: Window::since(Moment::default()),
        changes,
        depth: Depth::Images,
        parts: &[part],
    };
    let mut harmless = BTreeSet::new();
    let met = examine(source, &Digits, &question, &mut harmless).now_or_never().unwrap();
    match met {
        Met::Nobody if harmless.contains(&BRANCH) => "harmless",
        Met::Nobody => "nobody",
        Met::Writers(_) => "writers",
        Met::Undone(_) => "undone",
        Met::Unknown(Unknown::Gap) => "gap",
        Met::Unknown(Unknown::NoLeader(_)) => "no leader",
    }
}

fn active(before: &str, after: &str) -> OneBranch {
    OneBranch { at_first: Shown::Active, at_last: Shown::Active, images: record(before, after) }
}

#[test]
fn only_a_before_image_hides_a_row_and_a_read_meets_both_images() {
    let rows = in_state_one();
    let used = ["state".to_owned()];
    for (before, after, hiding, storable) in [
        ("710", "720", "writers", "writers"),
        ("710", "", "writers", "writers"),
        ("720", "710", "harmless", "writers"),
        ("", "710", "harmless", "writers"),
        ("720", "730", "harmless", "harmless"),
        ("710", "715", "harmless", "harmless"),
    ] {
        let answers = [Changes::Hiding, Changes::Storable]
            .map(|changes| answer(&active(before, after), changes, Part::matching(&rows, Some(&used))));
        assert_eq!(answers, [hiding, storable], "{before} to {after}");
    }
}

#[test]
fn all_policies_have_one_rule_for_missing_records_and_gaps() {
    let rows = in_state_one();
    for (at_first, images, at_last, expected) in [
        (Shown::Active, Images::Absent, Shown::Active, "nobody"),
        (Shown::Active, Images::Absent, Shown::Committed, "nobody"),
        (Shown::Active, Images::Absent, Shown::RollingBack, "writers"),
        (Shown::Active, Images::Absent, Shown::Undone, "undone"),
        (Shown::Active, Images::Absent, Shown::Gap, "gap"),
        (Shown::Active, Images::Absent, Shown::NoLeader, "no leader"),
        (Shown::Active, Images::Unreadable, Shown::Active, "writers"),
        (Shown::Active, Images::Undone(None), Shown::Active, "undone"),
        (Shown::Undone, Images::Absent, Shown::Undone, "undone"),
        (Shown::Undone, Images::NeverCommitted, Shown::Undone, "nobody"),
        (Shown::Undone, record("710", "720"), Shown::Undone, "undone"),
        (Shown::Undone, record("720", "730"), Shown::Undone, "harmless"),
        (Shown::Gap, Images::Absent, Shown::Gap, "gap"),
        (Shown::NoLeader, Images::Absent, Shown::NoLeader, "no leader"),
    ] {
        let source = OneBranch { at_first, at_last, images };
        for changes in [Changes::Hiding, Changes::Storable, Changes::Visible] {
            assert_eq!(
                answer(&source, changes, Part::matching(&rows, None)),
                expected,
                "{at_first:?}, {:?}, {at_last:?}",
                source.images
            );
        }
    }
}

#[test]
fn a_table_without_a_definition_counts_whole_but_its_namesake_does_not() {
    assert_eq!(answer(&active("720", "730"), Changes::Storable, Part::whole("s.t")), "writers");
    assert_eq!(answer(&active("720", "730"), Changes::Storable, Part::whole("other.t")), "harmless");
}

/// A transaction with two branches, which commits while their records are read. Only the first record is found, in the cache.
struct CommitsMeanwhile;

impl Branches for CommitsMeanwhile {
    async fn seen(&self, question: &Question<'_>, freshness: Freshness) -> Result<Seen, CallError> {
        let one = OneBranch { at_first: Shown::Active, at_last: Shown::Committed, images: Images::Absent };
        let Seen::Branches(mut branches) = one.seen(question, freshness).await? else { unreachable!() };
        if let Some(mut second) = branches.first().cloned() {
            second.branch.id = BranchId::new(2);
            branches.push(second);
        }
        Ok(Seen::Branches(branches))
    }

    async fn images(&self, _: &[UndecidedBranch]) -> Vec<Images> {
        vec![record("710", "720"), Images::Absent]
    }
}

/// A read that hid the first branch alone would show half of the transaction.
#[test]
fn the_branches_of_a_committed_transaction_are_dropped_together() {
    let rows = in_state_one();
    assert_eq!(answer(&CommitsMeanwhile, Changes::Visible, Part::matching(&rows, None)), "nobody");
}
