//! Domain types that all RangeDB processes share: identifiers, keys, range descriptors, epochs, timestamps, and the
//! traits of clocks and randomness. Also the macros that pure crates need too. Nothing here does I/O.

pub mod backoff;
pub mod bandwidth;
pub mod clock;
pub mod delimiter;
pub mod disk;
pub mod distance;
pub mod epoch;
pub mod etcd;
pub mod feature_level;
pub mod ids;
pub mod invariant;
pub mod key;
pub mod limits;
mod metrics;
pub mod pacer;
pub mod planted;
pub mod random;
pub mod range;
pub mod slow_disk;
mod span;
mod span_set;
pub mod starvation;
pub mod text;
pub mod tier;
pub mod timestamp;
pub mod transaction_id;

pub use clock::{ManualClock, MonotonicClock, MonotonicTime, WallClock};
pub use disk::{DiskSpace, DiskState};
pub use epoch::Epoch;
pub use feature_level::{
    ClusterLevels, FeatureGate, FeatureLevel, SupportedLevels, UnsupportedLevel,
};
pub use ids::{ClusterId, NodeId, PlacementId, RangeId, ReplicaId, RequestId};
pub use pacer::Pacer;
pub use random::{Random, SeededRandom};
pub use range::{RangeDescriptor, Replica, ReplicaRole};
pub use span::{KeyError, Span, end_bound, is_before_end, reaches};
pub use span_set::{SpanSet, Touching, merge_spans};
pub use tier::Tier;
pub use timestamp::Timestamp;
pub use transaction_id::TransactionId;
