//! The node's side of the control plane: reports to placement, and the execution of its commands.

pub mod heartbeat;
pub mod recovery;
pub mod size;
pub mod split;
