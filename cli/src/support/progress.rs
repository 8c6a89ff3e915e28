//! The progress of long work, on stderr. Invariants: quick work shows nothing; the line is gone when its value is
//! dropped, which must happen before the result is printed.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rangedb_host::thread::JoinHandle;
use rangedb_types::text::printable;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Work that ends sooner shows no line.
const DELAY: Duration = Duration::from_millis(500);
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// A line with a spinner, the elapsed time and a message, if stderr is a terminal.
pub struct Progress {
    bar: ProgressBar,
    /// A thread draws the line, so that it also moves during work that blocks. It ends when the sender is dropped.
    drawing: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
    /// The last message of [`Self::report`] without a terminal.
    reported: String,
}

impl Progress {
    pub fn spinner(message: &str) -> Self {
        let style = ProgressStyle::with_template("{spinner} {elapsed} {prefix}{wide_msg}");
        let bar = ProgressBar::hidden().with_style(style.expect("the template is a constant"));
        let has_terminal = !ProgressDrawTarget::stderr().is_hidden();
        let drawing = has_terminal.then(|| start_drawing(bar.clone())).flatten();
        let progress = Self { bar, drawing, reported: String::new() };
        progress.set(message);
        progress
    }

    /// Replaces the message.
    pub fn set(&self, message: &str) {
        self.bar.set_message(printable(message).into_owned());
    }

    /// Shows before the message how many parts of the work are done.
    pub fn set_count(&self, done: usize, all: usize) {
        self.bar.set_prefix(format!("[{done}/{all}] "));
    }

    /// Like [`Self::set`]. Without a terminal, prints each new message as a line, for the log of a script.
    pub fn report(&mut self, message: String) {
        if self.drawing.is_some() {
            self.set(&message);
        } else if message != self.reported {
            eprintln!("rangedb-cli: {}", printable(&message));
            self.reported = message;
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.drawing.take() {
            drop(stop);
            // The thread has no result.
            let _ = thread.join();
        }
        self.bar.finish_and_clear();
    }
}

/// Shows a message for as long as the work takes.
pub async fn during<T>(message: &str, work: impl Future<Output = T>) -> T {
    let _progress = Progress::spinner(message);
    work.await
}

/// `None` if no thread can be started; the work then goes on without a line.
fn start_drawing(bar: ProgressBar) -> Option<(mpsc::Sender<()>, JoinHandle<()>)> {
    let (stop, stopped) = mpsc::channel();
    let draw = move || {
        let goes_on = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        if goes_on(DELAY) {
            bar.set_draw_target(ProgressDrawTarget::stderr());
            while goes_on(REDRAW_INTERVAL) {
                bar.tick();
            }
        }
    };
    let thread = rangedb_host::spawn_thread("progress", draw).ok()?;
    Some((stop, thread))
}
