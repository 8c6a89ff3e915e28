//! `rangedb-placement`: one member of the placement quorum.

rangedb_service::use_jemalloc!();

fn main() {
    rangedb_placement::run_program()
}
