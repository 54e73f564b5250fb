//! The level `read_checked`: a transaction that has loaded a row cannot commit a write if that version of the row is rolled back.
//!
//! `scenarios` is one table of cases, which runs in the `forms` that must not matter. `results` has the ways in which rows reach a
//! client. `faults` takes the leader away and blocks a rollback. `batches` loads rows beside thousands of undecided ones.
//! `names` has the cases that only PostgreSQL has.

mod batches;
mod case;
mod faults;
mod fixture;
mod forms;
mod names;
mod results;
mod scenarios;

/// Defines each test for one kind of server.
macro_rules! server_tests {
    ($(#[$tier:meta])* $server:ident: $kind:ident) => {
        mod $server {
            server_tests!($(#[$tier])* $kind, scenarios::each_scenario_ends_alike_in_all_forms);
            server_tests!($(#[$tier])* $kind, results::a_returned_row_is_loaded_however_it_arrives);
            server_tests!($(#[$tier])* $kind, faults::a_load_without_a_leader_is_checked_later);
            server_tests!($(#[$tier])* $kind, faults::a_reader_learns_that_a_rollback_is_blocked);
            server_tests!(#[ignore = "full tier"] $kind, faults::a_tagged_load_without_a_leader_ends_its_connection);
            server_tests!(#[ignore = "full tier"] $kind, batches::a_load_by_an_integer_or_uuid_sends_no_further_query);
            server_tests!(#[ignore = "full tier"] $kind, batches::a_load_by_text_concerns_only_its_row);
        }
    };
    ($(#[$tier:meta])* $kind:ident, $module:ident::$test:ident) => {
        #[tokio::test]
        $(#[$tier])*
        async fn $test() {
            super::$module::$test(atone_tests::servers::Kind::$kind).await;
        }
    };
}

server_tests!(mariadb: Maria);
server_tests!(postgresql_15: Pg15);
server_tests!(#[ignore = "full tier"] mysql_9: MySql);
server_tests!(#[ignore = "full tier"] postgresql_18: Pg18);
