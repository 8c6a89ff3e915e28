//! Debug output of messages that contain secrets. Invariant: the output shows no field that is or contains a secret.

use crate::v1::{
    BackupLocation, CreateApiKeyResponse, LinkCredentials, LoginRequest, LoginResponse,
    PutUserRequest,
};
use std::fmt;

macro_rules! debug_without_secrets {
    ($message:ident { $($field:ident),* }) => {
        impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message))
                    $(.field(stringify!($field), &self.$field))*
                    .finish_non_exhaustive()
            }
        }
    };
}

debug_without_secrets!(LoginRequest { username });
debug_without_secrets!(LoginResponse { expires_at });
debug_without_secrets!(PutUserRequest { name, roles, set_roles, rate_limit, create });
debug_without_secrets!(CreateApiKeyResponse { key });
debug_without_secrets!(BackupLocation { url, cluster_id });
debug_without_secrets!(LinkCredentials {});

#[cfg(feature = "server")]
mod internal {
    use crate::internal::v1::{
        AuthRecord, ChangeAuthRequest, ChangeJobRequest, ChangeJobResponse,
        ChangeReplicationRequest, FollowMetadataResponse, ImportMetadataRequest,
        ImportStoreUsersRequest, MetadataBytes, ReplicationRecords, TokenKeyResponse,
    };
    use std::fmt;

    debug_without_secrets!(AuthRecord { key });
    debug_without_secrets!(ChangeAuthRequest {});
    debug_without_secrets!(TokenKeyResponse {});
    debug_without_secrets!(ChangeJobRequest {});
    debug_without_secrets!(ChangeJobResponse { job });
    debug_without_secrets!(ChangeReplicationRequest {});
    debug_without_secrets!(ReplicationRecords { links, exports });
    debug_without_secrets!(MetadataBytes {});
    debug_without_secrets!(FollowMetadataResponse { revision, version, has_waited });
    debug_without_secrets!(ImportStoreUsersRequest { prefix, into, with_secrets });
    debug_without_secrets!(ImportMetadataRequest { with_secrets });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_not_shown() {
        let (username, password) = ("alice".to_owned(), "s3cret".to_owned());
        let shown = format!("{:?}", LoginRequest { username, password, lifetime_seconds: 0 });
        assert!(shown.contains("alice") && !shown.contains("s3cret"), "{shown}");
    }
}
