//! The fuzz target of `checks/imports.rs`.

#![no_main]

use rangedb_fuzz::checks::imports::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
