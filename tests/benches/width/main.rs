//! Times each feature through each interface, and prints one table with the worst ratio first.
//!
//! The cases are in `atone_tests::bench::width`, because a test of the full tier runs them too.

use atone_tests::bench::width::{self, Length, Options};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::temp_dir;
use atone_tests::{Context, Failure, Result};
use std::process::ExitCode;

const USAGE: &str = "usage: cargo bench --bench width -- [--binaries DIR] [TEXT...]

  --binaries DIR  measure the programs in this directory, in place of a release build
  TEXT            run only the rows that contain every such text, as in: mysql upsert '10000 rows'";

fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    if arguments.iter().any(|argument| argument == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    match parse(arguments).and_then(measure) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

fn parse(arguments: Vec<String>) -> Result<Options> {
    let mut options = Options { profile: Profile::Release, filters: Vec::new(), length: Length::Measured };
    // Cargo adds `--bench`.
    let mut arguments = arguments.into_iter().filter(|argument| argument != "--bench");
    while let Some(argument) = arguments.next() {
        if argument == "--binaries" {
            options.profile = Profile::prebuilt(&arguments.next().or_fail("--binaries needs a directory")?);
        } else if argument.starts_with('-') {
            return Err(Failure::new(format!("unknown option {argument}\n{USAGE}")));
        } else {
            options.filters.push(argument);
        }
    }
    Ok(options)
}

fn measure(options: Options) -> Result<()> {
    if cfg!(debug_assertions) {
        eprintln!("this bench is not optimised, so its client and its relay make the ratios too low");
    }
    // Flushes are part of what is measured.
    temp_dir::use_disk();
    // With more threads, a reply would wake one thread and be read by another.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().or_fail("a runtime")?;
    let report = runtime.block_on(width::run(options));
    if report.selected == 0 {
        return Err(Failure::new("no row contains all of those texts"));
    }
    print!("{report}");
    if !report.failures.is_empty() {
        return Err(Failure::new(report.failures.join("\n")));
    }
    Ok(())
}
