//! What a permission allows.

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, IntoStaticStr};

/// An action on keys. Each includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[derive(Display, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case", parse_err_ty = InvalidAction, parse_err_fn = invalid_action)]
pub enum Action {
    Read,
    Write,
    /// Administer the cluster, its users and its data. Almost all of these calls need it for all keys.
    Admin,
}

impl Action {
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];
}

/// The text is not an action.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an action; use read, write or admin")]
pub struct InvalidAction(pub String);

fn invalid_action(text: &str) -> InvalidAction {
    InvalidAction(text.to_owned())
}
