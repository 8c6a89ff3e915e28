//! The fuzz target of `checks/master_keys.rs`.

#![no_main]

use rangedb_fuzz::checks::master_keys::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
