//! The gateway's settings and their defaults.

use rangedb_etcd::api::PortSettings;
use rangedb_service::MemoryLimit;
use rangedb_service::grpc::PortFiles;
use rangedb_service::http::AllowedHosts;
use rangedb_service::logging::LogSettings;
use rangedb_service::server::ProcessSettings;
use rangedb_service::settings::{Bytes, Period, comma_list};
use serde::{Deserialize, Serialize};
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// `drain_delay` of a gateway that other machines can reach.
const DRAIN_DELAY: Duration = Duration::from_secs(5);
/// Longer delays are refused: service managers kill a process that does not stop.
const DRAIN_DELAY_MAX: Duration = Duration::from_secs(600);
/// The bounds of `etcd_request_bytes_max`. A value must fit into a native one together with its revisions.
const ETCD_REQUEST_BYTES: RangeInclusive<u64> = (1 << 10)..=(7 << 20);

/// The flags of the etcd port, for every program that has a gateway.
#[derive(Clone, Debug, Default, clap::Args, Serialize)]
pub struct EtcdArgs {
    /// Also serve etcd's v3 API at this address, for example 127.0.0.1:2379 [default: off]
    #[arg(long, value_name = "HOST:PORT")]
    pub etcd_listen: Option<String>,

    /// Prefix of the store that --etcd-listen serves [default: etcd/]
    #[arg(long, value_name = "PREFIX")]
    pub etcd_store: Option<String>,

    /// Address that etcd clients connect to, if it differs from --etcd-listen
    #[arg(long, value_name = "HOST:PORT")]
    pub etcd_advertise: Option<String>,

    /// Certificate of the etcd port, like etcd's --cert-file [default: that of the cluster]
    #[arg(long, value_name = "FILE")]
    pub etcd_cert_file: Option<PathBuf>,

    /// Key of --etcd-cert-file
    #[arg(long, value_name = "FILE")]
    pub etcd_key_file: Option<PathBuf>,

    /// Require certificates of these authorities from etcd clients; the common name is the user
    #[arg(long, value_name = "FILE")]
    pub etcd_trusted_ca_file: Option<PathBuf>,

    /// Let etcd clients without a login read and change the whole store, until `etcdctl auth enable`
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub etcd_allow_anonymous: bool,
}

/// The settings of a gateway. Flags override environment variables (`RANGEDB_…`), these override the file, and the
/// file overrides the defaults.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// Address of the gRPC server.
    pub listen: String,
    /// Address of the HTTP server for REST, metrics and health.
    pub http_listen: String,
    /// Address that clients connect to, if it differs from `listen`.
    pub advertise: Option<String>,
    /// Folder with the certificates of this process. Switches on TLS, and callers must prove who they are.
    pub certs_dir: Option<PathBuf>,
    /// Permits addresses that other machines can reach without certificates.
    pub insecure: bool,
    /// Origins whose pages may use REST from a browser, such as `https://app.example`. Those of all others are refused.
    #[serde(deserialize_with = "comma_list")]
    pub cors_origins: Vec<String>,
    /// Host names by which browsers may reach the HTTP ports without TLS, besides `localhost` and IP addresses.
    #[serde(deserialize_with = "comma_list")]
    pub http_hosts: Vec<String>,
    /// Address at which etcd's v3 API is served, with gRPC and JSON. Without it, the other `etcd_` settings have no
    /// effect.
    pub etcd_listen: Option<String>,
    /// Prefix of the store that is served.
    pub etcd_store: String,
    /// Address that etcd clients connect to, if it differs from `etcd_listen`: `HOST:PORT`, or a URL.
    pub etcd_advertise: Option<String>,
    /// The certificate that the etcd port shows instead of the cluster's, and its key.
    pub etcd_cert_file: Option<PathBuf>,
    pub etcd_key_file: Option<PathBuf>,
    /// Every etcd client needs a certificate of one of these authorities.
    pub etcd_trusted_ca_file: Option<PathBuf>,
    /// TLS without logins: etcd clients need no credentials until the store's authentication is enabled.
    pub etcd_allow_anonymous: bool,
    /// Creates the store if it is missing. The default is true for `dev` and `server`, otherwise false.
    pub etcd_create_store: Option<bool>,
    /// The version of etcd that the port reports. Clients choose features by it: Kubernetes serves consistent lists
    /// from its cache from 3.5.13 on, and kubeadm demands 3.5.24.
    pub etcd_version: String,
    /// Operations in one Txn, like etcd's `--max-txn-ops`.
    pub etcd_txn_operations_max: usize,
    /// Size of a request that writes, like etcd's `--max-request-bytes`.
    pub etcd_request_bytes_max: Bytes,
    /// Addresses of placement members, `HOST:PORT`.
    #[serde(deserialize_with = "comma_list")]
    pub placement: Vec<String>,
    /// Time limit of a call without a deadline.
    pub request_timeout: Period,
    /// Time limit of one attempt at a node. It is shorter than `request_timeout`, so that another node can be tried
    /// after one that hangs. Distant nodes and large values get more time.
    pub attempt_timeout: Period,
    /// If a node owes answers and sends nothing for this time, its stream is reopened.
    pub stall_timeout: Period,
    /// Number of streams to each storage node, besides two for large requests and answers.
    pub links_per_node: usize,
    /// Operations in progress in one shared request or Pipeline stream; further ones wait.
    pub pipeline_operations_max: usize,
    /// Memory of the operations in progress in one shared request or Pipeline stream. Each counts 16 KiB and its size.
    pub pipeline_bytes_max: Bytes,
    /// Limit of the process's resident memory. The default is a quarter of the memory of the machine or container.
    pub memory_limit: Option<Bytes>,
    /// The gateway keeps the routes of all ranges, up to this number.
    pub routes_max: usize,
    /// Size of a page of a range read.
    pub page_bytes: Bytes,
    /// How long the gateway still accepts calls after a stop signal, while it reports that it is not ready, so that
    /// load balancers can redirect clients. The default is 5s, or 0s if it listens on a loopback address only.
    pub drain_delay: Option<Period>,
    /// Users and API keys that placement has not confirmed for this time are no longer accepted, so that a gateway that
    /// is cut off does not accept revoked ones for ever.
    pub auth_staleness_max: Period,
    /// File for the audit log. Without it, events go to the log of the process.
    pub audit_log: Option<PathBuf>,
    /// Threads of the async runtime; 0 means three quarters of the processors.
    pub async_threads: usize,
    pub log: LogSettings,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:8081".to_owned(),
            http_listen: "127.0.0.1:8080".to_owned(),
            advertise: None,
            certs_dir: None,
            insecure: false,
            cors_origins: Vec::new(),
            http_hosts: Vec::new(),
            etcd_listen: None,
            etcd_store: "etcd/".to_owned(),
            etcd_advertise: None,
            etcd_cert_file: None,
            etcd_key_file: None,
            etcd_trusted_ca_file: None,
            etcd_allow_anonymous: false,
            etcd_create_store: None,
            etcd_version: "3.5.24".to_owned(),
            etcd_txn_operations_max: 128,
            etcd_request_bytes_max: Bytes(1536 << 10),
            placement: vec!["127.0.0.1:8281".to_owned()],
            request_timeout: Period(Duration::from_secs(5)),
            attempt_timeout: Period(Duration::from_secs(2)),
            stall_timeout: Period(Duration::from_millis(1500)),
            links_per_node: 1,
            pipeline_operations_max: 4096,
            pipeline_bytes_max: Bytes(32 << 20),
            memory_limit: None,
            routes_max: 2_000_000,
            page_bytes: Bytes(1 << 20),
            drain_delay: None,
            auth_staleness_max: Period(Duration::from_secs(600)),
            audit_log: None,
            async_threads: 0,
            log: LogSettings::default(),
        }
    }
}

/// The default of `memory_limit` is the machine's memory divided by this.
const MACHINE_PARTS: u64 = 4;

/// A setting that is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("setting `{name}`: {problem}")]
pub struct InvalidSetting {
    pub name: &'static str,
    pub problem: String,
}

impl ProcessSettings for Settings {
    fn log(&self) -> &LogSettings {
        &self.log
    }

    fn async_threads(&self) -> usize {
        self.async_threads
    }
}

impl Settings {
    pub(crate) fn memory_limit(&self) -> Result<MemoryLimit, InvalidSetting> {
        MemoryLimit::resolve(self.memory_limit, MACHINE_PARTS)
            .map_err(|error| InvalidSetting { name: "memory_limit", problem: error.to_string() })
    }

    pub(crate) fn http_hosts(&self) -> Result<AllowedHosts, InvalidSetting> {
        AllowedHosts::new(&self.http_hosts)
            .map_err(|problem| InvalidSetting { name: "http_hosts", problem })
    }

    /// `cors_origins` as browsers write them in the header `Origin`.
    pub(crate) fn cors_origins(&self) -> Result<Vec<String>, InvalidSetting> {
        let parse = |text: &String| {
            parse_origin(text).ok_or_else(|| InvalidSetting {
                name: "cors_origins",
                problem: format!(
                    "`{}` is not an origin; list each as SCHEME://HOST[:PORT], without a path or `*`, for example \
                     https://app.example",
                    rangedb_types::text::excerpt(text.as_bytes())
                ),
            })
        };
        self.cors_origins.iter().map(parse).collect()
    }

    /// Checks what the types cannot express.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        if self.placement.is_empty() {
            return refuse("placement", "no address; give --placement HOST:PORT,…");
        }
        let placement = self.placement.iter().map(|it| ("placement", it));
        for (name, address) in placement.chain(self.advertise.iter().map(|it| ("advertise", it))) {
            if let Err(error) = rangedb_service::grpc::endpoint(address) {
                return refuse(name, &error.to_string());
            }
        }
        for (name, period) in [
            ("request_timeout", self.request_timeout),
            ("attempt_timeout", self.attempt_timeout),
            ("stall_timeout", self.stall_timeout),
            ("auth_staleness_max", self.auth_staleness_max),
        ] {
            if period.get().is_zero() {
                return refuse(name, "must be greater than 0, for example 5s");
            }
        }
        for (name, count) in [
            ("links_per_node", self.links_per_node),
            ("pipeline_operations_max", self.pipeline_operations_max),
            ("pipeline_bytes_max", self.pipeline_bytes_max.as_usize()),
            ("routes_max", self.routes_max),
            ("page_bytes", self.page_bytes.as_usize()),
        ] {
            if count == 0 {
                return refuse(name, "must be at least 1");
            }
        }
        if self.drain_delay.is_some_and(|delay| delay.get() > DRAIN_DELAY_MAX) {
            return refuse("drain_delay", "at most 10m");
        }
        if self.page_bytes.as_usize() > rangedb_types::limits::PAGE_BYTES_MAX {
            return refuse("page_bytes", "at most 4MiB");
        }
        self.cors_origins()?;
        self.http_hosts()?;
        self.check_etcd()?;
        self.memory_limit().map(|_| ())
    }

    /// `None` without `etcd_listen`.
    pub fn etcd_port(&self) -> Option<PortSettings> {
        let own = self.etcd_cert_file.clone().zip(self.etcd_key_file.clone());
        let client_authorities = self.etcd_trusted_ca_file.clone();
        Some(PortSettings {
            listen: self.etcd_listen.clone()?,
            advertise: self.etcd_advertise.clone(),
            prefix: self.etcd_store.clone().into(),
            create_store: self.etcd_create_store == Some(true),
            version: self.etcd_version.clone(),
            limits: rangedb_etcd::Limits {
                operations_max: self.etcd_txn_operations_max,
                request_bytes_max: self.etcd_request_bytes_max.as_usize(),
            },
            gateway_advertise: self.advertise.clone(),
            has_certificates: self.certs_dir.is_some(),
            own_certificates: own.map(|(certificate, key)| PortFiles {
                certificate,
                key,
                client_authorities,
            }),
            allows_anonymous: self.etcd_allow_anonymous,
            insecure: self.insecure,
            request_timeout: self.request_timeout.get(),
        })
    }

    fn check_etcd(&self) -> Result<(), InvalidSetting> {
        if let Some(address) = &self.etcd_advertise
            && let Err(error) = rangedb_service::grpc::endpoint(address)
        {
            return refuse("etcd_advertise", &error.to_string());
        }
        if self.etcd_listen.is_none() && self.etcd_store != Self::default().etcd_store {
            return refuse(
                "etcd_store",
                "no port serves the store; add --etcd-listen 127.0.0.1:2379",
            );
        }
        if self.etcd_store.is_empty() || self.etcd_store.starts_with("_/") {
            return refuse("etcd_store", "give a prefix outside `_/`, for example etcd/");
        }
        let numbers: Vec<_> = self.etcd_version.split('.').map(str::parse::<u16>).collect();
        if !matches!(numbers[..], [Ok(3), Ok(_), Ok(_)]) {
            return refuse("etcd_version", "write 3.MINOR.PATCH, for example 3.5.24");
        }
        if self.etcd_txn_operations_max == 0 {
            return refuse("etcd_txn_operations_max", "must be at least 1");
        }
        if !ETCD_REQUEST_BYTES.contains(&self.etcd_request_bytes_max.get()) {
            return refuse("etcd_request_bytes_max", "at least 1KiB and at most 7MiB");
        }
        match (&self.etcd_cert_file, &self.etcd_key_file, &self.etcd_trusted_ca_file) {
            (Some(_), None, _) => refuse("etcd_cert_file", "add --etcd-key-file"),
            (None, Some(_), _) => refuse("etcd_key_file", "add --etcd-cert-file"),
            (None, None, Some(_)) => {
                refuse("etcd_trusted_ca_file", "add --etcd-cert-file and --etcd-key-file")
            }
            _ => Ok(()),
        }
    }

    /// `drain_delay` of a gateway that listens on this address.
    pub fn drain_delay_at(&self, listening: SocketAddr) -> Duration {
        let by_itself = if listening.ip().is_loopback() { Duration::ZERO } else { DRAIN_DELAY };
        self.drain_delay.map_or(by_itself, Period::get)
    }
}

fn refuse(name: &'static str, problem: &str) -> Result<(), InvalidSetting> {
    Err(InvalidSetting { name, problem: problem.to_owned() })
}

/// An origin in lower case, without a final slash and without the default port of its scheme.
fn parse_origin(text: &str) -> Option<String> {
    let text = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
    let (scheme, authority) = text.split_once("://")?;
    let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        Some((host, port)) => (host, Some(port.parse::<u16>().ok()?)),
        None => (authority, None),
    };
    let is_name = |name: &str| {
        !name.is_empty()
            && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
    };
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_host = address.map_or_else(|| is_name(host), |it| it.parse::<Ipv6Addr>().is_ok());
    (is_name(scheme) && is_host).then(|| match (scheme, port) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
        (_, Some(port)) => format!("{scheme}://{host}:{port}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_wrong_values_are_named() {
        assert_eq!(Settings::default().check(), Ok(()));
        let none = Settings { placement: Vec::new(), ..Settings::default() };
        assert_eq!(none.check().unwrap_err().name, "placement");
        let bad = Settings { placement: vec!["nowhere".into()], ..Settings::default() };
        assert_eq!(bad.check().unwrap_err().name, "placement");
        let zero = Settings { links_per_node: 0, ..Settings::default() };
        assert_eq!(zero.check().unwrap_err().name, "links_per_node");
        let page = Settings { page_bytes: Bytes(8 << 20), ..Settings::default() };
        assert_eq!(page.check().unwrap_err().name, "page_bytes");
        let small = Settings { memory_limit: Some(Bytes(1 << 20)), ..Settings::default() };
        assert_eq!(small.check().unwrap_err().name, "memory_limit");
    }

    #[test]
    fn wrong_settings_of_the_etcd_port_are_named() {
        for (name, value) in [
            ("etcd_store", r#""""#),
            ("etcd_store", r#""_/etcd/""#),
            ("etcd_advertise", r#""nowhere""#),
            ("etcd_cert_file", r#""alone.pem""#),
            ("etcd_key_file", r#""alone.pem""#),
            ("etcd_trusted_ca_file", r#""alone.pem""#),
            ("etcd_version", r#""3.5""#),
            ("etcd_txn_operations_max", "0"),
            ("etcd_request_bytes_max", r#""8MiB""#),
        ] {
            let given = format!(r#"{{"etcd_listen": "127.0.0.1:0", "{name}": {value}}}"#);
            let settings: Settings = serde_json::from_str(&given).unwrap();
            assert_eq!(settings.check().unwrap_err().name, name, "{value}");
        }
        let unserved = Settings { etcd_store: "k8s/".to_owned(), ..Settings::default() };
        assert!(unserved.check().unwrap_err().problem.contains("--etcd-listen"));
    }

    #[test]
    fn origins_are_written_as_browsers_send_them() {
        for (text, origin) in [
            ("https://App.Example/", "https://app.example"),
            ("https://app.example:443", "https://app.example"),
            ("http://localhost:5173", "http://localhost:5173"),
            ("http://[::1]", "http://[::1]"),
            ("http://[::1]:443", "http://[::1]:443"),
            ("tauri://localhost", "tauri://localhost"),
        ] {
            assert_eq!(parse_origin(text).as_deref(), Some(origin));
        }
        for text in
            ["*", "null", "a.example", "https://*.example", "https://a/b", "http://", "http://a:x"]
        {
            let settings = Settings { cors_origins: vec![text.to_owned()], ..Settings::default() };
            assert_eq!(settings.check().unwrap_err().name, "cors_origins", "{text}");
        }
    }

    #[test]
    fn only_a_reachable_gateway_has_a_drain_delay() {
        let at =
            |settings: &Settings, address: &str| settings.drain_delay_at(address.parse().unwrap());
        let mut settings = Settings::default();
        assert_eq!(at(&settings, "127.0.0.1:8081"), Duration::ZERO);
        assert_eq!(at(&settings, "0.0.0.0:8081"), DRAIN_DELAY);
        settings.drain_delay = Some("0s".parse().unwrap());
        assert_eq!(at(&settings, "0.0.0.0:8081"), Duration::ZERO);
        settings.drain_delay = Some("1h".parse().unwrap());
        assert_eq!(settings.check().unwrap_err().name, "drain_delay");
    }
}
