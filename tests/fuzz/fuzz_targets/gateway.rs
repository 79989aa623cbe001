//! Requests to the S3 gateway, as a stranger's and with a signature.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| ebb_gateway::hostile::request(data));
