//! The fuzz target of `checks/authority.rs`.

#![no_main]

use rangedb_fuzz::checks::authority::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
