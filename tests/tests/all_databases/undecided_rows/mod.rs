//! A transaction that is rolled back leaves no trace in what others write, and nobody waits for rows that it does not need.
//! The sessions use tags and the default lock wait. A test runs all its cases, and then lists those that failed.

mod before_images;
mod buyers;
mod cascades;
mod client;
pub(crate) mod cluster;
mod committed_reads;
mod conditions;
mod coordinator_waits;
mod failures;
mod guards;
mod jobs;
mod kept_snapshots;
mod leftovers;
mod loads;
mod manual;
mod missed_rows;
mod new_tenants;
mod opaque_reads;
mod plain_reads;
mod queues;
mod races;
mod round_trips;
mod row_locks;
mod schemas;
mod starvation;
mod traffic;
mod unique_values;
mod view;

use failures::{Checked, Failures, same};

/// Defines each test for one kind of server.
macro_rules! tests {
    ($(#[$tier:meta])* $server:ident: $kind:ident) => {
        tests!([$(#[$tier])*] $server: $kind,
            before_images::a_read_sees_a_commit_that_comes_within_its_wait,
            before_images::two_writers_read_each_others_rows_without_a_deadlock,
            before_images::a_stale_read_does_not_overwrite_a_commit,
            before_images::a_stale_read_fails_a_save_on_another_connection_of_its_transaction,
            before_images::a_failed_wait_says_why_images_did_not_serve,
            before_images::a_view_is_expanded_for_an_account_that_may_read_its_tables,
            before_images::a_subquery_in_a_views_condition_reads_committed_rows,
            before_images::a_read_with_a_function_of_its_server_uses_images,
            before_images::a_temporary_table_gets_no_image_of_its_namesake,
            committed_reads::stored_code_reads_only_committed_rows,
            committed_reads::a_transaction_that_has_written_reads_from_images,
            committed_reads::a_result_of_any_size_is_returned,
            committed_reads::a_cleared_read_streams,
            committed_reads::a_cleared_read_takes_one_round_trip,
            committed_reads::reads_go_on_without_a_coordinator,
            committed_reads::an_undone_record_outlasts_the_gap_between_two_lists,
            committed_reads::no_error_of_an_undone_change_reaches_the_reader,
            conditions::statements_wait_for_hidden_rows,
            conditions::conditions_compare_as_in_the_session,
            conditions::routines_wait_for_hidden_rows,
            conditions::a_routine_does_not_miss_a_row_that_is_hidden_while_it_runs,
            conditions::read_committed_waits_by_row,
            plain_reads::a_read_follows_the_decision_of_its_rows,
            plain_reads::other_rows_and_columns_cause_no_wait,
            plain_reads::a_read_after_a_write_is_repeated_after_an_undo,
            plain_reads::a_locking_read_returns_no_undone_value_of_another_table,
            plain_reads::a_read_that_resembles_a_write_returns_no_undone_value,
            plain_reads::an_old_snapshot_does_not_show_an_undone_change,
            plain_reads::a_session_chooses_its_level,
            plain_reads::a_tagged_read_sees_its_own_branches_and_joins_nothing,
            buyers::rollbacks_fail_no_other_buyer,
            opaque_reads::an_opaque_read_waits_for_the_writers_of_its_tables,
            guards::a_guard_that_stays_held_fails_its_check,
            manual::the_isolation_examples_work_as_written,
            manual::the_schema_change_example_works_as_written,
            guards::a_guarded_check_waits_for_the_decision,
            guards::a_check_right_after_an_undo_passes,
            guards::a_load_right_after_its_own_rollback_passes,
            missed_rows::no_row_is_missed_while_there_is_no_leader,
            missed_rows::no_row_is_missed_without_a_reservation,
            new_tenants::a_new_tenant_is_checked_at_once,
            cascades::a_delete_waits_for_the_rows_of_its_cascades,
            unique_values::a_write_waits_for_the_holder_of_its_unique_value,
            unique_values::a_duplicate_key_error_stands_only_if_the_existing_row_does,
            view::statements_by_value_pass_a_large_batch,
            queues::a_claim_takes_a_free_job,
            queues::workers_run_each_committed_job_once,
            jobs::cleaners_pass_steady_orders,
            jobs::deliveries_stay_in_turn,
            jobs::sorted_upserts_wait_for_each_other,
            starvation::steady_rollbacks_starve_no_statement,
            round_trips::a_proof_costs_no_round_trip,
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
