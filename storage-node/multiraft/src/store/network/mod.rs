//! The store's side of the transport: the frames of other nodes, and the liveness and closed timestamps they carry.

pub mod closed_lists;
pub mod frames;
pub mod neighbours;
pub mod peers;
