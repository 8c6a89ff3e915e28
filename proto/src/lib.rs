//! Generated wire types, and their conversions to and from domain types.
//!
//! Servers use the generated types only at their network interfaces, and the types of `rangedb_types` everywhere else.
//!
//! The servers of the public API and everything internal need the feature `server`, which clients leave out.

#![allow(clippy::all, reason = "generated code")]

#[cfg(feature = "server")]
pub mod checksum;
pub mod codec;
#[cfg(feature = "server")]
pub mod convert;
#[cfg(feature = "server")]
pub mod coverage;
#[cfg(feature = "server")]
pub mod destination;
pub mod error;
mod secrets;
#[doc(hidden)]
pub mod stubs;

/// Metadata of a response to Begin: the Commit of this pessimistic transaction may write the keys that it has locked.
pub const COMMIT_WRITES_METADATA: &str = "rangedb-commit-writes";
/// Metadata of Execute: with `true`, the cursor gives only the position of the page, and not its version.
pub const LATEST_METADATA: &str = "rangedb-latest";
/// Metadata of a node's answer to a probe of the round trip: how busy its process is, in percent.
pub const BUSY_METADATA: &str = "rangedb-busy";
/// Metadata of placement's refusal of a node that was removed from the cluster.
pub const NODE_REMOVED_METADATA: &str = "rangedb-node-removed";
/// Metadata of a refusal of AddPlacement: the new member does not answer, so the call may succeed once it runs.
pub const MEMBER_SILENT_METADATA: &str = "rangedb-member-silent";

/// The keys of one call of Locate, and the length to which it cuts bounds. With them, an answer stays below 16 KiB.
pub const LOCATED_KEYS_MAX: usize = 64;
pub const LOCATED_KEY_BYTES_MAX: usize = 96;

/// The sentences of a report of damage, each with its state. Only servers of 0.4.0 send none, and say it in words.
pub fn damage_with_states<'a>(
    sentences: &'a [String],
    states: &'a [i32],
) -> impl Iterator<Item = (v1::DamageState, &'a String)> {
    use v1::DamageState::{Present, Repaired, Unrepairable};
    sentences.iter().enumerate().map(|(at, text)| match states.get(at) {
        Some(state) => (v1::DamageState::try_from(*state).unwrap_or(Present), text),
        None if text.contains("cannot be repaired") => (Unrepairable, text),
        None if text.starts_with("repaired: ") || text.contains(": repaired: ") => (Repaired, text),
        None => (Present, text),
    })
}

/// The public API.
pub mod v1 {
    tonic::include_proto!("rangedb.v1");

    /// Descriptors of the public services, for gRPC server reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/public.bin"));
}

/// Messages between the processes of a cluster.
#[cfg(feature = "server")]
pub mod internal {
    /// The servers of the public API that gateways use. They compile faster than those in [`crate::v1`].
    pub mod gateway {
        include!(concat!(env!("OUT_DIR"), "/gateway_servers.rs"));
    }

    pub mod v1 {
        tonic::include_proto!("rangedb.internal.v1");

        /// Descriptors of the internal services, and of the messages of the public ones.
        pub const FILE_DESCRIPTOR_SET: &[u8] =
            include_bytes!(concat!(env!("OUT_DIR"), "/internal.bin"));
    }
}
