//! Fuzzes the MySQL lexer and classifiers.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| atone_fuzz::mysql_sql(input));
