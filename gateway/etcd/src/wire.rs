//! The generated messages and clients. Those of all packages are also offered here, side by side.

#![allow(clippy::all, reason = "generated code")]

use std::fmt;

pub mod authpb {
    tonic::include_proto!("authpb");
}

pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

pub use authpb::*;
pub use etcdserverpb::*;
pub use mvccpb::*;
pub use v3electionpb::*;
pub use v3lockpb::*;

/// Descriptors of all messages, and of the calls that are offered.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The gRPC paths of the calls that are not offered. The generated clients lack them.
pub const REFUSED_PATHS: &[&str] = include!(concat!(env!("OUT_DIR"), "/refused.rs"));

macro_rules! debug_without_password {
    ($($request:ident),*) => {$(
        impl fmt::Debug for $request {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($request)).field("name", &self.name).finish_non_exhaustive()
            }
        }
    )*};
}

debug_without_password!(AuthenticateRequest, AuthUserAddRequest, AuthUserChangePasswordRequest);

impl fmt::Debug for AuthenticateResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthenticateResponse").finish_non_exhaustive()
    }
}
