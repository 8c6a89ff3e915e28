//! The fuzz target of `checks/rest_json.rs`.

#![no_main]

use rangedb_fuzz::checks::rest_json::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
