//! The records of access control that a gateway has.
//!
//! Invariant: the gateway refuses all credentials unless placement has confirmed the records within the maximum age. A
//! gateway that is cut off would otherwise accept revoked credentials for ever.

use parking_lot::{Mutex, RwLock};
use rangedb_auth::{Directory, Identity, Principals, ServedStore, Session, StorePrincipals};
use rangedb_gateway_core::cluster::StreamFeed;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemClock;
use rangedb_placement_client::{PlacementClient, PlacementRpc, TimestampClient};
use rangedb_proto::internal::v1::{AuthRecords as WireRecords, WatchAuthRequest};
use rangedb_service::grpc::USED_LATELY;
use rangedb_service::security::expiry::{CredentialExpiry, CredentialKind};
use rangedb_types::{MonotonicClock as _, MonotonicTime, WallClock as _};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status, Streaming};

/// The records, and when placement last confirmed them.
#[derive(Clone)]
struct Confirmed {
    principals: Arc<Principals>,
    store: Option<Arc<StorePrincipals>>,
    at: MonotonicTime,
    /// Changes with the records.
    generation: u64,
}

/// The users, roles and API keys as placement last sent them.
pub struct AuthRecords {
    confirmed: RwLock<Option<Confirmed>>,
    /// The revision of placement's metadata that the records include.
    revision: watch::Sender<u64>,
    /// The store of the etcd port, if there is one.
    store: Option<ServedStore>,
    /// The last use of API keys that expire, by their ids. Deleted keys are removed.
    key_uses: Mutex<BTreeMap<String, MonotonicTime>>,
    /// Notified when a caller shows that the first admin key is not needed any more.
    pub first_key_replaced: Notify,
    age_max: Duration,
    clock: SystemClock,
    timestamps: Arc<TimestampClient>,
}

fn outdated() -> Failure {
    let why =
        "this gateway has no recent list of users and cannot check the caller; use another gateway";
    Failure::PlacementUnavailable { why: why.to_owned() }
}

impl AuthRecords {
    pub fn new(
        age_max: Duration,
        store: Option<ServedStore>,
        timestamps: Arc<TimestampClient>,
    ) -> Arc<Self> {
        let (confirmed, clock) = (RwLock::new(None), SystemClock::new());
        Arc::new(Self {
            confirmed,
            revision: watch::Sender::new(0),
            store,
            key_uses: Mutex::default(),
            first_key_replaced: Notify::new(),
            age_max,
            clock,
            timestamps,
        })
    }

    /// The records and their generation.
    /// Fails if placement has not confirmed them recently.
    pub fn current(&self) -> Result<(Arc<Principals>, u64), Failure> {
        let confirmed = self.confirmed.read();
        match confirmed.as_ref() {
            Some(known) if self.clock.now().since(known.at) <= self.age_max => {
                Ok((Arc::clone(&known.principals), known.generation))
            }
            _ => Err(outdated()),
        }
    }

    /// The same for the users of the etcd store. Old records do if neither the cluster nor the store requires a login.
    pub fn of_store(&self) -> Result<(Arc<StorePrincipals>, u64), Failure> {
        let confirmed = self.confirmed.read();
        let Some(Confirmed { store: Some(store), at, generation, .. }) = confirmed.as_ref() else {
            return Err(outdated());
        };
        let is_protected =
            store.requires_login() || self.store.as_ref().is_some_and(|it| it.has_cluster_users);
        if is_protected && self.clock.now().since(*at) > self.age_max {
            return Err(outdated());
        }
        Ok((Arc::clone(store), *generation))
    }

    /// Unix time in seconds: that of the oracle, because the clocks of gateways may differ.
    pub fn now(&self) -> u64 {
        let now_ms = self.timestamps.estimate().map(|now| now.physical_ms());
        now_ms.unwrap_or_else(|| self.clock.now_ms()) / 1000
    }

    pub fn record_use(&self, session: &Session) {
        let (Identity::ApiKey(id), 1..) = (session.identity(), session.expires_at()) else {
            return;
        };
        let (now, mut uses) = (self.clock.now(), self.key_uses.lock());
        if let Some(used_at) = uses.get_mut(id) {
            *used_at = now;
        } else {
            uses.insert(id.clone(), now);
        }
    }

    /// The API keys that expire, and were lately used at this gateway.
    pub fn used_keys(&self) -> Vec<CredentialExpiry> {
        let Ok((principals, _)) = self.current() else { return Vec::new() };
        let (uses, now) = (self.key_uses.lock(), self.clock.now());
        let recent = uses.iter().filter(|(_, used_at)| now.since(**used_at) < USED_LATELY);
        let keys = recent.filter_map(|(id, _)| {
            let expires_at = principals.directory().api_key(id)?.expires_at;
            Some(CredentialExpiry { expires_at, kind: CredentialKind::ApiKey, name: id.clone() })
        });
        keys.collect()
    }

    /// Waits until the records include a change, so that its caller can rely on it at this gateway.
    pub async fn wait_for(&self, revision: u64, deadline: Instant) {
        let mut revisions = self.revision.subscribe();
        // The change is made in any case. Other gateways may need as long.
        let _timeout = timeout_at(deadline, revisions.wait_for(|known| *known >= revision)).await;
    }

    fn receive(&self, received: WireRecords, cluster: &str) {
        let now = self.clock.now();
        if received.complete {
            let records = received.records.iter().map(|it| (it.key.as_str(), it.value.as_str()));
            let directory = match Directory::new(records) {
                Ok(directory) => directory,
                Err(error) => {
                    // The old records expire, because they are not confirmed either.
                    tracing::error!(%error, "placement sent a record of access control that this release cannot read");
                    return;
                }
            };
            self.key_uses.lock().retain(|id, _| directory.api_key(id).is_some());
            let store = self.store.clone().map(|served| {
                let users = directory.store(&served.prefix);
                Arc::new(StorePrincipals::new(served, users, received.revision))
            });
            let principals = Arc::new(Principals::new(directory, received.revision, cluster));
            let mut confirmed = self.confirmed.write();
            let generation = confirmed.as_ref().map_or(0, |known| known.generation) + 1;
            *confirmed = Some(Confirmed { principals, store, at: now, generation });
        } else if let Some(known) = self.confirmed.write().as_mut() {
            known.at = now;
        }
        self.revision.send_replace(received.revision);
    }
}

/// Receives the records from placement.
pub struct RecordWatch {
    pub records: Arc<AuthRecords>,
    pub placement: Arc<PlacementClient>,
}

impl StreamFeed for RecordWatch {
    type Message = WireRecords;

    const NAME: &'static str = "access control";
    // Placement sends a message every second.
    const SILENCE_MAX: Option<Duration> = Some(Duration::from_millis(2500));

    async fn open(
        &self,
        mut rpc: PlacementRpc,
    ) -> Result<Response<Streaming<WireRecords>>, Status> {
        rpc.watch_auth(WatchAuthRequest {}).await
    }

    fn receive(&mut self, message: WireRecords) {
        // The client has verified the cluster id of the member that sent the message.
        if let Some(cluster_id) = self.placement.cluster_id() {
            self.records.receive(message, &cluster_id.to_string());
        }
    }
}
