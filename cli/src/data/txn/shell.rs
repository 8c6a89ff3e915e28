//! Identifies the shell that started this program.

use std::path::Path;

/// Indexes of the fields of `/proc/PID/stat` after the program name. In proc_pid_stat(5) the numbers are higher by
/// three.
const SESSION: usize = 3;
const START_TIME: usize = 19;

/// Identifies the session (setsid(2)) of this process. Every terminal window has a session of its own, which includes
/// its scripts and subshells. The result consists of the process id and start time of the session leader, because
/// process ids are reused.
pub fn session() -> String {
    session_of("self", Path::new("/proc"))
}

fn session_of(process: &str, folder: &Path) -> String {
    let leader = field(folder, process, SESSION).unwrap_or(0);
    let started = field(folder, &leader.to_string(), START_TIME).unwrap_or(0);
    format!("{leader}-{started}")
}

fn field(folder: &Path, process: &str, at: usize) -> Option<u64> {
    let text = std::fs::read_to_string(folder.join(process).join("stat")).ok()?;
    // The program name is in parentheses and may contain some.
    let (_, fields) = text.rsplit_once(')')?;
    fields.split_whitespace().nth(at)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_identified_by_its_leader_and_start_time() {
        let folder = tempfile::tempdir().unwrap();
        let process = |id: &str, name: &str, session: u64, started: u64| {
            let zeros = "0 ".repeat(START_TIME - SESSION - 1);
            let stat = format!("{id} ({name}) S 1 1 {session} {zeros}{started} 0 0\n");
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
