//! Detects calls of functions that may write: any name before a parenthesis that is not a keyword or a common
//! built-in function.
//!
//! It misses hidden calls (views, operators, casts, defaults) and user functions named like a built-in. In a global transaction,
//! a read with such a call is refused if it turns out to have written. Outside one, `super::side_effects` finds such calls by the
//! names in the catalog.
//!
//! A list of words, as in `follows(at, "AS WITH")`, means any one of them.

use crate::token::{Cursor, Kind};
use std::{collections::HashSet, sync::LazyLock};

/// A built-in function whose name contains one of these must not run twice, because it has an effect or gives random results. The
/// list does not have every function whose result varies: `clock_timestamp`, for example, may run twice.
const VOLATILE: [&str; 7] = ["advisory", "nextval", "pg_sleep", "random", "set_config", "setseed", "setval"];

static KNOWN: LazyLock<HashSet<&str>> = LazyLock::new(|| BUILTIN.split_ascii_whitespace().collect());
static KEYWORD: LazyLock<HashSet<&str>> = LazyLock::new(|| KEYWORDS.split_ascii_whitespace().collect());

/// Whether this is the name of a keyword or of a built-in function, so that a call by this name is assumed not to write.
pub(super) fn passes_for_builtin(name: &str) -> bool {
    KNOWN.contains(name) || KEYWORD.contains(name)
}

/// Whether the tokens call a function that may write.
pub(super) fn may_call_writer(tokens: Cursor<'_>) -> bool {
    tokens.indexes().any(|at| is_unknown_call(tokens, at))
}

/// The lower-case names of the functions that the tokens call, and that may be a user's.
pub fn user_calls(tokens: Cursor<'_>) -> Vec<String> {
    // In `INSERT INTO t (…)` and `INSERT INTO s.t (…)`, the parenthesis opens a column list.
    let is_table = |at: usize| {
        tokens.follows(at, "INTO")
            || at > 2 && tokens.follows_punct(at, b'.') && tokens.follows(at - 2, "INTO")
    };
    let calls = tokens.indexes().filter(|at| is_unknown_call(tokens, *at) && !is_table(*at));
    calls.map(|at| tokens.lower_name(at).unwrap_or_default()).collect()
}

/// Whether a user's function may be called at this token.
pub(super) fn is_unknown_call(tokens: Cursor<'_>, at: usize) -> bool {
    if !tokens.is_call(at) {
        return false;
    }
    let quoted = tokens.kind(at) == Some(Kind::Quoted);
    // A quoted name that cannot be read, such as `U&"…"`, may spell anything.
    let Some(name) = tokens.name(at) else { return quoted };
    let qualified = tokens.follows_punct(at, b'.');
    // A function in any schema but `pg_catalog` is a user's. A quoted or qualified name is never a keyword.
    if qualified && tokens.before(at + 1).qualifier().is_none_or(|schema| schema != "pg_catalog") {
        return true;
    }
    if quoted || qualified {
        return !KNOWN.contains(&*name);
    }

    // A name after AS, WITH or RECURSIVE is no call: it may be an alias or a common table expression with a column list. Neither
    // is a name after a query in parentheses, as in `(VALUES (1)) v (k)`.
    let follows_query =
        at > 0 && tokens.opening(at - 1).is_some_and(|open| tokens.is(open + 1, "VALUES SELECT"));
    !(tokens.follows(at, "AS WITH RECURSIVE") || passes_for_builtin(&name) || follows_query)
}

/// Whether the tokens can be evaluated a second time, by the query that finds a statement's rows in advance (`super::unlocked`).
/// False if they call a function that is unknown or `VOLATILE`, or have WHERE CURRENT OF.
pub fn may_run_twice(tokens: Cursor<'_>) -> bool {
    let is_volatile = |name: String| VOLATILE.iter().any(|part| name.contains(part));
    !tokens.indexes().any(|at| {
        is_unknown_call(tokens, at)
            || tokens.is_call(at) && tokens.name(at).is_some_and(is_volatile)
            || tokens.is_phrase(at, "CURRENT OF")
    })
}

/// The names of the functions that a SELECT calls and that are not built in. `None` for any other statement, for one with a
/// keyword of a write or INTO, and if such a name cannot be read.
pub(super) fn calls_of_read(tokens: Cursor<'_>) -> Option<Vec<String>> {
    if tokens.has("INSERT UPDATE DELETE MERGE INTO") || !tokens.is(0, "SELECT WITH") {
        return None;
    }
    tokens.indexes().filter(|at| is_unknown_call(tokens, *at)).map(|at| tokens.name(at)).collect()
}

/// Keywords that may precede a parenthesis, and types with a length.
const KEYWORDS: &str = "all analyse analyze and any array as asc asymmetric between bit by case cast char character coalesce \
    collate columns copy cross cube cursor dec decimal declare desc distinct else end except exists explain extract \
    false fetch filter float for from full grouping group greatest having ilike in inner intersect interval into is isnull join \
    json_array json_arrayagg json_exists json_object json_objectagg json_query json_scalar json_serialize json_table \
    json_value lateral least left like limit materialized nchar normalize not notnull null nullif numeric of offset on \
    only or order ordinality over overlaps overlay partition position precision range recursive returning right rollup row \
    rows select set sets similar some substring symmetric table tablesample then time timestamp treat trim true union unique \
    using values varchar varying when where window with within xmlattributes xmlconcat xmlelement xmlexists xmlforest \
    xmlparse xmlpi xmlroot xmlserialize";

/// Functions in `pg_catalog` that change no row of a table.
const BUILTIN: &str = "abs aclexplode acos acosd acosh age any_value array_agg array_append array_cat array_dims \
    array_fill array_length array_lower array_ndims array_position array_positions array_prepend array_remove \
    array_replace array_reverse array_sort array_to_json array_to_string array_upper ascii asin asind asinh atan \
    atan2 atan2d atand atanh avg bernoulli bit_and bit_count bit_length bit_or bit_xor bool_and bool_or btrim \
    bytea cardinality cbrt ceil ceiling char_length character_length chr clock_timestamp col_description concat \
    concat_ws convert convert_from convert_to corr cos cosd cosh cot cotd count covar_pop covar_samp cume_dist \
    current_database current_query current_schema current_schemas current_setting currval date date_add date_bin \
    date_part date_subtract date_trunc daterange decode degrees dense_rank div encode enum_first enum_last \
    enum_range erf erfc every exp factorial family first_value float4 float8 floor format format_type gamma gcd \
    gen_random_uuid generate_series generate_subscripts get_bit get_byte has_any_column_privilege \
    has_column_privilege has_database_privilege has_function_privilege has_schema_privilege has_sequence_privilege \
    has_table_privilege has_type_privilege hashtext host initcap int2 int4 int4range int8 int8range \
    inet_client_addr inet_client_port inet_server_addr inet_server_port isempty isfinite json_agg \
    json_array_elements json_array_elements_text json_array_length json_build_array json_build_object json_each \
    json_each_text json_extract_path json_extract_path_text json_object_agg json_object_keys json_populate_record \
    json_populate_recordset json_strip_nulls json_to_record json_to_recordset json_typeof jsonb_agg \
    jsonb_array_elements jsonb_array_elements_text jsonb_array_length jsonb_build_array jsonb_build_object \
    jsonb_each jsonb_each_text jsonb_extract_path jsonb_extract_path_text jsonb_insert jsonb_object \
    jsonb_object_agg jsonb_object_keys jsonb_path_exists jsonb_path_match jsonb_path_query jsonb_path_query_array \
    jsonb_path_query_first jsonb_populate_record jsonb_populate_recordset jsonb_pretty jsonb_set jsonb_set_lax \
    jsonb_strip_nulls jsonb_to_record jsonb_to_recordset jsonb_typeof justify_days justify_hours justify_interval \
    lag last_value lastval lcm lead length ln log log10 lower lower_inc lower_inf lpad ltrim make_date \
    make_interval make_time make_timestamp make_timestamptz masklen max md5 min min_scale mod mode money \
    multirange network nextval now nth_value ntile num_nonnulls num_nulls numrange obj_description octet_length \
    parse_ident percent_rank percentile_cont percentile_disc pg_advisory_lock pg_advisory_lock_shared \
    pg_advisory_unlock pg_advisory_unlock_all pg_advisory_unlock_shared pg_advisory_xact_lock \
    pg_advisory_xact_lock_shared pg_backend_pid pg_blocking_pids pg_client_encoding pg_column_size \
    pg_conf_load_time pg_current_snapshot pg_current_wal_lsn pg_current_xact_id_if_assigned pg_database_size \
    pg_encoding_to_char pg_function_is_visible pg_get_constraintdef pg_get_expr pg_get_function_identity_arguments \
    pg_get_function_result pg_get_functiondef pg_get_indexdef pg_get_keywords pg_get_partkeydef pg_get_ruledef \
    pg_get_serial_sequence pg_get_triggerdef pg_get_userbyid pg_get_viewdef pg_has_role pg_indexes_size \
    pg_is_in_recovery pg_is_other_temp_schema pg_last_wal_replay_lsn pg_my_temp_schema pg_postmaster_start_time \
    pg_relation_size pg_size_pretty pg_sleep pg_sleep_for pg_table_is_visible pg_table_size pg_tablespace_size \
    pg_total_relation_size pg_try_advisory_lock pg_try_advisory_lock_shared pg_try_advisory_xact_lock \
    pg_try_advisory_xact_lock_shared pg_type_is_visible pg_typeof pg_wal_lsn_diff phraseto_tsquery pi \
    plainto_tsquery point power quote_ident quote_literal quote_nullable radians random range_agg range_merge rank \
    regexp_count regexp_instr regexp_like regexp_match regexp_matches regexp_replace regexp_split_to_array \
    regexp_split_to_table regexp_substr regr_avgx regr_avgy regr_count regr_intercept regr_r2 regr_slope repeat \
    replace reverse round row_number row_to_json rpad rtrim scale set_bit set_byte set_config setseed setval \
    setweight sha224 sha256 sha384 sha512 shobj_description sign sin sind sinh split_part sqrt starts_with \
    statement_timestamp stddev stddev_pop stddev_samp string_agg string_to_array string_to_table strpos substr sum \
    system tan tand tanh text timeofday timestamptz timetz to_char to_date to_hex to_json to_jsonb to_number \
    to_regclass to_regtype to_timestamp to_tsquery to_tsvector transaction_timestamp translate trim_array \
    trim_scale trunc ts_headline ts_rank ts_rank_cd tsrange tstzrange txid_current_if_assigned \
    txid_current_snapshot unistr unnest upper upper_inc upper_inf uuidv4 uuidv7 var_pop var_samp variance version \
    websearch_to_tsquery width_bucket xmlagg";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::lexer::outline;

    #[test]
    fn only_the_target_of_an_insert_is_no_call() {
        for target in ["t", "t (a)", "s.t", "s.t (a)", "\"T\" (a, b)"] {
            for source in ["SELECT f(1)", "VALUES (f(1))", "SELECT * FROM f(1)", "SELECT s.f(1)"] {
                let sql = format!("INSERT INTO {target} {source}");
                assert_eq!(user_calls(outline(sql.as_bytes(), true).unwrap().cursor()), ["f"], "{sql}");
            }
        }
    }
}
