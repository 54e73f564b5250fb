//! Fuzzes the readers of result rows.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| atone_fuzz::result_rows(input));
