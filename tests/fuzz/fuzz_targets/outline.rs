//! Fuzzes the outline of both dialects.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| atone_fuzz::outline(input));
