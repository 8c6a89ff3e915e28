//! The options that all commands share.

use crate::support::output::OutputFormat;
use rangedb_cli_formats::choice;
use rangedb_client::Client;
use rangedb_service::Period;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The default gateway.
pub const DEFAULT_ENDPOINT: &str = rangedb_cli_server::DEFAULT_CLIENT_ADDRESS;
/// The default timeout of a call.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// In help and man pages, the options of a command come first.
const HEADING: &str = "Global options";

/// Options of all commands that use a gateway.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Options {
    /// Gateway addresses; if one fails, another is used [default: 127.0.0.1:8081]
    #[arg(
        long,
        global = true, help_heading = HEADING,
        env = "RANGEDB_ENDPOINTS",
        value_name = "HOST:PORT,…",
        value_delimiter = ','
    )]
    pub endpoints: Vec<String>,

    /// Output format
    #[arg(
        long,
        global = true, help_heading = HEADING,
        env = "RANGEDB_OUTPUT",
        value_parser = choice::<OutputFormat>(),
        value_name = "FORMAT",
        default_value = "table"
    )]
    pub output: OutputFormat,

    /// Timeout of a call, for example 500ms or 10s [default: 10s]
    #[arg(long, global = true, help_heading = HEADING, value_name = "TIME", value_parser = timeout)]
    pub timeout: Option<Duration>,

    /// Use TLS with the certificates in this folder: ca.crt, and client.crt and client.key if they exist
    #[arg(long, global = true, help_heading = HEADING, env = "RANGEDB_CERTS_DIR", value_name = "FOLDER")]
    pub certs_dir: Option<OsString>,

    /// Set for the commands of the shell.
    #[arg(skip)]
    pub session: Option<Session>,
}

/// What a command gets from the shell that runs it.
#[derive(Clone, Debug)]
pub struct Session {
    /// The open connection; `None` if the command names other gateways or certificates.
    pub client: Option<Client>,
    /// Ends the command. The shell handles the signals.
    pub cancel: CancellationToken,
    /// False for a script.
    pub is_interactive: bool,
}

impl Options {
    /// True for a command that was typed into the shell.
    pub fn is_interactive(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.is_interactive)
    }

    /// The addresses of the gateways.
    pub fn gateways(&self) -> Vec<String> {
        self.endpoints_or(DEFAULT_ENDPOINT)
    }

    /// The addresses of the servers, with a default for other kinds of servers.
    pub fn endpoints_or(&self, default: &str) -> Vec<String> {
        let given: Vec<String> = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.trim().to_owned())
            .filter(|endpoint| !endpoint.is_empty())
            .collect();
        if given.is_empty() { vec![default.to_owned()] } else { given }
    }

    /// The folder with certificates. An empty variable means that there is none.
    pub fn certs_dir(&self) -> Option<&Path> {
        self.certs_dir.as_deref().filter(|dir| !dir.is_empty()).map(Path::new)
    }

    /// The timeout of a call.
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }
}

/// Parses a timeout.
pub(crate) fn timeout(text: &str) -> Result<Duration, String> {
    let period: Period = text.parse().map_err(|error| format!("{error}"))?;
    if period.get().is_zero() {
        return Err("the timeout must be positive, for example 500ms".to_owned());
    }
    Ok(period.get())
}

/// Parses a time to live.
pub(crate) fn ttl(text: &str) -> Result<Duration, String> {
    let period: Period = text.parse().map_err(|error| format!("{error}"))?;
    if period.get().is_zero() {
        return Err("the time to live must be positive, for example 30s".to_owned());
    }
    Ok(period.get())
}
