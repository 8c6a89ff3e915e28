//! `rangedb-storage-node`: stores replicas of ranges and executes requests on them.

rangedb_service::use_jemalloc!();

fn main() {
    rangedb_storage_node::run_program()
}
