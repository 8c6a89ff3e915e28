//! Compiles the .proto files. Does not need protoc.

use prost::Message as _;

/// The request of the calls that are not offered.
const REFUSED: &str = ".etcdserverpb.Refused";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let names = ["kv", "watch", "lease", "cluster", "auth", "lock", "election"];
    let mut files = protox::compile(names.map(|name| format!("{name}.proto")), ["proto"])?;
    // A refused call is answered by its path, and needs no generated code.
    let mut refused = Vec::new();
    for file in &mut files.file {
        let package = file.package().to_owned();
        for service in &mut file.service {
            let name = service.name().to_owned();
            let methods = service.method.extract_if(.., |method| method.input_type() == REFUSED);
            refused.extend(methods.map(|method| format!("/{package}.{name}/{}", method.name())));
        }
    }
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(format!("{out}/refused.rs"), format!("&{refused:?}"))?;
    std::fs::write(format!("{out}/descriptors.bin"), files.encode_to_vec())?;
    let mut config = tonic_prost_build::Config::new();
    // The codec looks up its limits by message name.
    config.enable_type_names();
    // They contain secrets; `src/wire.rs` implements Debug without them.
    config.skip_debug([
        "etcdserverpb.AuthenticateRequest",
        "etcdserverpb.AuthenticateResponse",
        "etcdserverpb.AuthUserAddRequest",
        "etcdserverpb.AuthUserChangePasswordRequest",
    ]);
    tonic_prost_build::configure()
        .build_server(false)
        .bytes(".")
        .codec_path("rangedb_proto::codec::BoundedCodec")
        .compile_fds_with_config(files, config)?;
    Ok(())
}
