//! Panics. Each is logged with its message and source location.

use std::any::Any;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    /// Message and location of this thread's last panic. [`catch`] needs it because a caught payload has no location.
    static LAST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// From now on every panic of the process is logged instead of printed, and a broken invariant ends the process.
pub(crate) fn install_hook() {
    std::panic::set_hook(Box::new(|info| {
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let text = text_of(info.payload());
        // The thread-local value may already be destroyed if the thread is ending.
        let _gone = LAST.try_with(|last| last.replace(Some(format!("{text} ({place})"))));
        let thread = std::thread::current();
        let thread = thread.name().unwrap_or("without a name");
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            tracing::error!(thread, place, text, %backtrace, "a thread panicked");
        } else {
            tracing::error!(thread, place, text, "a thread panicked");
        }
        if rangedb_types::invariant::is_broken() {
            crate::process::fatal(&text);
        }
        // The process may abort next.
        crate::stderr::flush();
    }));
}

/// Runs a closure and catches its panic.
/// The error is its message, with the source location.
pub fn catch<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run))
        .map_err(|payload| LAST.take().unwrap_or_else(|| text_of(payload.as_ref())))
}

fn text_of(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
    crate::text::one_line(text.unwrap_or("a panic without a message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test starts itself again as the process that ends.
    #[test]
    fn a_broken_invariant_ends_the_process_although_the_panic_is_caught() {
        const CHILD: &str = "RANGEDB_TEST_BREAKS_AN_INVARIANT";
        let is_parent = std::env::var_os(CHILD).is_none();
        if !is_parent {
            install_hook();
            let _caught = catch(|| rangedb_types::invariant!(is_parent, "planted"));
            return;
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.arg("a_broken_invariant_ends").env(CHILD, "1").output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&output.stderr).contains("broken invariant: planted"));
    }

    #[test]
    fn a_panic_is_reported_with_message_and_location() {
        let value = 7;
        assert_eq!(catch(|| value), Ok(7));
        install_hook();
        let message = catch(|| panic!("the index {value}\nis gone")).unwrap_err();
        let _standard = std::panic::take_hook();
        assert!(message.contains("the index 7 is gone"), "{message}");
        assert!(message.contains("panics.rs:"), "{message}");
        assert_eq!(LAST.take(), None, "it is taken only once");
    }
}
