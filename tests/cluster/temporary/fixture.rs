//! The fixture of `docs/develop/testing.md`.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

pub struct Database {
    process: Child,
    pub address: String,
}

impl Database {
    pub fn start(program: &str) -> std::io::Result<Self> {
        let mut process =
            Command::new(program).args(["dev", "--temporary"]).stdout(Stdio::piped()).spawn()?;
        let mut ready = String::new();
        BufReader::new(process.stdout.take().expect("it is piped")).read_line(&mut ready)?;
        let address = ready.split([' ', '=']).nth(2).expect("the database starts").to_owned();
        Ok(Self { process, address })
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let pid = self.process.id().to_string();
        let _ = Command::new("kill").arg(pid).status().and_then(|_| self.process.wait());
    }
}
