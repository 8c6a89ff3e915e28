//! Compiles the services that the benchmark calls: a part of etcd's API, and an echo. Does not need protoc.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    for (file, has_server) in [("etcd.proto", false), ("echo.proto", true)] {
        let files = protox::compile([file], ["proto"])?;
        tonic_prost_build::configure().build_server(has_server).bytes(".").compile_fds(files)?;
    }
    Ok(())
}
