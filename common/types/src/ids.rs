//! Identifiers. Each kind has its own type, so that the compiler detects mix-ups.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The plain number, for network messages and files.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl From<u64> for $name {
            fn from(id: u64) -> Self {
                Self(id)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

id!(
    /// A range and its Raft group. Never reused; 0 means "none".
    RangeId
);
id!(
    /// A storage node. Assigned by placement at the first registration; 0 means "none".
    NodeId
);
id!(
    /// A replica of a range on one node, which is also its Raft peer id. Unique in the cluster and never reused: a
    /// replica that lost its state gets a new id.
    ReplicaId
);
id!(
    /// A member of the placement quorum. Chosen by the administrator (`--id`).
    PlacementId
);

/// Text or bytes that are not a 128-bit identifier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected 16 bytes or 32 hexadecimal digits")]
pub struct InvalidId;

macro_rules! wide_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub u128);

        impl $name {
            /// True if the identifier is absent.
            pub const fn is_none(self) -> bool {
                self.0 == 0
            }

            /// Sixteen bytes, big-endian.
            pub const fn to_bytes(self) -> [u8; 16] {
                self.0.to_be_bytes()
            }

            /// Decodes sixteen bytes. An empty slice is the absent identifier.
            pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidId> {
                if bytes.is_empty() {
                    return Ok(Self(0));
                }
                bytes
                    .try_into()
                    .map(|bytes| Self(u128::from_be_bytes(bytes)))
                    .map_err(|_| InvalidId)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                if text.len() != 32 {
                    return Err(InvalidId);
                }
                u128::from_str_radix(text, 16).map(Self).map_err(|_| InvalidId)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidId;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.to_string()
            }
        }
    };
}

wide_id!(
    /// A cluster: 128 random bits, written as 32 hexadecimal digits.
    ClusterId
);
wide_id!(
    /// One logical write over all its retries: 128 random bits; 0 means "none".
    RequestId
);
wide_id!(
    /// A data folder, for its whole life: 128 random bits. A process that lost its folder starts with a new store id.
    StoreId
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_ids_survive_text_and_bytes() {
        let id = ClusterId(0x00ff_1234);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(ClusterId::from_bytes(&id.to_bytes()), Ok(id));
        assert_eq!(RequestId::from_bytes(&[]), Ok(RequestId(0)));
        assert_eq!(RequestId::from_bytes(&[1, 2]), Err(InvalidId));
        assert_eq!("xyz".parse::<RequestId>(), Err(InvalidId));
    }
}
