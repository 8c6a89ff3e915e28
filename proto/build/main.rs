//! Compiles the .proto files. Does not need protoc.

mod services;

use prost::Message as _;
use protox::prost_reflect::prost_types::{
    DescriptorProto, FileDescriptorSet, field_descriptor_proto::Type,
};
use std::rc::Rc;

/// Messages that contain secrets; `src/secrets.rs` implements Debug without them.
const WITH_SECRETS: &[&str] = &[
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
];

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
    configure_debug(&mut config, &all);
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
    for package in ["rangedb.v1", "rangedb.internal.v1"] {
        defer_names(&format!("{out}/{package}.rs"))?;
    }
    Ok(())
}

/// prost's Debug is compiled for every message, and a derived one only where it is used. They print the same, except
/// that prost's has the names of enumerations.
fn configure_debug(config: &mut prost_build::Config, files: &FileDescriptorSet) {
    let mut skipped: Vec<String> = WITH_SECRETS.iter().map(ToString::to_string).collect();
    for file in &files.file {
        for message in &file.message_type {
            let name = format!("{}.{}", file.package(), message.name());
            if !has_enumeration(message) && !WITH_SECRETS.contains(&name.as_str()) {
                // A path with a leading dot also covers the nested types.
                config.type_attribute(format!(".{name}"), "#[derive(Debug)]");
                skipped.push(format!(".{name}"));
            }
        }
    }
    config.skip_debug(skipped);
}

fn has_enumeration(message: &DescriptorProto) -> bool {
    !message.enum_type.is_empty()
        || message.field.iter().any(|field| field.r#type() == Type::Enum)
        || message.nested_type.iter().any(has_enumeration)
}

/// Has the functions that return the names of a message compiled only where they are used.
fn defer_names(path: &str) -> std::io::Result<()> {
    let mut code = std::fs::read_to_string(path)?;
    for function in ["fn full_name()", "fn type_url()"] {
        code = code.replace(function, &format!("#[inline] {function}"));
    }
    std::fs::write(path, code)
}
