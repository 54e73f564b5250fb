//! Runs every row of `cargo bench --bench width` once. Each row checks its own result.

use atone_tests::bench::width::{self, Length, Options};
use atone_tests::servers::binaries::Profile;
use std::collections::BTreeSet;

#[tokio::test]
#[ignore = "full tier"]
async fn every_row_of_the_wide_bench_runs_and_is_correct() {
    let options = Options { profile: Profile::Debug, filters: Vec::new(), length: Length::Once };
    let report = width::run(options).await;
    assert!(report.failures.is_empty(), "{}", report.failures.join("\n"));

    let labels = BTreeSet::from_iter(report.rows.iter().map(|row| &row.label));
    assert_eq!(labels.len(), report.selected, "each case has one row, with a label of its own");
    for server in ["postgres", "mysql"] {
        let of_server = labels.iter().filter(|label| label.server == server);
        assert_eq!(
            Vec::from_iter(BTreeSet::from_iter(of_server.map(|label| label.interface))),
            [
                "API",
                "Go package",
                "Java package",
                "Node.js package",
                "Python package",
                "batched",
                "command line",
                "gateway",
                "pipelined",
                "prepared",
                "text"
            ],
            "{server}"
        );
    }
}
