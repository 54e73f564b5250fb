//! Runs a fixed number of seeded cases on one server.

use crate::property::case::{Case, Finding};
use crate::property::check::check;
use crate::property::fixture::Fixture;
use crate::property::shrink::shrink;
use crate::property::stats::Stats;
use atone_tests::servers::Kind;
use atone_tests::tier;
use std::collections::BTreeMap;

/// The cases per server in the quick and in the full tier.
const CASES: (u64, u64) = (15, 150);

/// The run stops after this many failing cases.
const ENOUGH: usize = 5;

fn number(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text}")))
}

/// Runs the cases on one server.
pub(crate) async fn run(kind: Kind) {
    let fixture = Fixture::shared();
    fixture.prepare(kind).await.expect("what all cases share can be made");
    let one = number("ATONE_PROPERTY_SEED");
    let first = match std::env::var("ATONE_PROPERTY_FROM").as_deref() {
        Ok("new") => rand::random::<u64>() >> 16,
        _ => number("ATONE_PROPERTY_FROM").unwrap_or(1),
    };
    let count = number("ATONE_PROPERTY_CASES").unwrap_or(tier::pick(CASES.0, CASES.1));
    let seeds = one.map_or(first..first + count, |seed| seed..seed + 1);
    println!("{kind:?}: seeds from {}", one.unwrap_or(first));
    let (mut stats, mut cases, mut xids) = (Stats::default(), 0, BTreeMap::new());
    let mut failed: Vec<String> = Vec::new();
    for seed in seeds {
        cases += 1;
        let case = Case::new(kind, seed);
        match check(&case).await {
            Ok(checked) => {
                stats.join(checked.stats);
                xids.extend(checked.xids.into_iter().map(|xid| (xid, seed)));
            }
            Err(finding) => {
                let text = report(case, finding).await;
                println!("{text}");
                failed.push(text);
            }
        }
        if failed.len() >= ENOUGH {
            break;
        }
    }
    println!("{kind:?}: {cases} cases\n{stats}");
    assert!(failed.is_empty(), "{} of {cases} cases fail on {kind:?}:\n{}", failed.len(), failed.join("\n"));
    let all: Vec<String> = xids.keys().cloned().collect();
    let left = fixture.undo_left(kind, &all).await.expect("the undo table can be read");
    let left: Vec<u64> = left.iter().map(|xid| xids[xid]).collect();
    assert!(left.is_empty(), "{kind:?}: undo records are left of the cases of seeds {left:?}");
    if one.is_none() {
        let [captured, idle, refused, _] = stats.writes();
        let enough = captured > refused && captured + idle > 2 * refused;
        assert!(
            enough,
            "{kind:?}: {captured} writes captured, {refused} refused: too few for a meaningful check"
        );
    }
}

async fn report(case: Case, finding: Finding) -> String {
    let seed = case.seed;
    let again =
        format!("ATONE_PROPERTY_SEED={seed} cargo test --test histories property -- --include-ignored");
    let (whole, kind) = (case.to_string(), case.kind);
    let (case, finding) = shrink(case, finding).await;
    format!(
        "=== {kind:?}, seed {seed}: {}\n{}\n--- the smallest case that shows it:\n{case}\n--- all of it:\n{whole}\n--- again: {again}\n",
        finding.sort, finding.text
    )
}
