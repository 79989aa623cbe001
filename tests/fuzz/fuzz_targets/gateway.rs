//! Requests to the S3 gateway, without a signature and with one.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| ebb_gateway::hostile::request(data));
