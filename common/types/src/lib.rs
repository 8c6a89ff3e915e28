//! Domain types that all RangeDB processes share: identifiers, keys, range descriptors, epochs, timestamps, and the
//! sources of time and randomness.
//!
//! Owns: the meaning and validity of these values. Must not know: tokio, tonic, RocksDB, Raft, files or sockets.
//! Invariant: all types are plain data.

pub mod backoff;
pub mod clock;
pub mod disk;
pub mod epoch;
pub mod feature_level;
pub mod ids;
pub mod key;
pub mod limits;
pub mod pacer;
pub mod random;
pub mod range;
pub mod text;
pub mod tier;
pub mod timestamp;
pub mod transaction_id;

pub use backoff::Backoff;
pub use clock::{ManualClock, MonotonicClock, MonotonicTime, SkewedClock, SystemClock, WallClock};
pub use disk::{DiskSpace, DiskState};
pub use epoch::Epoch;
pub use feature_level::{
    ClusterLevels, FeatureGate, FeatureLevel, SkippedRelease, SupportedLevels, UnsupportedLevel,
};
pub use ids::{ClusterId, NodeId, PlacementId, RangeId, ReplicaId, RequestId};
pub use key::{KeyError, Span};
pub use pacer::Pacer;
pub use random::{Random, SeededRandom, SystemRandom};
pub use range::{RangeDescriptor, Replica, ReplicaRole};
pub use tier::Tier;
pub use timestamp::Timestamp;
pub use transaction_id::TransactionId;
