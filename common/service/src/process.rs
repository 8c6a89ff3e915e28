//! Process name, exit codes and runtime.

use crate::recent_log;
use crate::stderr::{self, QueuedStderr};
use rangedb_host::load;
use std::io::Write as _;

/// Exit code of a server that was asked to stop.
pub const EXIT_CODE_DONE: u8 = 0;
/// Exit code of a server that could not start or had to stop because of an error.
pub const EXIT_CODE_FAILED: u8 = 1;
/// Exit code of a server that was removed from its cluster. A supervisor need not start it again.
pub const EXIT_CODE_REMOVED: u8 = 7;

/// True in the programs of the tests and of `make run`, whose speed says little about that of a release.
pub const IS_SLOW_BUILD: bool = cfg!(debug_assertions);
pub const SLOW_BUILD_NOTICE: &str = "this build is not fully optimised, and several times slower than a release; \
                                     `make cluster` serves an optimised one";

/// The name under which the program was started, for messages and traces.
pub fn program_name() -> String {
    let path = std::env::args_os().next().unwrap_or_default();
    let name = std::path::Path::new(&path).file_name().unwrap_or_default();
    match name.to_str() {
        Some(name) if !name.is_empty() => name.to_owned(),
        _ => "rangedb".to_owned(),
    }
}

/// Prints in one line on stderr why the process ends. Returns the exit code for [`exit`].
pub fn report_failure(error: &dyn std::error::Error) -> u8 {
    let reason = crate::text::chain(error);
    print_line(&format!("{}: {reason}", program_name()));
    recent_log::record(tracing::Level::ERROR, serde_json::json!({ "message": reason }));
    EXIT_CODE_FAILED
}

/// Prints a line on stderr after the log lines so far. Unlike `eprintln!`, it neither waits nor panics.
pub fn print_line(line: &str) {
    // There is nowhere to report the error.
    let _written = QueuedStderr.write_all(format!("{line}\n").as_bytes());
}

/// Ends the process immediately, without the exit handlers of C and C++. RocksDB's handlers destroy objects that
/// running threads still use, which would kill the process with a signal. No handler is needed: all acknowledged data
/// is already synced.
pub fn exit(code: u8) -> ! {
    // If both streams are closed, there is nowhere to report the error.
    let _flushed = std::io::stdout().flush().and_then(|()| std::io::stderr().flush());
    recent_log::flush();
    stderr::flush();
    signal_hook::low_level::exit(i32::from(code))
}

/// Ends the process immediately, with one line on stderr. For damage that makes it unsafe to serve requests, such as a
/// failed fsync.
pub fn fatal(reason: &str) -> ! {
    tracing::error!(reason, "fatal error, exiting");
    print_line(&format!("{}: {}", program_name(), crate::text::one_line(reason)));
    exit(EXIT_CODE_FAILED)
}

/// Tasks that overflow a thread's run queue wait in Tokio's global queue, from which a busy thread takes one task in so
/// many. By default that is one in up to 127: under overload some tasks would wait for seconds while the others run.
pub const GLOBAL_QUEUE_INTERVAL: u32 = 2;

/// Creates the tokio runtime of a server. `threads` = 0 means three quarters of the processors, rounded down: that is
/// their share of the work, and more threads hand it over more often. Also raises the limit of open files.
pub fn runtime(threads: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let processors = rangedb_host::processors();
    let threads = if threads == 0 { (processors * 3 / 4).max(1) } else { threads };
    crate::open_files::raise_limit();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
        // Only workers park. The threads for blocking work are no limit, as more of them start.
        .on_thread_park(|| load::measure_thread(load::ASYNC_POOL))
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_has_a_name_without_folders() {
        let name = program_name();
        assert!(!name.is_empty());
        assert!(!name.contains('/'));
    }
}
