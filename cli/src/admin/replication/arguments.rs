//! The arguments of `admin replication`.

use crate::support::confirm::Confirmation;
use rangedb_service::Period;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// On the source: let one other cluster replicate a prefix, and keep versions for it
    Allow {
        /// The name of the export; the other cluster's link has the same
        name: String,
        /// The keys to replicate
        #[arg(
            long,
            value_name = "PREFIX",
            allow_hyphen_values = true,
            required_unless_present = "all"
        )]
        prefix: Option<OsString>,
        /// Replicate all keys, instead of a prefix
        #[arg(long, conflicts_with = "prefix")]
        all: bool,
        /// How long versions are kept while the link is down; 5s to 24h [default: 24h]
        #[arg(long, value_name = "TIME", value_parser = hold)]
        hold: Option<Duration>,
    },
    /// On the standby: copy the prefix of an export and follow it; for an existing link, replace its addresses and key
    Create(CreateArguments),
    /// Show links and exports, with progress and lag; exit code 1 if something needs attention
    Status,
    /// On the standby: compare its keys with the source's, and name those that differ; exit code 1 if there are any
    Verify {
        name: String,
        /// Stop after naming so many keys; 1 to 10000
        #[arg(long, value_name = "COUNT", default_value = "100", value_parser = clap::value_parser!(u16).range(1..=10_000))]
        limit: u16,
    },
    /// Stop applying changes; the source keeps them for the time of its hold
    Pause { name: String },
    /// Continue a paused link
    Resume { name: String },
    /// Replace the keys by the source's; they cannot be read meanwhile. A two-way link gives up this side's writes and becomes one-way
    Resync {
        name: String,
        /// Wait until the copy is complete
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// After the loss of the source: end the link and take writes here. What has not arrived is lost
    Promote {
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// On the standby: exchange roles with the source without losing a write. If it is interrupted, run it again
    Switch(SwitchArguments),
    /// Remove a link or an export. The keys stay, and can be written
    Remove {
        name: String,
        /// Remove the link; needed if an export has the same name
        #[arg(long)]
        link: bool,
        /// Remove the export; needed if a link has the same name
        #[arg(long)]
        export: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, clap::Args)]
pub struct CreateArguments {
    /// The name of the source's export
    pub name: String,
    /// Gateways of the source, as the gateways of this cluster reach them
    #[arg(long, required = true, value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub from: Vec<String>,
    /// Folder with the source's ca.crt; without an API key, also with client.crt and client.key [default: no TLS]
    #[arg(long, value_name = "FOLDER")]
    pub from_certs_dir: Option<PathBuf>,
    /// File with an API key of the source that can read the prefix
    #[arg(long, value_name = "FILE", requires = "from_certs_dir")]
    pub from_api_key_file: Option<PathBuf>,
    /// Replace the keys that the prefix has here
    #[arg(long)]
    pub overwrite: bool,
    /// Take writes on both sides. Give it in both clusters, after a one-way link has caught up
    #[arg(long, conflicts_with = "overwrite")]
    pub two_way: bool,
    /// Wait until the copy is complete; with --two-way, until this cluster takes writes
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub confirmation: Confirmation,
}

#[derive(Debug, clap::Args)]
pub struct SwitchArguments {
    pub name: String,
    /// Give up an interrupted switch, so that the source takes writes again
    #[arg(long)]
    pub abort: bool,
    /// Gateways of the source, as this command reaches them [default: those of the link]
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub source: Vec<String>,
    /// Like --certs-dir, for the source; '' means no TLS [default: --certs-dir]
    #[arg(long, value_name = "FOLDER")]
    pub source_certs_dir: Option<OsString>,
    /// File with an administrator's API key for the source [default: the login at its gateways]
    #[arg(long, value_name = "FILE")]
    pub source_api_key_file: Option<PathBuf>,
    /// Gateways of this cluster, as the gateways of the source reach them [default: --endpoints]
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub reverse_from: Vec<String>,
    /// Like --from-certs-dir of `create`, for the reverse link [default: the ca.crt of --certs-dir]
    #[arg(long, value_name = "FOLDER")]
    pub reverse_certs_dir: Option<PathBuf>,
    /// File with an API key of this cluster that can read the prefix, for the reverse link
    #[arg(long, value_name = "FILE")]
    pub reverse_api_key_file: Option<PathBuf>,
}

/// The cluster checks the bounds, but takes zero for the default.
fn hold(text: &str) -> Result<Duration, String> {
    let time = text.parse::<Period>().map_err(|error| error.to_string())?.get();
    if time.as_millis() == 0 {
        Err("a hold lasts from 5 seconds to 24 hours".to_owned())
    } else {
        Ok(time)
    }
}
