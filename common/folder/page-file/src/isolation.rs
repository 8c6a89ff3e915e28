//! Keeps a database usable after a read has met a damaged page.
//!
//! redb refuses every call once its backend has returned an error, and reopening it would lose the commits that are not
//! durable yet. Within [`isolate_damage`] the backend therefore unwinds the stack instead. A read transaction changes
//! nothing, and holds only a shared lock while it calls the backend.

use crate::PageFileError;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

thread_local! {
    static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
}

/// Runs calls of a read transaction, so that a damaged page fails only them. Never use it for a write transaction.
/// After `Damaged`, a cursor that `read` has moved must be dropped.
pub fn isolate_damage<T>(read: impl FnOnce() -> T) -> Result<T, PageFileError> {
    let was_isolated = IS_ISOLATED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(read));
    IS_ISOLATED.set(was_isolated);
    result.map_err(|payload| match payload.downcast::<PageFileError>() {
        Ok(error) => *error,
        Err(panic) => resume_unwind(panic),
    })
}

/// True within [`isolate_damage`]. There redb writes pages only to make room in its cache, and ignores errors.
pub(crate) fn is_isolated() -> bool {
    IS_ISOLATED.get()
}

/// Returns from the enclosing [`isolate_damage`], if there is one. This is no panic: the panic hook does not run.
pub(crate) fn leave_isolated_read(damage: &PageFileError) {
    if is_isolated() {
        resume_unwind(Box::new(damage.clone()));
    }
}
