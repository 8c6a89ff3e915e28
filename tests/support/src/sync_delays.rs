//! Delays every sync of unmodified programs, by a library that they preload.

use anyhow::{Result, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A delay that outlasts every test.
pub const HUNG: Duration = Duration::from_secs(3_600);

/// A sync waits for as many milliseconds as the file with the id of its process says, which it reads again and again.
const LIBRARY: &str = r#"
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static long delay_ms(void) {
    char path[4096];
    long ms = 0;
    snprintf(path, sizeof path, "%s/%d", getenv("SYNC_DELAYS"), getpid());
    FILE *file = fopen(path, "re");
    if (file) {
        if (fscanf(file, "%ld", &ms) != 1) ms = 0;
        fclose(file);
    }
    return ms;
}

static int delayed(long call, int fd) {
    long began = now_ms(), left;
    while ((left = began + delay_ms() - now_ms()) > 0) usleep(1000 * (left < 100 ? left : 100));
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
"#;

/// The delays of the processes that are started with [`Self::environment`].
pub struct SyncDelays {
    folder: PathBuf,
}

impl SyncDelays {
    /// Compiles the library in the folder of a test.
    pub fn new(folder: &Path) -> Result<Self> {
        let folder = folder.join("sync-delays");
        std::fs::create_dir(&folder)?;
        std::fs::write(folder.join("delays.c"), LIBRARY)?;
        let mut compiler = std::process::Command::new("cc");
        compiler.current_dir(&folder).args(["-shared", "-fPIC", "-o", "delays.so", "delays.c"]);
        ensure!(compiler.status()?.success(), "the library was not compiled");
        Ok(Self { folder })
    }

    pub fn environment(&self) -> Vec<(String, String)> {
        let variables =
            [("LD_PRELOAD", self.folder.join("delays.so")), ("SYNC_DELAYS", self.folder.clone())];
        variables.map(|(name, path)| (name.to_owned(), path.display().to_string())).to_vec()
    }

    /// Also applies to the syncs that are waiting.
    pub fn set(&self, process_id: u32, delay: Duration) -> Result<()> {
        let next = self.folder.join("next");
        std::fs::write(&next, delay.as_millis().to_string())?;
        Ok(std::fs::rename(next, self.folder.join(process_id.to_string()))?)
    }
}
