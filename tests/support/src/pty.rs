//! A program on a pseudo-terminal, as a user at a keyboard runs it.
//!
//! Invariant: the terminal is the program's controlling terminal, so Ctrl-C is a signal and `/dev/tty` opens.

use crate::child::{self, Child};
use crate::wait;
use anyhow::{Context as _, Result, ensure};
use nix::fcntl::OFlag;
use nix::pty::{self, PtyMaster};
use nix::sys::termios::{LocalFlags, tcgetattr};
use parking_lot::Mutex;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

pub const CTRL_C: &str = "\x03";
pub const CTRL_D: &str = "\x04";
pub const UP: &str = "\x1b[A";

/// Limit of every wait.
const LIMIT: Duration = Duration::from_secs(60);

/// A program whose stdin, stdout and stderr are a terminal of 200 columns. Dropping this kills it.
pub struct Terminal {
    child: Child,
    keyboard: Arc<PtyMaster>,
    written: Arc<Mutex<Vec<u8>>>,
    /// Ends when the program has closed the terminal.
    reader: JoinHandle<()>,
    /// The length of the text that [`Self::expect`] has returned.
    seen: usize,
}

impl Terminal {
    /// Starts a program of this workspace, with `home` as its home folder.
    pub fn spawn(program_name: &str, arguments: &[String], home: &Path) -> Result<Self> {
        let master = pty::posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)?;
        pty::grantpt(&master)?;
        pty::unlockpt(&master)?;
        let mut options = File::options();
        options.read(true).write(true).custom_flags(OFlag::O_NOCTTY.bits());
        let terminal = options.open(pty::ptsname_r(&master)?)?;
        let mut resize = child::clean_command("stty");
        resize.args(["rows", "50", "cols", "200"]).stdin(terminal.try_clone()?);
        ensure!(resize.status().context("stty")?.success(), "stty failed");

        // The child of a test leads no process group, so `setsid` becomes the program without a fork.
        let mut command = child::clean_command("setsid");
        command.arg("--ctty").arg(child::program(program_name)?).args(arguments);
        command.env("TERM", "xterm").env("HOME", home);
        command.env_remove("XDG_STATE_HOME").env_remove("XDG_CONFIG_HOME");
        command.stdin(terminal.try_clone()?).stdout(terminal.try_clone()?).stderr(terminal);
        let child = Child::start(&mut command, program_name)?;

        let (keyboard, written) = (Arc::new(master), Arc::new(Mutex::new(Vec::new())));
        let (screen, record) = (Arc::clone(&keyboard), Arc::clone(&written));
        let reader = std::thread::spawn(move || {
            let mut chunk = [0; 4096];
            while let Ok(length @ 1..) = (&*screen).read(&mut chunk) {
                record.lock().extend_from_slice(&chunk[..length]);
            }
        });
        Ok(Self { child, keyboard, written, reader, seen: 0 })
    }

    /// Types keys. Enter is `\r`.
    pub fn send(&self, keys: &str) -> Result<()> {
        Ok((&*self.keyboard).write_all(keys.as_bytes())?)
    }

    /// Sends a signal, such as `-TERM`, to the program.
    pub fn signal(&self, signal: &str) -> Result<()> {
        self.child.signal(signal)
    }

    /// True if the terminal echoes keys and collects lines, as it does at first.
    pub fn is_cooked(&self) -> Result<bool> {
        let flags = tcgetattr(&self.keyboard)?.local_flags;
        Ok(flags.contains(LocalFlags::ECHO | LocalFlags::ICANON))
    }

    /// Waits until `text` appears after the previous match. Returns all from there to the end of `text`, without
    /// carriage returns and escape sequences. Typed keys appear too, if they are echoed.
    pub async fn expect(&mut self, text: &str) -> Result<String> {
        let found = wait::until(&format!("the terminal shows {text:?}"), LIMIT, async || {
            let shown = self.shown();
            let new = shown.get(self.seen..).unwrap_or_default();
            let at = new.find(text).with_context(|| format!("it shows: {new}"))?;
            Ok(new[..at + text.len()].to_owned())
        })
        .await?;
        self.seen += found.len();
        Ok(found)
    }

    /// Waits for the exit and for the last output. Returns the exit code; `None` after a signal.
    pub async fn exit_code(&mut self) -> Result<Option<i32>> {
        let status = self.child.wait_for_exit(LIMIT).await.with_context(|| self.shown())?;
        wait::until("the terminal is closed", LIMIT, async || {
            ensure!(self.reader.is_finished(), "it is open");
            Ok(())
        })
        .await?;
        Ok(status.code())
    }

    /// All that the program has written, without carriage returns and escape sequences.
    pub fn shown(&self) -> String {
        let written = self.written();
        let mut shown = String::new();
        let mut characters = written.chars();
        while let Some(character) = characters.next() {
            match character {
                // A control sequence is ESC, `[`, parameters and a final character (ECMA-48, section 5.4).
                '\x1b' => {
                    if characters.next() == Some('[') {
                        characters.find(|last| ('@'..='~').contains(last));
                    }
                }
                '\r' | '\x07' => {}
                _ => shown.push(character),
            }
        }
        shown
    }

    /// All that the program has written, unchanged.
    pub fn written(&self) -> String {
        String::from_utf8_lossy(&self.written.lock()).into_owned()
    }
}
