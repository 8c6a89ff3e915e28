//! The fuzz target of `checks/codec.rs`.

#![no_main]

use rangedb_fuzz::checks::codec::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
