//! Compiles the C++ in `src` against the headers that `librocksdb-sys` bundles. A prebuilt RocksDB has the same
//! version, and so the same headers.

use std::env::var_os;
use std::path::PathBuf;

const SOURCES: [&str; 3] = ["src/log_start.cc", "src/pacing.cc", "src/provider.cc"];

fn main() {
    for file in SOURCES.into_iter().chain(["src/log_start.h", "src/pacing.h"]) {
        println!("cargo:rerun-if-changed={file}");
    }
    println!("cargo:rerun-if-env-changed=ROCKSDB_INCLUDE_DIR");
    let bundled = var_os("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys sets it");
    let headers = var_os("ROCKSDB_INCLUDE_DIR")
        .map_or_else(|| PathBuf::from(bundled).join("rocksdb/include"), PathBuf::from);
    cc::Build::new()
        .cpp(true)
        .std("c++23")
        // As RocksDB itself is built: its classes have further members without it.
        .define("NDEBUG", None)
        .opt_level(1)
        .debug(false)
        .flag("-isystem")
        .flag(headers)
        .files(SOURCES)
        .compile("encryption_provider");
}
