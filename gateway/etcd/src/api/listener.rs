//! Opens and starts the etcd port, and creates its store if that is missing.

use super::members::Members;
use super::{EtcdParts, EtcdPort, ForwardedPort};
use crate::backend::NativeBackend;
use crate::stores::{CLOSED_ADVICE, Stores};
use crate::{Call, Limits, Store};
use bytes::Bytes;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::Tasks;
use rangedb_host::net::Listener;
use rangedb_proto::v1::{CreateEtcdStoreRequest, EtcdGateway};
use rangedb_service::grpc::{self, PortFiles, ProcessKind, Security};
use rangedb_service::net::bind_for;
use rangedb_service::server::PortsError;
use rangedb_service::{Health, security};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time limit of an attempt to create the store, and the pauses after one that failed or was refused.
const CREATION_TIMEOUT: Duration = Duration::from_secs(10);
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
const REFUSAL_PAUSE: Duration = Duration::from_secs(5);

/// The gateway's settings that begin with `etcd_`, and those others that concern the port.
#[derive(Clone, Debug, Default)]
pub struct PortSettings {
    pub listen: String,
    pub advertise: Option<String>,
    pub prefix: Bytes,
    pub create_store: bool,
    pub version: String,
    pub limits: Limits,
    pub gateway_advertise: Option<String>,
    /// The gateway has the cluster's certificates.
    pub has_certificates: bool,
    /// The port uses these instead.
    pub own_certificates: Option<PortFiles>,
    pub allows_anonymous: bool,
    pub insecure: bool,
    pub request_timeout: Duration,
}

impl PortSettings {
    /// Opens the address, and loads the port's own certificates. Other machines may reach the port only if it checks its
    /// callers, or the administrator has waived that.
    pub fn bind(&self) -> Result<(Listener, Option<Security>), PortsError> {
        let (listener, own) =
            (bind_for(&self.listen, "--etcd-listen")?, self.own_certificates.as_ref());
        let may_be_exposed = self.has_certificates
            || self.insecure
            || own.is_some_and(|own| own.client_authorities.is_some() || self.allows_anonymous);
        security::open(None, may_be_exposed, ProcessKind::Gateway, &[listener.local_addr()?])?;
        Ok((
            listener,
            own.map(Security::of_port).transpose().map_err(security::SecurityError::from)?,
        ))
    }
}

/// The etcd port before it serves.
pub struct EtcdListener {
    listener: Listener,
    own_security: Option<Security>,
    pub address: SocketAddr,
    /// What clients are told to connect to.
    pub url: String,
    pub settings: PortSettings,
    /// Not ready until a store that this gateway creates serves, or its creation is refused.
    pub creation: Health,
}

impl EtcdListener {
    pub fn open(settings: PortSettings) -> Result<Self, PortsError> {
        let (listener, own_security) = settings.bind()?;
        if let Some(own) = &own_security {
            security::expiry::report_certificates(own);
        }
        let address = listener.local_addr()?;
        let creation = Health::new();
        creation.set_ready(!settings.create_store);
        let url = advertised_url(&settings, address);
        Ok(Self { listener, own_security, address, url, settings, creation })
    }

    /// Serves calls until `parts.calls` is cancelled and the open ones have ended. The expiry of leases and the creation
    /// of the store run in `background`.
    pub fn serve(self, parts: EtcdParts, security: Security, background: &Tasks) -> ForwardedPort {
        let Self { listener, own_security, address, url, settings, creation } = self;
        let security = own_security.unwrap_or(security);
        let (dispatcher, prefix) = (&parts.dispatcher, &settings.prefix);
        let backend = NativeBackend {
            dispatcher: Arc::clone(dispatcher),
            hub: Arc::clone(&parts.watches),
            prefix: prefix.clone(),
        };
        let mut store = Store::new(Arc::new(backend), prefix.clone(), settings.limits);
        store.forwarder = Some(Arc::clone(&parts.forwarder));
        let store = Arc::new(store);
        background.run(Arc::clone(&store).reap_leases());
        if settings.create_store {
            background.run(create_store(Arc::clone(dispatcher), Arc::clone(&store), creation));
        }
        tracing::info!(%address, url, store = %String::from_utf8_lossy(prefix), "etcd port listens");
        let own = EtcdGateway { address: parts.address.clone(), url };
        let members = Members::new(Arc::clone(&dispatcher.cluster.placement), prefix.clone(), own);
        let (calls, is_loopback) = (parts.calls.clone(), address.ip().is_loopback());
        let port = Arc::new(EtcdPort::new(parts, settings, store, members, is_loopback));
        let forwarded = ForwardedPort(Arc::clone(&port.port));
        calls.spawn(|stop| grpc::serve_port(port, listener, grpc::Port::Http, security, stop));
        forwarded
    }
}

/// Without `etcd_advertise`, a port on all addresses has the host of the gateway's own advertised address.
fn advertised_url(settings: &PortSettings, listening: SocketAddr) -> String {
    let has_tls = settings.has_certificates || settings.own_certificates.is_some();
    let scheme = if has_tls { "https" } else { "http" };
    if let Some(given) = &settings.advertise {
        let given = given.trim_end_matches('/');
        return if given.contains("://") {
            given.to_owned()
        } else {
            format!("{scheme}://{given}")
        };
    }
    let named = match listening.ip() {
        ip if ip.is_unspecified() => settings.gateway_advertise.as_deref(),
        ip if ip.is_loopback() => None,
        _ => Some(settings.listen.as_str()),
    };
    let host = named.and_then(|address| address.rsplit('/').next()?.rsplit_once(':'));
    let host = host.map(|(host, _)| host).filter(|host| {
        !host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    });
    if let Some(host) = host {
        return format!("{scheme}://{host}:{}", listening.port());
    }
    if listening.ip().is_unspecified() {
        tracing::warn!(
            %listening,
            "etcd clients on other machines cannot use this address from the list of members; give --etcd-advertise"
        );
    }
    format!("{scheme}://{listening}")
}

/// Ends at the first success, so that an administrator can remove the store and import another.
async fn create_store(dispatcher: Arc<Dispatcher>, store: Arc<Store>, health: Health) {
    let prefix = store.keys().prefix();
    loop {
        let deadline = Instant::now() + CREATION_TIMEOUT;
        let request = CreateEtcdStoreRequest { prefix: prefix.clone(), ..Default::default() };
        let why = match Stores(&dispatcher).create(request, deadline).await {
            Ok(created) => match store.revisions(&Call::new(None, deadline)).await {
                Ok(_) if created.awaits_users => {
                    tracing::warn!(store = %prefix.escape_ascii(), "the etcd store {CLOSED_ADVICE}");
                    return health.set_ready(true);
                }
                Ok(_) => return health.set_ready(true),
                Err(error) => error.to_string(),
            },
            // Native calls must be served meanwhile: an import or an upgrade needs them.
            Err(
                refusal @ (Failure::ChangeRefused { .. }
                | Failure::PrefixClosed { .. }
                | Failure::Invalid { .. }
                | Failure::NotAvailable { .. }),
            ) => {
                if !health.is_ready() {
                    tracing::warn!(%refusal, "the etcd store cannot be created yet");
                }
                health.set_ready(true);
                sleep(REFUSAL_PAUSE).await;
                continue;
            }
            Err(failure) => failure.to_string(),
        };
        if !health.is_ready() {
            health.set_not_ready(format!("the etcd store is being created: {why}"));
        }
        sleep(FAILURE_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advertised_url_is_one_that_clients_can_reach() {
        let listen = |at: &str| PortSettings { listen: at.into(), ..Default::default() };
        let gateway = |at: &str| PortSettings { gateway_advertise: Some(at.into()), ..listen("") };
        let advertise = |at: &str| PortSettings { advertise: Some(at.into()), ..listen("") };
        let secure = PortSettings { has_certificates: true, ..listen("db1:7") };
        for (settings, listening, url) in [
            (listen("localhost:0"), "127.0.0.1:7", "http://127.0.0.1:7"),
            (secure, "10.0.0.1:7", "https://db1:7"),
            (gateway("db1:8081"), "0.0.0.0:7", "http://db1:7"),
            (gateway("http://[::2]:8081"), "[::]:7", "http://[::2]:7"),
            (advertise("front:1"), "0.0.0.0:7", "http://front:1"),
            (advertise("https://front:1/"), "0.0.0.0:7", "https://front:1"),
        ] {
            assert_eq!(advertised_url(&settings, listening.parse().unwrap()), url);
        }
    }
}
