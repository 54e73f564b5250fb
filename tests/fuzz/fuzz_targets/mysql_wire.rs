//! Fuzzes the MySQL wire decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| atone_fuzz::mysql_wire(input));
