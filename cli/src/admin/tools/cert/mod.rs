//! `cert`: certificates for TLS, made without a network.
//!
//! Invariants: `--out` never gets the keys of the certificate authorities; only the owner of a key can read it.

mod authority;
mod pem;
mod show;
mod store;

use crate::support::exit::Failure;
use crate::support::files::{self, Access};
use crate::support::options::Options;
use authority::{Authority, Subject, cluster_name};
use clap::ValueEnum as _;
use rangedb_cli_formats::{MapToVec as _, choice};
use rangedb_host::SystemClock;
use rangedb_service::grpc::text_file;
use rangedb_types::WallClock as _;
use std::path::{Path, PathBuf};

/// Signs the certificates of processes.
const PROCESSES: &str = "ca";
/// Signs the certificates of clients.
const CLIENTS: &str = "client-ca";
/// Begins the name that has the time at which a certificate was issued.
const ISSUED: &str = "issued/";
/// Names of a process that only this machine can reach.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

const HELP: &str = "\
The folder of --certs-dir has the authorities. Keep it where certificates are
made: servers and clients need only what --out writes.

Replacing the certificate authorities takes three steps and no downtime:
  1. `cert create-ca --add`. Copy ca.crt and client-ca.crt to all servers, and
     ca.crt to all clients. They now trust the old and the new authorities.
  2. `cert create-node` and `cert create-client` for every server and client.
     Copy the results.
  3. `cert retire-ca`. Copy ca.crt and client-ca.crt again. The old
     authorities are no longer trusted.
Servers load changed files by themselves.";

#[derive(Debug, clap::Subcommand)]
#[command(after_help = HELP)]
pub enum Command {
    /// Create the certificate authorities of a cluster: ca.crt, ca.key, client-ca.crt, client-ca.key
    CreateCa {
        /// Name of the cluster: letters, digits and hyphens [default: a random name]
        #[arg(long, value_name = "NAME", value_parser = cluster_name, conflicts_with = "add")]
        cluster: Option<String>,
        /// Add new authorities for the same cluster, and sign with them from now on
        #[arg(long)]
        add: bool,
    },
    /// Stop trusting the authorities that `create-ca --add` replaced
    RetireCa,
    /// Create node.crt and node.key for a server
    CreateNode(NodeArguments),
    /// Create client.crt and client.key for a user, who then needs no password
    CreateClient {
        /// Name of the user, as in `auth user create`
        #[arg(value_name = "NAME", value_parser = user_name)]
        user: String,
        #[command(flatten)]
        issuance: Issuance,
    },
    /// Show the names and the expiry of all certificates in the folder
    Show,
    /// In a pod of Kubernetes: store folders of certificates in secrets
    Store(store::StoreArguments),
}

#[derive(Debug, clap::Args)]
pub struct NodeArguments {
    /// Host names and IP addresses at which others connect to the server. Add localhost if clients or health checks
    /// use it [default: localhost 127.0.0.1 ::1]
    #[arg(value_name = "HOST", value_parser = host)]
    hosts: Vec<String>,
    /// What the server may be [default: all]
    #[arg(long = "kind", value_parser = choice::<ProcessKind>(), value_name = "KIND,…", value_delimiter = ',')]
    kinds: Vec<ProcessKind>,
    #[command(flatten)]
    issuance: Issuance,
}

#[derive(Debug, clap::Args)]
pub struct Issuance {
    /// Write everything that the server or client needs into this folder [default: only the new files, beside the
    /// authorities]
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
    /// Days until the certificate expires
    #[arg(long, value_name = "N", default_value = "365",
          value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// A kind of server, as in the names of certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, strum::Display)]
#[strum(serialize_all = "kebab-case")]
enum ProcessKind {
    Placement,
    StorageNode,
    Gateway,
}

fn user_name(text: &str) -> Result<String, String> {
    if rangedb_auth::is_valid_name(text) {
        return Ok(text.to_owned());
    }
    Err("use 1 to 64 letters, digits and . _ - @".to_owned())
}

fn host(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_*".contains(&byte);
    let is_name = !text.is_empty() && text.bytes().all(is_allowed);
    if is_name || text.parse::<std::net::IpAddr>().is_ok() {
        return Ok(text.to_owned());
    }
    Err("write a host name or an IP address, without a port".to_owned())
}

/// Runs a command.
pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    let message = "name the folder of the certificates with --certs-dir";
    let dir = options.certs_dir().ok_or_else(|| Failure::usage(message));
    match command {
        Command::CreateCa { cluster, add: false } => create_authorities(dir?, cluster),
        Command::CreateCa { add: true, .. } => add_authorities(dir?),
        Command::RetireCa => retire_authorities(dir?),
        Command::CreateNode(arguments) => create_node(dir?, arguments),
        Command::CreateClient { user, issuance } => create_client(dir?, user, &issuance),
        Command::Show => show::run(dir?, options.output),
        Command::Store(arguments) => store::run(arguments, options.timeout()).await,
    }
}

fn create_authorities(dir: &Path, cluster: Option<String>) -> Result<(), Failure> {
    for name in [PROCESSES, CLIENTS] {
        for path in [certificate_path(dir, name), key_path(dir, name)] {
            if path.exists() {
                let path = path.display();
                return Err(Failure::usage(format!(
                    "{path} exists; use another folder, or `cert create-ca --add` to replace the authority"
                )));
            }
        }
    }
    let cluster = cluster.unwrap_or_else(authority::random_cluster_name);
    for name in [PROCESSES, CLIENTS] {
        let (certificate, key) = authority::create(&cluster, name)?;
        files::write(&key_path(dir, name), key.as_bytes(), Access::Owner)?;
        files::write(&certificate_path(dir, name), certificate.as_bytes(), Access::Everyone)?;
    }
    eprintln!(
        "rangedb-cli: created the authorities of the cluster `{cluster}` in {}",
        dir.display()
    );
    Ok(())
}

fn add_authorities(dir: &Path) -> Result<(), Failure> {
    let cluster = Authority::load(dir, PROCESSES)?.cluster;
    for name in [PROCESSES, CLIENTS] {
        let path = certificate_path(dir, name);
        let (certificate, key) = authority::create(&cluster, name)?;
        let trusted = pem::read(&path)?.concat() + &certificate;
        // In this order, an interruption leaves an authority that can sign.
        files::write(&path, trusted.as_bytes(), Access::Everyone)?;
        files::write(&key_path(dir, name), key.as_bytes(), Access::Owner)?;
    }
    eprintln!("rangedb-cli: added new authorities; see `cert --help` for the next steps");
    Ok(())
}

fn retire_authorities(dir: &Path) -> Result<(), Failure> {
    for name in [PROCESSES, CLIENTS] {
        let certificate = Authority::load(dir, name)?.certificate;
        files::write(&certificate_path(dir, name), certificate.as_bytes(), Access::Everyone)?;
    }
    Ok(())
}

fn create_node(dir: &Path, arguments: NodeArguments) -> Result<(), Failure> {
    let NodeArguments { mut hosts, mut kinds, issuance } = arguments;
    if hosts.is_empty() {
        hosts = LOOPBACK.map(str::to_owned).to_vec();
    }
    if kinds.is_empty() {
        kinds = ProcessKind::value_variants().to_vec();
    }
    let authority = Authority::load(dir, PROCESSES)?;
    let uris = kinds.iter().map_to_vec(|kind| format!("rangedb://{}/{kind}", authority.cluster));
    let subject = Subject { name: hosts[0].clone(), uris, hosts };
    write_signed(&authority, &subject, "node", dir, &issuance)?;
    copy(dir, &issuance, &[PROCESSES, CLIENTS])
}

fn create_client(dir: &Path, user: String, issuance: &Issuance) -> Result<(), Failure> {
    let authority = Authority::load(dir, CLIENTS)?;
    // The time tells this certificate from those of a deleted user with the same name.
    let names = [format!("client/{user}"), format!("{ISSUED}{}", SystemClock::new().now_ms())];
    let uris = names.map(|name| format!("rangedb://{}/{name}", authority.cluster)).to_vec();
    let subject = Subject { name: user, uris, hosts: Vec::new() };
    write_signed(&authority, &subject, "client", dir, issuance)?;
    copy(dir, issuance, &[PROCESSES])
}

/// Creates a key and its certificate. A process that reads the files in between keeps its old ones, because the new key
/// does not belong to the old certificate.
fn write_signed(
    authority: &Authority,
    subject: &Subject,
    name: &str,
    dir: &Path,
    issuance: &Issuance,
) -> Result<(), Failure> {
    let folder = issuance.out.as_deref().unwrap_or(dir);
    let (certificate, key) = authority.sign(subject, issuance.days)?;
    files::write(&key_path(folder, name), key.as_bytes(), Access::Owner)?;
    let path = certificate_path(folder, name);
    files::write(&path, certificate.as_bytes(), Access::Everyone)?;
    eprintln!("rangedb-cli: created {} for {}", path.display(), subject.name);
    Ok(())
}

/// Copies the certificates of authorities, not their keys, into the folder of `--out`.
fn copy(dir: &Path, issuance: &Issuance, names: &[&str]) -> Result<(), Failure> {
    let Some(out) = &issuance.out else { return Ok(()) };
    for name in names {
        let certificates = pem::read(&certificate_path(dir, name))?.concat();
        files::write(&certificate_path(out, name), certificates.as_bytes(), Access::Everyone)?;
    }
    Ok(())
}

fn certificate_path(dir: &Path, name: &str) -> PathBuf {
    text_file::find(dir, &format!("{name}.crt"))
}

fn key_path(dir: &Path, name: &str) -> PathBuf {
    text_file::find(dir, &format!("{name}.key"))
}

#[cfg(test)]
mod tests;
