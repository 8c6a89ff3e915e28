//! The setting `encryption` of `server` and `dev`, which applies to all their parts.

use rangedb_cli::support::exit::Failure;
use rangedb_service::encryption::{EncryptionSettings, SuppliedKeys};
use std::path::Path;

/// Overrides the settings of the parts, if encryption is on. The master keys are read once here, so that a process
/// without them ends before it creates a folder or meets other servers.
///
/// # Errors
/// The master keys cannot be read, or lie in the data folder.
pub fn share_encryption(
    shared: &EncryptionSettings,
    data_dir: &Path,
    parts: [&mut EncryptionSettings; 2],
) -> Result<(), Failure> {
    let keys = SuppliedKeys::read(shared, data_dir).map_err(|it| Failure::other(it.to_string()))?;
    if keys.is_some() {
        parts.into_iter().for_each(|part| part.clone_from(shared));
    }
    Ok(())
}
