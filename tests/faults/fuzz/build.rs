//! Lets the targets find the prebuilt RocksDB. `cargo fuzz` replaces the flags with which `.cargo/local.toml` does that.

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Ok(folder) = std::env::var("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{folder}");
    }
}
