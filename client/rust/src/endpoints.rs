//! The gateways, and the one in use.

use crate::api_key::ApiKey;
use crate::choice::Choice;
use crate::credentials::{AuthenticatedChannel, ClusterHeader, ExpectedCluster};
use crate::error::AttemptError;
use crate::locator::{GATEWAYS_MAX, Locator};
use crate::share_list::Sharing;
use crate::{Credentials, Error};
use parking_lot::Mutex;
use rangedb_grpc as grpc;
use rangedb_types::Random;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// A gateway. The channel connects on first use and reconnects after failures.
#[derive(Clone, Debug)]
pub struct Gateway {
    pub address: String,
    pub channel: AuthenticatedChannel,
    pub index: usize,
    pub health: Arc<GatewayHealth>,
}

/// Connection state of a gateway.
#[derive(Debug, Default)]
pub struct GatewayHealth {
    /// Its last response. If it has one and refuses connections now, it is probably restarting.
    answered_at: Mutex<Option<Instant>>,
    /// When a check has last found it silent. Locked by the attempt that checks it.
    pub silent_at: tokio::sync::Mutex<Option<Instant>>,
    /// The last connection attempt was refused.
    refused: AtomicBool,
    pub sharing: Sharing,
}

impl Gateway {
    /// Records that the gateway has responded to a call.
    pub fn mark_reached(&self, now: Instant) {
        *self.health.answered_at.lock() = Some(now);
    }

    pub fn answered_at(&self) -> Option<Instant> {
        *self.health.answered_at.lock()
    }

    fn is_absent(&self) -> bool {
        self.health.refused.load(Ordering::Relaxed) && self.answered_at().is_none()
    }
}

/// All gateways that the client was given.
#[derive(Debug)]
pub struct Endpoints {
    gateways: Vec<Gateway>,
    /// The same connections, for generated clients.
    raw: Vec<AuthenticatedChannel>,
    /// Only if it can be replaced.
    pub key: Option<Arc<ApiKey>>,
    pub choice: Arc<Mutex<Choice>>,
    /// False with one gateway, and if the application has ordered them.
    pub seeks_nearest: bool,
    /// Only if the client seeks the nearest gateway.
    pub locator: Option<Arc<Mutex<Locator>>>,
    pub expected_cluster: Arc<ExpectedCluster>,
    /// Locked while the gateways are asked for their clusters.
    pub has_asked: tokio::sync::Mutex<bool>,
}

impl Endpoints {
    /// Starts with the first address or with a random one.
    ///
    /// # Errors
    /// `InvalidEndpoint` for the first invalid address, or if there is no address.
    pub fn new(
        addresses: Vec<String>,
        prefer_first: bool,
        credentials: &Credentials,
        random: &mut impl Random,
    ) -> Result<Self, Error> {
        let (expected_cluster, mut raw) = (Arc::<ExpectedCluster>::default(), Vec::new());
        let gateways = addresses
            .into_iter()
            .map(|address| address.trim().to_owned())
            .filter(|address| !address.is_empty())
            .enumerate()
            .map(|(index, address)| {
                let endpoint = grpc::endpoint(&address)
                    .map_err(|grpc::InvalidAddress(text)| Error::InvalidEndpoint(text))?;
                let endpoint =
                    endpoint.with_security(credentials.security(), grpc::ProcessKind::Gateway);
                let (channel, cluster) =
                    (endpoint.connect_lazy(), || Arc::clone(&expected_cluster));
                let once_known = ClusterHeader::OnceKnown(cluster());
                raw.push(credentials.authenticate_within(channel.clone(), once_known));
                let channel =
                    credentials.authenticate_within(channel, ClusterHeader::Always(cluster()));
                Ok(Gateway { address, channel, index, health: Arc::default() })
            })
            .collect::<Result<Vec<_>, Error>>()?;
        if gateways.is_empty() {
            return Err(Error::InvalidEndpoint(String::new()));
        }
        let any = random.below(gateways.len() as u64);
        let first = if prefer_first { 0 } else { usize::try_from(any).unwrap_or_default() };
        let seeks_nearest = gateways.len() > 1 && !prefer_first;
        let locator = (seeks_nearest && gateways.len() <= GATEWAYS_MAX)
            .then(|| Arc::new(Mutex::new(Locator::new(gateways.len(), Instant::now()))));
        Ok(Self {
            choice: Arc::new(Mutex::new(Choice::new(gateways.len(), first))),
            seeks_nearest,
            locator,
            gateways,
            raw,
            key: credentials.key.clone().filter(|key| key.has_file()),
            expected_cluster,
            has_asked: tokio::sync::Mutex::default(),
        })
    }

    pub fn gateway(&self, index: usize) -> Gateway {
        self.gateways[index].clone()
    }

    pub fn at(&self, index: usize) -> &Gateway {
        &self.gateways[index]
    }

    pub fn has_answered_after(&self, time: Instant) -> bool {
        self.gateways.iter().any(|it| it.answered_at() > Some(time))
    }

    pub const fn len(&self) -> usize {
        self.gateways.len()
    }

    pub fn current(&self) -> Gateway {
        self.gateway(self.choice.lock().current())
    }

    /// The gateway in use, for generated clients.
    pub fn current_raw(&self) -> Gateway {
        let gateway = self.current();
        Gateway { channel: self.raw[gateway.index].clone(), ..gateway }
    }

    /// After a refusal of the API key: true if there is one that the call may not have tried. `tried` belongs to the call,
    /// and begins at zero.
    pub async fn find_new_key(&self, tried: &mut u32) -> bool {
        let Some(key) = &self.key else { return false };
        // Boxed, because the future of every call would otherwise have room for it.
        Box::pin(key.reload()).await;
        let replacements = key.replacements();
        std::mem::replace(tried, replacements) != replacements
    }

    /// Lets a call try again if its API key was refused, and has been replaced.
    pub async fn follow_key(&self, failed: AttemptError, tried: &mut u32) -> AttemptError {
        let AttemptError::Final(refusal @ Error::NotAuthenticated { .. }) = failed else {
            return failed;
        };
        if self.find_new_key(tried).await {
            AttemptError::NotApplied(refusal)
        } else {
            AttemptError::Final(refusal)
        }
    }

    /// Every gateway once, beginning with the one in use.
    pub fn in_turn(&self) -> Vec<Gateway> {
        let (before, rest) = self.gateways.split_at(self.choice.lock().current());
        [rest, before].concat()
    }

    /// Records that the connection to a gateway failed because of `cause`, and returns the error to report. It is
    /// `refused` if all addresses refuse connections and no gateway has ever responded.
    pub fn connect_error(&self, gateway: &Gateway, refused: bool, cause: &str) -> Error {
        gateway.health.refused.store(refused, Ordering::Relaxed);
        if self.gateways.iter().all(Gateway::is_absent) {
            let all: Vec<_> = self.gateways.iter().map(|gateway| &*gateway.address).collect();
            let all = all.join(", ");
            let message = format!("no gateway listens at {all}: start one, or correct the address");
            return Error::NoGateway { message, refused: true };
        }
        let address = &gateway.address;
        let message = format!(
            "cannot reach the gateway at {address} ({cause}): check that it is running and that the address is correct"
        );
        Error::NoGateway { message, refused: false }
    }

    /// Switches to the next gateway, unless a concurrent call has already done so.
    pub fn switch_from(&self, gateway: &Gateway) {
        self.choice.lock().switch_from(gateway.index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::SeededRandom;
    use std::collections::BTreeSet;

    fn begun_at_first(addresses: &[&str]) -> Result<Endpoints, Error> {
        let addresses = addresses.iter().map(|&address| address.to_owned()).collect();
        Endpoints::new(addresses, true, &Credentials::default(), &mut SeededRandom::new(1))
    }

    #[tokio::test]
    async fn clients_start_at_random_gateways() {
        let mut random = SeededRandom::new(7);
        let addresses = || ["a:1", "b:2", "c:3"].map(str::to_owned).to_vec();
        let credentials = Credentials::default();
        let mut begin = || Endpoints::new(addresses(), false, &credentials, &mut random).unwrap();
        let begun: BTreeSet<_> = (0..50).map(|_| begin().current().address).collect();
        assert_eq!(begun.into_iter().collect::<Vec<_>>(), addresses());
    }

    #[tokio::test]
    async fn a_failure_switches_the_gateway_once() {
        let endpoints = begun_at_first(&["a:1", "b:2"]).unwrap();
        let first = endpoints.current();
        endpoints.switch_from(&first);
        endpoints.switch_from(&first);
        assert_eq!(endpoints.current().address, "b:2");
    }

    #[tokio::test]
    async fn only_gateways_that_never_responded_count_as_absent() {
        let endpoints = begun_at_first(&["a:1", "b:2"]).unwrap();
        let [a, b] = [0, 1].map(|index| endpoints.gateways[index].clone());
        let absent = |gateway: &Gateway, refused| {
            let error = endpoints.connect_error(gateway, refused, "why");
            let Error::NoGateway { message, refused } = &error else { panic!("{error}") };
            assert!(message.contains(&gateway.address), "{message}");
            *refused
        };
        assert!(!absent(&a, true), "the other one was not tried");
        assert!(!absent(&b, false), "the other one may only be slow");
        assert!(absent(&b, true));
        b.mark_reached(Instant::now());
        assert!(!absent(&b, true), "it may be on its way back");
        assert!(!absent(&a, true));
    }

    #[tokio::test]
    async fn nonsense_is_refused() {
        for text in ["", "host", "host:0", "a b:1"] {
            assert!(begun_at_first(&[text]).is_err(), "{text}");
        }
    }
}
