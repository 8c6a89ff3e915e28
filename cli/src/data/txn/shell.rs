//! Identifies the shell that started this program.

use procfs_core::FromRead as _;
use procfs_core::process::Stat;
use std::path::Path;

/// Identifies the session (setsid(2)) of this process. Every terminal window has a session of its own, which includes
/// its scripts and subshells. The result consists of the process id and start time of the session leader, because
/// process ids are reused.
pub fn session() -> String {
    session_of("self", Path::new("/proc"))
}

fn session_of(process: &str, folder: &Path) -> String {
    let stat = |process: &str| Stat::from_file(folder.join(process).join("stat"));
    let leader = stat(process).map_or(0, |it| it.session);
    let started = stat(&leader.to_string()).map_or(0, |it| it.starttime);
    format!("{leader}-{started}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_identified_by_its_leader_and_start_time() {
        let folder = tempfile::tempdir().unwrap();
        let process = |id: &str, name: &str, session: u64, started: u64| {
            let zeros = "0 ".repeat(15);
            let stat = format!("{id} ({name}) S 1 1 {session} {zeros}{started} {zeros}0\n");
            std::fs::create_dir_all(folder.path().join(id)).unwrap();
            std::fs::write(folder.path().join(id).join("stat"), stat).unwrap();
        };
        process("70", "bash", 70, 1234);
        process("81", "rangedb) (cli", 70, 5678);
        assert_eq!(session_of("81", folder.path()), "70-1234");
        assert_eq!(session_of("70", folder.path()), "70-1234");
        // The process id is reused.
        process("70", "zsh", 70, 9999);
        assert_eq!(session_of("81", folder.path()), "70-9999");
        assert_eq!(session_of("99", folder.path()), "0-0", "/proc has no such process");
        let own = std::process::id().to_string();
        assert_eq!(session(), session_of(&own, Path::new("/proc")));
    }
}
