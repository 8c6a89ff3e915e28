//! Opens and starts the etcd port of a gateway.
//!
//! Owns: its advertised URL, and the creation of a missing store. Must not know: how a call is served.

use crate::api::{EtcdParts, EtcdPort};
use crate::stores::Stores;
use crate::{Call, Limits, Store};
use bytes::Bytes;
use rangedb_gateway::api::rest::HttpCalls;
use rangedb_gateway::settings::Settings;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::Tasks;
use rangedb_host::net::Listener;
use rangedb_service::grpc::{self, ProcessKind, Security};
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

/// The etcd port before it serves.
pub struct EtcdListener {
    listener: Listener,
    pub address: SocketAddr,
    /// What clients are told to connect to.
    pub url: String,
    pub prefix: Bytes,
    pub limits: Limits,
    /// Not ready until a store that this gateway creates serves, or its creation is refused.
    pub creation: Health,
}

impl EtcdListener {
    /// `None` without `etcd_listen`.
    pub fn open(settings: &Settings) -> Result<Option<Self>, PortsError> {
        let Some(listen) = &settings.etcd_listen else { return Ok(None) };
        let listener = bind_for(listen, "--etcd-listen")?;
        let address = listener.local_addr()?;
        if settings.certs_dir.is_none() {
            security::open(None, settings.insecure, ProcessKind::Gateway, &[address])?;
        }
        let creation = Health::new();
        creation.set_ready(settings.etcd_create_store != Some(true));
        Ok(Some(Self {
            listener,
            address,
            url: advertised_url(settings, address),
            prefix: Bytes::from(settings.etcd_store.clone()),
            limits: Limits {
                operations_max: settings.etcd_txn_operations_max,
                request_bytes_max: settings.etcd_request_bytes_max.as_usize(),
            },
            creation,
        }))
    }

    /// Starts what a store needs beside its calls: the expiry of leases, and its creation.
    pub fn start_tasks(&self, store: &Arc<Store>, stores: &Stores, tasks: &Tasks) {
        let reaper = Arc::clone(store).reap_leases();
        tasks.spawn(|stop| async move {
            stop.run_until_cancelled(reaper).await;
        });
        if !self.creation.is_ready() {
            let (prefix, health) = (self.prefix.clone(), self.creation.clone());
            let creation = create_store(stores.clone(), Arc::clone(store), prefix, health);
            tasks.spawn(|stop| async move {
                stop.run_until_cancelled(creation).await;
            });
        }
    }

    /// The server counts as one of `calls`, and ends after `calls.stop` when its own have ended.
    pub fn serve(
        self,
        parts: EtcdParts,
        (settings, origins): (&Settings, Vec<String>),
        calls: &HttpCalls,
        security: Security,
    ) {
        let (address, url) = (self.address, self.url);
        tracing::info!(%address, url, store = %settings.etcd_store, "etcd port listens");
        let port = EtcdPort::new(parts, settings, calls, address.ip().is_loopback(), origins);
        calls.open.spawn(grpc::serve_port(
            Arc::new(port),
            self.listener,
            grpc::Port::Http,
            security,
            calls.stop.clone(),
        ));
    }
}

/// Without `etcd_advertise`, a port on all addresses has the host of the gateway's own advertised address.
fn advertised_url(settings: &Settings, listening: SocketAddr) -> String {
    let scheme = if settings.certs_dir.is_some() { "https" } else { "http" };
    if let Some(given) = &settings.etcd_advertise {
        let given = given.trim_end_matches('/');
        return if given.contains("://") {
            given.to_owned()
        } else {
            format!("{scheme}://{given}")
        };
    }
    let named = match listening.ip() {
        ip if ip.is_unspecified() => settings.advertise.as_deref(),
        ip if ip.is_loopback() => None,
        _ => settings.etcd_listen.as_deref(),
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
async fn create_store(stores: Stores, store: Arc<Store>, prefix: Bytes, health: Health) {
    loop {
        let deadline = Instant::now() + CREATION_TIMEOUT;
        let why = match stores.create_if_missing(prefix.clone(), deadline).await {
            Ok(()) => match store.revisions(&Call::new(None, deadline)).await {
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
    use serde_json::json;

    #[test]
    fn the_advertised_url_is_one_that_clients_can_reach() {
        for (given, listening, url) in [
            (json!({"etcd_listen": "localhost:0"}), "127.0.0.1:7", "http://127.0.0.1:7"),
            (json!({"etcd_listen": "db1:7", "certs_dir": "c"}), "10.0.0.1:7", "https://db1:7"),
            (json!({"advertise": "db1:8081"}), "0.0.0.0:7", "http://db1:7"),
            (json!({"advertise": "http://[::2]:8081"}), "[::]:7", "http://[::2]:7"),
            (json!({"etcd_advertise": "front:1"}), "0.0.0.0:7", "http://front:1"),
            (json!({"etcd_advertise": "https://front:1/"}), "0.0.0.0:7", "https://front:1"),
        ] {
            let settings: Settings = serde_json::from_value(given).unwrap();
            assert_eq!(advertised_url(&settings, listening.parse().unwrap()), url);
        }
    }
}
