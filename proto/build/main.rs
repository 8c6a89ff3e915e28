//! Compiles the .proto files. Does not need protoc.

mod services;

use prost::Message as _;
use std::rc::Rc;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let public = [
        "rangedb/v1/errors.proto",
        "rangedb/v1/diagnostics.proto",
        "rangedb/v1/key_value.proto",
        "rangedb/v1/transactions.proto",
        "rangedb/v1/queries.proto",
        "rangedb/v1/locations.proto",
        "rangedb/v1/admin.proto",
        "rangedb/v1/backup.proto",
        "rangedb/v1/replication.proto",
        "rangedb/v1/auth.proto",
    ];
    let internal = [
        "rangedb/internal/v1/backup.proto",
        "rangedb/internal/v1/forwarding.proto",
        "rangedb/internal/v1/incarnations.proto",
        "rangedb/internal/v1/range.proto",
        "rangedb/internal/v1/inspection.proto",
        "rangedb/internal/v1/node.proto",
        "rangedb/internal/v1/placement.proto",
        "rangedb/internal/v1/raft_command.proto",
    ];
    println!("cargo:rerun-if-changed=rangedb");
    let public_set = protox::compile(public, ["."])?;
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(format!("{out}/public.bin"), public_set.encode_to_vec())?;
    let all = protox::compile(public.iter().chain(&internal), ["."])?;
    std::fs::write(format!("{out}/internal.bin"), all.encode_to_vec())?;
    let mut config = prost_build::Config::new();
    // The codec looks up its limits by message name.
    config.enable_type_names();
    // They contain secrets; `src/secrets.rs` implements Debug without them.
    config.skip_debug([
        "rangedb.v1.LoginRequest",
        "rangedb.v1.LoginResponse",
        "rangedb.v1.PutUserRequest",
        "rangedb.v1.CreateApiKeyResponse",
        "rangedb.v1.BackupLocation",
        "rangedb.internal.v1.ChangeJobRequest",
        "rangedb.internal.v1.ChangeJobResponse",
        "rangedb.v1.LinkCredentials",
        "rangedb.internal.v1.ChangeReplicationRequest",
        "rangedb.internal.v1.ReplicationRecords",
        "rangedb.internal.v1.MetadataBytes",
        "rangedb.internal.v1.FollowMetadataResponse",
        "rangedb.internal.v1.ImportMetadataRequest",
        "rangedb.internal.v1.ImportStoreUsersRequest",
        "rangedb.internal.v1.AuthRecord",
        "rangedb.internal.v1.ChangeAuthRequest",
        "rangedb.internal.v1.TokenKeyResponse",
    ]);
    for message in ["LocateRequest", "LocateResponse", "SpanLocation"] {
        config.message_attribute(format!(".rangedb.v1.{message}"), "#[non_exhaustive]");
    }
    let shared = Rc::default();
    config
        .service_generator(Box::new(services::Generator(Rc::clone(&shared))))
        .bytes(["."])
        // Rare and large, so they would set the size of every request and response.
        .boxed(".rangedb.internal.v1.DataRequest.operation.query")
        .boxed(".rangedb.internal.v1.DataResponse.result.query")
        .compile_fds(all)?;
    let services::Shared { gateway_servers, messages } = shared.take();
    std::fs::write(format!("{out}/gateway_servers.rs"), gateway_servers)?;
    std::fs::write(format!("{out}/messages.rs"), String::from_iter(messages))?;
    Ok(())
}
