//! The message with which a node ends after its store has failed.

use std::path::Path;

/// The message about why the node ended, and what to do.
pub(super) fn failure_message(reason: &str, panicked: bool, data_dir: &Path) -> String {
    let advice = if panicked {
        "this is a bug in RangeDB: restart the node, and report the bug with the log".to_owned()
    } else {
        let folder = data_dir.display();
        format!("check that the disk of {folder} works, then restart the node")
    };
    format!("{reason}; the node stopped so that no acknowledged write is lost: {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_about_a_panic_does_not_blame_the_disk() {
        let [disk, panic] =
            [false, true].map(|panicked| failure_message("x", panicked, Path::new("/d")));
        assert!(disk.contains("disk of /d works"), "{disk}");
        assert!(!panic.contains("disk") && panic.contains("report"), "{panic}");
    }
}
