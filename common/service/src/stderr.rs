//! The queue in front of stderr, which may be an unread pipe or a file on a stalled disk.
//!
//! Invariants: a thread that logs never waits for stderr; a full queue drops its oldest lines, so that the reason of an
//! exit is kept; every lost line is counted.

#![expect(clippy::disallowed_methods, reason = "it waits in real time for stderr")]

use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus::IntCounter;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd as _;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Maximum size of the lines that wait.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// A flush waits this long for all lines, and as long again for the last ones …
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// … which are this many bytes.
const LAST_BYTES: usize = 4 << 10;
/// Pause between two attempts if the parent process made stderr non-blocking.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// `None` if its thread could not be started.
static QUEUE: OnceLock<Option<Arc<LineQueue>>> = OnceLock::new();

rangedb_types::metrics! {
    static DROPPED: IntCounter("rangedb_process_log_lines_dropped_total"),
        "Log lines that were lost because stderr was too slow or closed";
}

/// Queues each `write` as one line. The first use starts a thread that runs as long as the process.
pub(crate) struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match start() {
            Some(queue) => queue.push(line.to_vec()),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts the thread, and registers the metric.
pub(crate) fn start() -> Option<&'static LineQueue> {
    let start = || {
        // A descriptor of its own, because a blocked write would hold the lock of `io::stderr`.
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned().ok()?);
        LineQueue::start(stderr, DROPPED.clone()).ok()
    };
    QUEUE.get_or_init(start).as_deref()
}

/// Waits until the queued lines are written, for at most two seconds.
pub(crate) fn flush() {
    if let Some(Some(queue)) = QUEUE.get() {
        queue.flush();
    }
}

/// Lines that wait for their writer.
pub(crate) struct LineQueue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
    dropped: IntCounter,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`.
    bytes: usize,
    /// When the write of a line began that has not ended yet.
    writing_since: Option<Instant>,
    /// Lines that were dropped since the last warning about that.
    unreported: u64,
}

impl LineQueue {
    fn start(output: impl Write + Send + 'static, dropped: IntCounter) -> io::Result<Arc<Self>> {
        let (filled, emptied) = (Condvar::new(), Condvar::new());
        let queue = Arc::new(Self { state: Mutex::default(), filled, emptied, dropped });
        let writer = Arc::clone(&queue);
        rangedb_host::spawn_thread("stderr", move || writer.run(output))?;
        Ok(queue)
    }

    fn push(&self, line: Vec<u8>) {
        let mut state = self.state.lock();
        state.bytes += line.len();
        state.lines.push_back(line);
        self.keep_newest(&mut state, QUEUED_BYTES_MAX);
        drop(state);
        self.filled.notify_one();
    }

    /// The newest line is kept, however long it is.
    fn keep_newest(&self, state: &mut State, bytes_max: usize) {
        while state.bytes > bytes_max && state.lines.len() > 1 {
            state.bytes -= state.lines.pop_front().map_or(0, |oldest| oldest.len());
            state.unreported += 1;
            self.dropped.inc();
        }
    }

    fn flush(&self) {
        let mut state = self.state.lock();
        if state.writing_since.is_some_and(|since| since.elapsed() >= 2 * FLUSH_TIMEOUT) {
            return;
        }
        if !self.wait_until_empty(&mut state) {
            self.keep_newest(&mut state, LAST_BYTES);
            // No warning follows the line that says why the process ends.
            state.unreported = 0;
            self.wait_until_empty(&mut state);
        }
    }

    /// False after the timeout.
    fn wait_until_empty(&self, state: &mut MutexGuard<'_, State>) -> bool {
        let is_busy = |state: &mut State| state.writing_since.is_some() || !state.lines.is_empty();
        !self.emptied.wait_while_for(state, is_busy, FLUSH_TIMEOUT).timed_out()
    }

    fn run(&self, mut output: impl Write) {
        loop {
            let mut state = self.state.lock();
            state.writing_since = None;
            let Some(line) = state.lines.pop_front() else {
                self.emptied.notify_all();
                self.filled.wait(&mut state);
                continue;
            };
            state.bytes -= line.len();
            state.writing_since = Some(Instant::now());
            // Reported only when the warning cannot cause the next loss.
            let has_space = state.bytes < QUEUED_BYTES_MAX / 2;
            let lines = if has_space { std::mem::take(&mut state.unreported) } else { 0 };
            drop(state);
            if write_line(&mut output, &line).is_err() {
                self.dropped.inc();
            } else if lines > 0 {
                tracing::warn!(lines, "dropped log lines, because stderr was not read fast enough");
            }
        }
    }
}

/// One write for each line, so that the lines of processes that share a pipe are not mixed.
fn write_line(output: &mut impl Write, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match output.write(rest) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => rest = &rest[written..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(RETRY_PAUSE),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead as _, BufReader};

    fn queue() -> (Arc<LineQueue>, io::PipeReader) {
        let (reader, writer) = io::pipe().unwrap();
        let dropped = IntCounter::new("rangedb_process_test_total", "lost lines").unwrap();
        (LineQueue::start(writer, dropped).unwrap(), reader)
    }

    #[test]
    fn an_unread_pipe_delays_nobody_and_gets_the_last_line_later() {
        const LINES: u64 = 10_000;
        let (queue, reader) = queue();
        (0..LINES).for_each(|number| queue.push(format!("{number:>1000}\n").into_bytes()));
        assert!(queue.state.lock().bytes <= QUEUED_BYTES_MAX);
        queue.push(b"last\n".to_vec());
        queue.flush();
        let lines = BufReader::new(reader).lines().map(Result::unwrap);
        let numbers: Vec<u64> = lines.map_while(|line| line.trim().parse().ok()).collect();
        assert!(numbers.is_sorted() && numbers.last() == Some(&(LINES - 1)));
        assert_eq!(numbers.len() as u64 + queue.dropped.get(), LINES);
    }

    #[test]
    fn lines_for_a_closed_pipe_are_counted() {
        let (queue, reader) = queue();
        drop(reader);
        // A child process of another test may still hold the pipe for a moment.
        let is_counted = |_| {
            queue.push(b"line\n".to_vec());
            queue.flush();
            queue.dropped.get() > 0
        };
        assert!((0..100_000).any(is_counted));
    }
}
