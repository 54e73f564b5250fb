//! Fuzzes the PostgreSQL wire decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| atone_fuzz::postgres_wire(input));
