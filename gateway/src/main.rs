//! `rangedb-gateway`: the stateless front of RangeDB.

rangedb_service::use_jemalloc!();

fn main() {
    rangedb_gateway::run_program()
}
