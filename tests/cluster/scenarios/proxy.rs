//! The process of the proxy that loses answers, which the runners of all clients use.

use super::file::Step;
use anyhow::{Context as _, Result, ensure};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/ecosystem/scenarios/proxy.mjs");

/// Its calls block, which is harmless: only one scenario runs beside them, and the cluster has other threads.
pub struct Proxy {
    process: Child,
    answers: BufReader<ChildStdout>,
    pub address: String,
}

impl Proxy {
    pub fn start(gateway: &str) -> Result<Self> {
        let mut command = Command::new("node");
        command.args([PROGRAM, gateway]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().context("the scenarios need Node")?;
        let answers = BufReader::new(process.stdout.take().context("it is piped")?);
        let mut proxy = Self { process, answers, address: String::new() };
        proxy.address = proxy.read_line()?;
        Ok(proxy)
    }

    /// Runs a step `lose` or `lost`.
    pub fn run(&mut self, step: &Step) -> Result<()> {
        let Step { action, answers, requests, of, shared, .. } = step;
        let line = serde_json::json!({
            "do": action, "answers": answers, "requests": requests, "of": of, "shared": shared,
        });
        writeln!(self.process.stdin.as_mut().context("it is piped")?, "{line}")?;
        let answer = self.read_line()?;
        ensure!(answer == "ok", "{answer}");
        Ok(())
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.answers.read_line(&mut line)? > 0, "the proxy has ended");
        Ok(line.trim_end().to_owned())
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // This closes the proxy's input, which ends it.
        let _ = self.process.wait();
    }
}
