//! Converts errors of RocksDB.

use crate::EngineError;
use rocksdb::ErrorKind;
use std::path::Path;

/// Converts an error of a running engine.
pub(super) fn convert(error: rocksdb::Error) -> EngineError {
    let kind = error.kind();
    classify(kind, error.into_string())
}

/// Converts an error of a file outside the database, which can be written again whatever the space was short of.
pub(super) fn convert_external(error: rocksdb::Error) -> EngineError {
    match convert(error) {
        EngineError::DiskQuota { detail } => EngineError::Full { detail },
        other => other,
    }
}

fn classify(kind: ErrorKind, detail: String) -> EngineError {
    // After a failed sync the contents of the disk are unknown, even if the reason is a full disk.
    let is_sync = detail.contains("While fsync") || detail.contains("While fdatasync");
    if !is_sync && detail.contains("No space left on device") {
        return EngineError::Full { detail };
    }
    // `IOError` in RocksDB's `env/io_posix.cc` marks only `ENOSPC` as an error from which it recovers.
    if !is_sync && detail.contains("Disk quota exceeded") {
        return EngineError::DiskQuota { detail };
    }
    match kind {
        ErrorKind::Corruption => EngineError::Corruption { detail },
        ErrorKind::ShutdownInProgress => EngineError::Closed,
        ErrorKind::InvalidArgument | ErrorKind::NotSupported => EngineError::Invalid { detail },
        _ => EngineError::Io { detail },
    }
}

/// Converts an error that occurred while the engine in `path` was opened.
pub(super) fn convert_open(path: &Path, error: rocksdb::Error) -> EngineError {
    let kind = error.kind();
    classify_open(path, kind, error.into_string())
}

fn classify_open(path: &Path, kind: ErrorKind, detail: String) -> EngineError {
    let path = path.to_owned();
    if detail.contains("lock hold by current process") || detail.contains("While lock file") {
        return EngineError::Locked { path };
    }
    if detail.contains("Permission denied") || detail.contains("Read-only file system") {
        return EngineError::ReadOnly { path, detail };
    }
    // A file is missing that the database refers to.
    if detail.contains("No such file or directory") {
        return EngineError::Corruption { detail };
    }
    match classify(kind, detail) {
        // All arguments are correct, so an invalid argument was read from a file.
        EngineError::Invalid { detail } => EngineError::Corruption { detail },
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_up_quota_is_fatal_and_names_its_cause() {
        let detail = "IO error: While appending to file: /d/000004.log: Disk quota exceeded";
        let error = classify(ErrorKind::IOError, detail.to_owned());
        assert!(matches!(error, EngineError::DiskQuota { .. }));
        assert!(error.to_string().starts_with("the disk quota is used up"));
    }

    #[test]
    fn errors_while_opening_are_classified() {
        let open = |kind, detail: &str| classify_open(Path::new("/d"), kind, detail.to_owned());
        let path = || Path::new("/d").to_owned();
        let locked = "IO error: While lock file: /d/LOCK: Resource temporarily unavailable";
        assert_eq!(open(ErrorKind::IOError, locked), EngineError::Locked { path: path() });
        let denied = "IO error: While mkdir if missing: /d: Permission denied";
        let detail = denied.to_owned();
        assert_eq!(
            open(ErrorKind::IOError, denied),
            EngineError::ReadOnly { path: path(), detail }
        );
        let gone = "IO error: No such file or directory: /d/000009.sst";
        assert!(open(ErrorKind::IOError, gone).is_corruption());
        let full = "IO error: No space left on device: While appending to file: /d/1.log";
        assert!(matches!(open(ErrorKind::IOError, full), EngineError::Full { .. }));
        let unsynced = "IO error: No space left on device: While fdatasync: /d/1.log";
        assert!(matches!(open(ErrorKind::IOError, unsynced), EngineError::Io { .. }));
        assert!(matches!(open(ErrorKind::IOError, "IO error: x"), EngineError::Io { .. }));
    }
}
