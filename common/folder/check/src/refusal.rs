//! Why a process must not act for its data folder.

use rangedb_service::advice::KEEP_FOLDER;
use rangedb_service::grpc::ProcessKind;

/// One line that names both addresses and says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(String);

impl Refusal {
    /// The folder at `own` lacks what the process at `other` has done.
    pub(crate) fn outdated(kind: &str, own: &str, other: &str, reporter: &str) -> Self {
        Self(format!(
            "the data folder of this process at {own} is an outdated copy: the process at {other} has run on a newer one, as {reporter} reports; {}",
            remedy(kind)
        ))
    }

    /// The process at `other` runs on another copy of the folder.
    pub(crate) fn running(kind: &str, own: &str, other: &str) -> Self {
        Self(format!(
            "the data folder of this process at {own} is a copy of the one that the process at {other} is using; {}",
            remedy(kind)
        ))
    }

    pub(crate) fn not_stored(error: &std::io::Error) -> Self {
        Self(format!("the start cannot be recorded in the data folder: {error}; check its disk"))
    }
}

fn remedy(kind: &str) -> String {
    let other_way = if kind == ProcessKind::Placement.name() {
        "add a member with a new folder and a new id"
    } else {
        "give this process a new one to add a new node"
    };
    format!("use that folder, or {other_way}; {KEEP_FOLDER}")
}
