//! Fuzzes the data-plane frame decoder with arbitrary bytes.
#![no_main]

mod body;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| body::any_bytes(bytes));
