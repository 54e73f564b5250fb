//! Fuzzes the undo record decoder.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| atone_fuzz::undo_record(input));
