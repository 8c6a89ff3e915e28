//! Earlier names of public items, kept so that programs which use them still compile
//! (`docs/reference/compatibility.md`).

#![allow(deprecated, reason = "the definitions refer to each other")]

use crate::{ConditionalOutcome, Error, SavedLocks};
use std::ops::Deref;

/// Another name of [`SavedLocks`].
#[deprecated(note = "use `SavedLocks`")]
pub type SavedKeys = SavedLocks;

/// An error that may be a conflict between transactions.
#[deprecated(note = "`Client::transact` detects conflicts itself; match on `Error::Conflict`")]
pub trait MayBeConflict {
    /// True if the transaction lost a conflict and can be run again.
    fn is_conflict(&self) -> bool;
}

impl MayBeConflict for Error {
    fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict { .. })
    }
}

/// Makes `outcome.held` readable on a [`ConditionalOutcome`]. A field there would break programs that construct an
/// outcome or match all its fields.
#[doc(hidden)]
#[derive(Debug)]
pub struct ConditionalOutcomeAliases {
    #[deprecated(note = "use `succeeded`")]
    pub held: bool,
}

impl Deref for ConditionalOutcome {
    type Target = ConditionalOutcomeAliases;

    fn deref(&self) -> &ConditionalOutcomeAliases {
        if self.succeeded {
            &ConditionalOutcomeAliases { held: true }
        } else {
            &ConditionalOutcomeAliases { held: false }
        }
    }
}
