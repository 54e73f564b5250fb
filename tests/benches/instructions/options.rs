//! The command line.

use atone_tests::servers::Kind;
use atone_tests::{Context, Failure, Result};
use std::path::PathBuf;

pub(crate) const USAGE: &str = "\
Usage: cargo bench --bench instructions -- [TARGET...] [OPTION...]

Targets (default: mysql postgres):
  mysql               MySQL 9, with text statements
  postgres            PostgreSQL 18, with simple queries
  postgres-extended   PostgreSQL 18, with the values as parameters of an unnamed statement

Options:
  --transactions N    the number of counted transactions (default: 400)
  --warm-up N         the number of transactions before counting starts (default: 200)
  --terminals N       the number of concurrent clients (default: 8)
  --functions N       also list the N most expensive functions
  --binaries DIR      measure the atone-proxy in DIR, and build nothing
  --keep DIR          write callgrind's file to DIR, for callgrind_annotate or KCachegrind";

/// A database family and the protocol in which the clients send their statements.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    MySql,
    Postgres,
    PostgresExtended,
}

impl Target {
    const ALL: [Self; 3] = [Self::MySql, Self::Postgres, Self::PostgresExtended];

    /// The target's name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::MySql => "mysql",
            Self::Postgres => "postgres",
            Self::PostgresExtended => "postgres-extended",
        }
    }

    /// The target's name in the report.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::MySql => "MySQL",
            Self::Postgres => "PostgreSQL",
            Self::PostgresExtended => "PostgreSQL, extended protocol",
        }
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::MySql => Kind::MySql,
            Self::Postgres | Self::PostgresExtended => Kind::Pg18,
        }
    }
}

/// The options that [`USAGE`] describes.
pub(crate) struct Options {
    pub targets: Vec<Target>,
    pub transactions: u64,
    pub warm_up: u64,
    pub terminals: usize,
    pub functions: usize,
    pub binaries: Option<PathBuf>,
    pub keep: Option<PathBuf>,
}

impl Options {
    pub(crate) fn parse(args: &[String]) -> Result<Self> {
        let mut options = Self {
            targets: Vec::new(),
            transactions: 400,
            warm_up: 200,
            terminals: 8,
            functions: 0,
            binaries: None,
            keep: None,
        };
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let mut value = || args.next().or_fail(format!("{arg} needs a value"));
            match arg.as_str() {
                // `cargo bench` adds this flag.
                "--bench" => {}
                "--transactions" => options.transactions = value()?.parse().or_fail(arg)?,
                "--warm-up" => options.warm_up = value()?.parse().or_fail(arg)?,
                "--terminals" => options.terminals = value()?.parse().or_fail(arg)?,
                "--functions" => options.functions = value()?.parse().or_fail(arg)?,
                "--binaries" => options.binaries = Some(std::fs::canonicalize(value()?).or_fail(arg)?),
                "--keep" => options.keep = Some(std::fs::canonicalize(value()?).or_fail(arg)?),
                name => {
                    let target = Target::ALL.into_iter().find(|target| target.name() == name);
                    options.targets.push(target.or_fail(format!("unknown argument {name}; see --help"))?);
                }
            }
        }
        if options.transactions == 0 || options.terminals == 0 {
            return Err(Failure::new("--transactions and --terminals must be at least 1"));
        }
        if options.targets.is_empty() {
            options.targets = vec![Target::MySql, Target::Postgres];
        }
        Ok(options)
    }
}
