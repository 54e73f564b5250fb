//! Loads beside an undecided change: however an application gets a row, it gets a committed version.
//!
//! | module | cases |
//! |---|---|
//! | `scenarios` | One table of cases, which runs in the `forms` that must not matter. |
//! | `blind` | The same, through proxies that cannot read any query. |
//! | `composed` | Generated reads: how a key reaches its table, and how it is returned. |
//! | `results` | The ways in which rows reach a client. |
//! | `unusual_loads` | Loads by writes, `COPY` and `SET`, and of tables with unusual names. |
//! | `later_saves` | Writes that follow a load in a later transaction. |
//! | `indirect_writes` | Local writes that must find a hidden row, although they do not name its table plainly. |
//! | `new_objects` | The same, through an object that was created while a proxy read the catalog. |
//! | `indirect_reads` | Sums, counts, and reads through views and routines. Counters are the exception. |
//! | `faults` | A lost leader, and a blocked rollback. |
//! | `batches` | Loads beside thousands of undecided rows. |
//! | `names` | What only PostgreSQL has. |

mod batches;
mod blind;
mod case;
mod composed;
mod connection;
mod faults;
pub(super) mod fixture;
mod forms;
mod indirect_reads;
mod indirect_writes;
mod later_saves;
mod names;
mod new_objects;
mod results;
mod scenarios;
mod selection;
mod unusual_loads;
mod wrapping;

use atone_tests::servers::database::Release;
use atone_tests::servers::{Database, Kind};

/// Defines a test that calls the function of the same name with this argument.
macro_rules! define_test {
    ($(#[$tier:meta])* $module:ident::$test:ident($argument:expr)) => {
        #[tokio::test]
        $(#[$tier])*
        async fn $test() {
            super::$module::$test($argument).await;
        }
    };
}

/// Defines the tests that run on any release of a server.
macro_rules! release_tests {
    ($(#[$tier:meta])* on $database:expr) => {
        define_test!($(#[$tier])* scenarios::each_scenario_ends_alike_in_all_forms($database));
        define_test!($(#[$tier])* blind::a_blind_outline_gives_no_wrong_row($database));
        define_test!($(#[$tier])* composed::a_composed_read_returns_the_committed_row($database));
        define_test!($(#[$tier])* unusual_loads::an_unusual_load_stores_no_undone_value($database));
        define_test!($(#[$tier])* later_saves::a_later_save_does_not_overwrite_a_hidden_commit($database));
        define_test!($(#[$tier])* indirect_writes::an_indirect_write_waits_for_a_hidden_row($database));
        define_test!($(#[$tier])* indirect_reads::an_indirect_read_gets_committed_values($database));
    };
}

/// Defines each test for one kind of server.
macro_rules! server_tests {
    ($(#[$tier:meta])* $server:ident: $kind:ident) => {
        mod $server {
            use super::{Database, Kind};

            release_tests!($(#[$tier])* on Database::lease(Kind::$kind).unwrap());
            define_test!($(#[$tier])* results::a_row_is_committed_however_it_arrives(Kind::$kind));
            define_test!($(#[$tier])* faults::a_load_of_an_unknown_change_fails_without_a_leader(Kind::$kind));
            define_test!($(#[$tier])* faults::a_commit_during_a_read_without_a_leader_is_not_shown_in_part(Kind::$kind));
            define_test!($(#[$tier])* faults::a_commit_that_the_proxy_has_missed_is_not_hidden_in_part(Kind::$kind));
            define_test!($(#[$tier])* faults::a_commit_just_before_an_outage_is_not_hidden_in_part(Kind::$kind));
            define_test!($(#[$tier])* faults::a_blocked_rollback_does_not_hold_up_readers(Kind::$kind));
            define_test!(#[ignore = "full tier"] batches::a_load_by_an_integer_or_uuid_sends_no_further_query(Kind::$kind));
            define_test!(#[ignore = "full tier"] batches::a_load_by_text_concerns_only_its_row(Kind::$kind));
        }
    };
}

server_tests!(mariadb: Maria);
server_tests!(postgresql_15: Pg15);
server_tests!(#[ignore = "full tier"] mysql_9: MySql);
server_tests!(#[ignore = "full tier"] postgresql_18: Pg18);

mod mysql_8_0 {
    use super::{Database, Release};

    release_tests!(#[ignore = "full tier"] on Database::start_release(Release::MySql80, &[]).unwrap());
}
