//! Writes small files atomically and with the right permissions: secrets, certificates, and the state of commands.

use crate::support::exit::Failure;
use crate::support::user_file::{check_file_name, is_descriptor, is_standard_stream, shown};
use rangedb_service::atomic_file;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Who may read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Only the user who runs the command.
    Owner,
    /// All users of the machine.
    Everyone,
}

impl Access {
    const fn mode(self) -> u32 {
        match self {
            Self::Owner => 0o600,
            Self::Everyone => 0o644,
        }
    }
}

/// Writes a file, or replaces it. Creates its folder if necessary. A pipe, a device or `-` is written to. A link to a
/// file is replaced itself, because that file may be an older backup or the key of another server.
/// After a failure an existing file is unchanged.
pub fn write(path: &Path, content: &[u8], access: Access) -> Result<(), Failure> {
    write_to(path, content, access)
        .map_err(|error| Failure::other(format!("cannot write {}: {error}", shown(path))))
}

fn write_to(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    if is_standard_stream(path) {
        let mut stdout = io::stdout().lock();
        if stdout.is_terminal() {
            return Err(io::Error::other(
                "stdout is a terminal; redirect it, and give `docker` or `kubectl` no -t",
            ));
        }
        stdout.write_all(content)?;
        return stdout.flush();
    }
    let is_stream = path.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir());
    if is_stream || (is_descriptor(path) && path.is_symlink()) {
        return std::fs::OpenOptions::new().append(true).open(path)?.write_all(content);
    }
    check_file_name(path)?;
    if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        std::fs::DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
    }
    replace(path, content, access)
}

/// Creates the empty file that [`replace`] fills and renames. It never follows a link at that name.
pub fn create_temporary(path: &Path, access: Access) -> io::Result<(std::fs::File, PathBuf)> {
    let temporary = path.with_added_extension("new");
    // A file that an interrupted command left could have other permissions.
    match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(access.mode())
        .open(&temporary)?;
    Ok((file, temporary))
}

/// [`atomic_file::replace`] in a folder of the user.
pub fn replace(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    let (file, temporary) = create_temporary(path, access)?;
    match atomic_file::replace_through(file, &temporary, path, content) {
        // Only the sync of the folder has failed. Some network file systems and write-only folders do not permit it.
        Err(error)
            if matches!(error.kind(), InvalidInput | PermissionDenied | Unsupported)
                && !temporary.exists() =>
        {
            Ok(())
        }
        replaced => replaced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn certificates_are_readable_by_everyone_whom_the_umask_permits() {
        let folder = tempfile::tempdir().unwrap();
        let [plain, certificate] = ["plain", "ca.crt"].map(|name| folder.path().join(name));
        std::fs::write(&plain, "").unwrap();
        write(&certificate, b"public", Access::Everyone).unwrap();
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode();
        assert_eq!(mode(&certificate) & 0o777, mode(&plain) & 0o644);
    }

    #[test]
    fn secrets_are_readable_by_their_owner_only() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/secret.key");
        std::fs::create_dir(folder.path().join("new")).unwrap();
        std::fs::write(folder.path().join("new/secret.key.new"), "left behind").unwrap();
        for content in [&b"one"[..], b"two"] {
            write(&path, content, Access::Owner).unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), content);
            assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert_eq!(std::fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }
}
