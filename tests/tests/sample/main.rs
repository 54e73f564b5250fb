//! The end-to-end tests of `cargo test`: some modules of each larger test binary, which together touch every feature.
//!
//! The extended tier runs those binaries whole. A module here may need only MariaDB and PostgreSQL 15.

#![allow(
    dead_code,
    unused_imports,
    reason = "the helper modules also serve tests that are not in the sample"
)]

use sample_of_all_databases::shop;
use sample_of_lifecycle::{deployment, modes};

#[path = "../mysql"]
mod sample_of_mysql {
    mod cascades;
    mod case;
    mod compression;
    mod conflict;
    mod operator;
    mod prepared;
    mod savepoints;
    mod tls;
}

#[path = "../postgres"]
mod sample_of_postgres {
    mod case;
    mod conflict;
    mod deadlock;
    mod dirty_writes;
    mod savepoints;
}

#[path = "../all_databases"]
mod sample_of_all_databases {
    pub(crate) mod shop;
    mod tags;

    mod undecided_rows {
        mod client;
        mod cluster;
        mod failures;
        mod manual;

        use atone_tests::servers::Kind;
        use failures::{Checked, Failures, same};

        #[tokio::test]
        async fn the_isolation_examples_work_on_mariadb() {
            manual::the_isolation_examples_work_as_written(Kind::Maria).await;
        }

        #[tokio::test]
        async fn the_isolation_examples_work_on_postgresql() {
            manual::the_isolation_examples_work_as_written(Kind::Pg15).await;
        }

        #[tokio::test]
        async fn the_schema_change_example_works() {
            manual::the_schema_change_example_works_as_written(Kind::Maria).await;
        }
    }
}

/// The demo also has XA branches, counters, owners and the console.
#[path = "../lifecycle"]
mod sample_of_lifecycle {
    mod access_rights;
    mod defaults;
    mod demo;
    pub(crate) mod deployment;
    mod gateway;
    pub(crate) mod modes;
}
