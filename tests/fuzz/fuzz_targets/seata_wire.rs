//! Fuzzes the decoder for Seata's clients.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| atone_fuzz::seata_wire(input));
