//! The fuzz target of `checks/etcd_json.rs`.

#![no_main]

use rangedb_fuzz::checks::etcd_json::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
