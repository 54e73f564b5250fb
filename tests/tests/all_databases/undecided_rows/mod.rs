//! A transaction that is rolled back leaves no trace in what others write, and nobody waits for rows that it does not need.
//! The sessions use tags and the default lock wait. A test runs all its cases, and then lists those that failed.

mod buyers;
mod cascades;
mod client;
mod cluster;
mod conditions;
mod coordinator_waits;
mod dependencies;
mod failures;
mod guards;
mod jobs;
mod leftovers;
mod manual;
mod missed_rows;
mod opaque_reads;
mod queues;
mod races;
mod read_checked;
mod round_trips;
mod row_locks;
mod traffic;
mod unique_values;
mod view;

use failures::{Checked, Failures, same};

/// Defines each test for one kind of server.
macro_rules! tests {
    ($(#[$tier:meta])* $server:ident: $kind:ident) => {
        tests!([$(#[$tier])*] $server: $kind,
            conditions::statements_wait_for_hidden_rows,
            conditions::conditions_compare_as_in_the_session,
            conditions::routines_wait_for_hidden_rows,
            conditions::a_routine_does_not_miss_a_row_that_is_hidden_while_it_runs,
            conditions::read_committed_waits_by_row,
            dependencies::a_commit_follows_the_decision_of_the_rows_that_it_has_read,
            dependencies::other_rows_and_columns_make_no_dependency,
            dependencies::a_reader_of_an_undone_row_commits_no_local_transaction,
            dependencies::a_later_read_of_an_old_snapshot_depends_too,
            dependencies::a_save_depends_on_the_load_of_its_row,
            dependencies::read_uncommitted_makes_no_dependency,
            dependencies::a_dependency_is_shown_and_outlasts_a_restart,
            dependencies::commits_in_a_cycle_go_on_and_are_counted,
            buyers::rollbacks_do_not_cascade_among_buyers,
            opaque_reads::a_save_depends_on_an_opaque_autocommit_read,
            opaque_reads::an_opaque_read_depends_on_the_writers_of_its_tables,
            manual::the_isolation_examples_work_as_written,
            manual::the_schema_change_example_works_as_written,
            guards::a_guarded_check_waits_for_the_decision,
            guards::a_check_right_after_an_undo_passes,
            guards::a_load_right_after_its_own_rollback_passes,
            missed_rows::no_row_is_missed_while_there_is_no_leader,
            missed_rows::no_row_is_missed_without_a_reservation,
            cascades::a_delete_waits_for_the_rows_of_its_cascades,
            unique_values::a_write_waits_for_the_holder_of_its_unique_value,
            unique_values::a_duplicate_key_error_stands_only_if_the_existing_row_does,
            view::statements_by_value_pass_a_large_batch,
            queues::a_claim_takes_a_free_job,
            queues::workers_run_each_committed_job_once,
            jobs::cleaners_pass_steady_orders,
            jobs::deliveries_stay_in_turn,
            jobs::sorted_upserts_wait_for_each_other,
            round_trips::only_a_change_of_the_conditions_columns_costs_a_round_trip,
            row_locks::a_commit_locks_no_other_rows,
            row_locks::a_row_that_the_server_leaves_free_can_be_written
        );
    };
    ($tier:tt $server:ident: $kind:ident, $($module:ident::$test:ident),*) => {
        mod $server {
            $(tests!($tier $kind, $module::$test);)*
        }
    };
    ([$(#[$tier:meta])*] $kind:ident, $module:ident::$test:ident) => {
        #[tokio::test]
        $(#[$tier])*
        async fn $test() {
            super::$module::$test(atone_tests::servers::Kind::$kind).await;
        }
    };
}

tests!(mariadb: Maria);
tests!(postgresql_15: Pg15);
tests!(#[ignore = "full tier"] mysql_9: MySql);
tests!(#[ignore = "full tier"] postgresql_18: Pg18);
