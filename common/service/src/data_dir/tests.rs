//! Errors of data folders, and the identity that they keep.

use super::*;

const KIND: &str = "storage-node";

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn refused(result: Result<DataDir, DataDirError>) -> String {
    let line = result.unwrap_err().to_string();
    assert!(!line.contains('\n'), "more than one line: {line}");
    line
}

#[test]
fn a_missing_folder_is_made() {
    let parent = folder();
    let path = parent.path().join("a/b");
    let dir = DataDir::open(&path, KIND).unwrap();
    assert_eq!(dir.path(), path);
    assert_ne!(dir.store_id(), 0);
    assert_eq!(dir.cluster_id(), None);
    assert_eq!(dir.node_id(), None);
}

#[test]
fn identity_survives_a_restart() {
    let path = folder();
    let (store, cluster, node) = (
        {
            let dir = DataDir::open(&path, KIND).unwrap();
            dir.set_cluster_id(ClusterId(7)).unwrap();
            dir.set_node_id(NodeId(3)).unwrap();
            dir.store_id()
        },
        Some(ClusterId(7)),
        Some(NodeId(3)),
    );
    let dir = DataDir::open(&path, KIND).unwrap();
    assert_eq!((dir.store_id(), dir.cluster_id(), dir.node_id()), (store, cluster, node));
}

#[test]
fn two_owners_of_one_folder_are_refused_until_the_first_leaves() {
    let path = folder();
    let first = DataDir::open(&path, KIND).unwrap();
    let line = refused(DataDir::open(&path, KIND));
    assert!(line.contains("in use") && line.contains("--data-dir"), "{line}");
    drop(first);
    DataDir::open(&path, KIND).unwrap();
}

#[test]
fn a_folder_of_another_kind_is_refused() {
    let path = folder();
    drop(DataDir::open(&path, "placement").unwrap());
    let line = refused(DataDir::open(&path, KIND));
    assert!(line.contains("belongs to a placement, not to a storage-node"), "{line}");
}

#[test]
fn a_newer_format_is_refused_even_if_the_rest_is_unreadable() {
    let path = folder();
    let newer = r#"{"kind":"storage-node","format_version":9,"levels":{"target":9,"active":9},"store":{"new":"shape"}}"#;
    std::fs::write(path.path().join(IDENTITY_FILE), newer).unwrap();
    let line = refused(DataDir::open(&path, KIND));
    assert!(line.contains("format 9") && line.contains("newer release"), "{line}");
}

#[test]
fn a_folder_of_a_finalised_upgrade_is_refused_by_the_release_before() {
    let (path, level) = (folder(), SupportedLevels::THIS_RELEASE.max.next());
    let next = SupportedLevels { max: level, ..SupportedLevels::THIS_RELEASE };
    let open_next = || DataDir::open_for(&path, KIND, &StorageFormat::default(), next);
    drop(open_next().unwrap());
    let dir =
        DataDir::open(&path, KIND).expect("going back is free before the upgrade is finalised");
    let levels = ClusterLevels { target: level, ..ClusterLevels::FLOOR };
    assert!(dir.persist_levels(levels).is_err(), "this program does not know the level");
    assert_eq!(dir.levels().cluster(), ClusterLevels::FLOOR);
    drop(dir);
    let dir = open_next().unwrap();
    dir.persist_levels(levels).unwrap();
    dir.persist_levels(ClusterLevels::default()).unwrap();
    assert_eq!(dir.levels().cluster(), levels);
    drop(dir);
    // The target level alone is enough, because other members may already write in the new format.
    let line = refused(DataDir::open(&path, KIND));
    assert!(line.contains(&format!("level {level} is needed")), "{line}");
    assert!(line.contains("start a RangeDB"), "{line}");
    assert_eq!(open_next().unwrap().levels().cluster(), levels);
}

#[test]
fn an_older_format_is_accepted() {
    let path = folder();
    drop(DataDir::open(&path, KIND).unwrap());
    let file = path.path().join(IDENTITY_FILE);
    let mut identity: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    identity["format_version"] = 1.into();
    std::fs::write(&file, identity.to_string()).unwrap();
    DataDir::open(&path, KIND).unwrap();
}

#[test]
fn a_folder_below_the_floor_is_refused_unchanged_unless_it_has_no_cluster() {
    for has_cluster in [true, false] {
        let folder = folder();
        let path = folder.path().to_owned();
        let (dir, file) = (DataDir::open(&path, KIND).unwrap(), path.join(IDENTITY_FILE));
        if has_cluster {
            dir.set_cluster_id(ClusterId(7)).unwrap();
        }
        drop(dir);
        let mut identity: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        identity["levels"] = serde_json::json!({ "target": 5, "active": 4 });
        std::fs::write(&file, identity.to_string()).unwrap();
        if has_cluster {
            let line = refused(DataDir::open(&path, KIND));
            assert!(line.contains(&format!("`rangedb-cli migrate {}`", path.display())), "{line}");
            assert_eq!(std::fs::read_to_string(&file).unwrap(), identity.to_string());
        } else {
            DataDir::open(&path, KIND).unwrap().set_cluster_id(ClusterId(7)).unwrap();
            assert!(!needs_migration(&path));
        }
    }
}

#[test]
fn a_folder_of_another_cluster_or_node_is_refused() {
    let path = folder();
    let dir = DataDir::open(&path, KIND).unwrap();
    dir.set_cluster_id(ClusterId(7)).unwrap();
    dir.set_cluster_id(ClusterId(7)).unwrap();
    let line = dir.set_cluster_id(ClusterId(8)).unwrap_err().to_string();
    assert!(line.contains("belongs to cluster"), "{line}");
    dir.set_node_id(NodeId(3)).unwrap();
    assert!(matches!(dir.set_node_id(NodeId(4)), Err(DataDirError::OtherNode { .. })));
    assert_eq!((dir.cluster_id(), dir.node_id()), (Some(ClusterId(7)), Some(NodeId(3))));
}

#[test]
fn a_folder_with_other_files_is_not_changed() {
    use std::os::unix::fs::PermissionsExt;
    let path = folder();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::write(path.path().join("thesis.txt"), "mine").unwrap();
    let before = mode(path.path());
    let line = refused(DataDir::open(&path, KIND));
    assert!(line.contains("not RangeDB's"), "{line}");
    assert!(!path.path().join(LOCK_FILE).exists());
    assert_eq!(mode(path.path()), before);
}

#[test]
fn an_interrupted_first_start_can_be_repeated() {
    let path = folder();
    std::fs::write(path.path().join(LOCK_FILE), "").unwrap();
    std::fs::write(path.path().join("RANGEDB.next"), "{\"ki").unwrap();
    DataDir::open(&path, KIND).unwrap();
}

#[test]
fn a_damaged_identity_is_refused() {
    let partial = r#"{"kind":"storage-node","format_version":1,"levels":{"target":5,"active":5}}"#;
    for content in ["", "{\"kind\":", partial] {
        let path = folder();
        std::fs::write(path.path().join(IDENTITY_FILE), content).unwrap();
        let line = refused(DataDir::open(&path, KIND));
        assert!(line.contains("damaged"), "{line}");
    }
}

#[test]
fn a_file_in_place_of_the_folder_is_refused() {
    let parent = folder();
    let path = parent.path().join("file");
    std::fs::write(&path, "").unwrap();
    let line = refused(DataDir::open(&path, KIND));
    assert!(line.contains("not a folder"), "{line}");
}

#[test]
fn a_folder_that_cannot_be_written_is_refused() {
    use std::io::{Error, ErrorKind};
    let path = Path::new("/data");
    for (kind, words) in [
        (ErrorKind::ReadOnlyFilesystem, "not writable"),
        (ErrorKind::PermissionDenied, "not writable"),
        (ErrorKind::StorageFull, "no space left"),
    ] {
        let line = DataDirError::from_io(path, Error::from(kind)).to_string();
        assert!(line.contains(words) && line.contains("/data"), "{line}");
    }
}

#[test]
fn a_read_only_folder_is_refused_before_anything_is_served() {
    use std::os::unix::fs::PermissionsExt;
    let path = folder();
    drop(DataDir::open(&path, KIND).unwrap());
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o500)).unwrap();
    let result = DataDir::open(&path, KIND);
    let may_write_anyway = std::fs::write(path.path().join("probe"), "").is_ok();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
    // The superuser ignores permissions; other tests cover the mapping of this error.
    if !may_write_anyway {
        assert!(refused(result).contains("not writable"));
    }
}

fn mode(path: &Path) -> u32 {
    use std::os::unix::fs::PermissionsExt;
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn only_the_owner_can_read_a_data_folder() {
    use std::os::unix::fs::PermissionsExt;
    let parent = folder();
    let path = parent.path().join("new");
    let dir = DataDir::open(&path, KIND).unwrap();
    let inner = dir.private_dir("consensus").unwrap();
    assert_eq!((mode(&path), mode(&inner)), (0o700, 0o700));
    assert_eq!((mode(&dir.join(IDENTITY_FILE)), mode(&dir.join(LOCK_FILE))), (0o600, 0o600));
    drop(dir);
    // The folders of an earlier release, or ones created manually.
    for folder in [&path, &inner] {
        std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let dir = DataDir::open(&path, KIND).unwrap();
    dir.private_dir("consensus").unwrap();
    assert_eq!((mode(&path), mode(&inner)), (0o700, 0o700));
}
