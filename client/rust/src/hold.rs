//! Holds, which keep old versions readable.

use crate::attempts::TimeShare;
use crate::endpoints::Gateway;
use crate::{AuthenticatedChannel, Client, Error, Version};
use rangedb_host::boxed;
use rangedb_proto::v1::admin_client::AdminClient;
use rangedb_proto::v1::{HoldVersionRequest, ReleaseVersionRequest, VersionHold};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Time until a hold expires if the client no longer renews it.
const TTL: Duration = Duration::from_secs(60);
const RENEW_EVERY: Duration = Duration::from_secs(20);

/// A version that stays readable while this value exists, regardless of `gc_retention`. After it is dropped, the hold
/// expires within a minute.
#[derive(Debug)]
pub struct HeldVersion {
    client: Client,
    hold_id: u64,
    version: Version,
    renewal: JoinHandle<()>,
}

impl Drop for HeldVersion {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

impl Client {
    /// Holds the current version, for reads that take long.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::RangeQuery;
    ///
    /// let held = client.hold_now("the nightly report").await?;
    /// let entries = client.range(RangeQuery::all().at(held.version())).await?;
    /// # let _ = entries;
    /// held.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn hold_now(&self, purpose: impl Into<String>) -> Result<HeldVersion, Error> {
        self.hold_version(Version::ZERO, purpose).await
    }

    /// Like [`Self::hold_now`], for an earlier version.
    ///
    /// # Errors
    /// `Invalid` if data of this version may already have been removed. See [`Error`].
    pub async fn hold_version(
        &self,
        version: Version,
        purpose: impl Into<String>,
    ) -> Result<HeldVersion, Error> {
        let request = HoldVersionRequest { purpose: purpose.into(), ..request(0, version) };
        let hold = send_hold(self, request).await?;
        let renewal = tokio::spawn(boxed(renew(self.clone(), hold.hold_id)));
        let (hold_id, version) = (hold.hold_id, Version(hold.version));
        Ok(HeldVersion { client: self.clone(), hold_id, version, renewal })
    }
}

fn request(hold_id: u64, version: Version) -> HoldVersionRequest {
    let ttl_ms = u64::try_from(TTL.as_millis()).unwrap_or(u64::MAX);
    HoldVersionRequest { hold_id, version: version.0, ttl_ms, purpose: String::new() }
}

async fn send_hold(client: &Client, request: HoldVersionRequest) -> Result<VersionHold, Error> {
    // Placement confirms its time before and after it has stored the hold.
    let attempts = client.attempts().with_time_share(TimeShare::Steps);
    let held = client.unary(attempts, admin, &request, |mut rpc, call| async move {
        rpc.hold_version(call).await
    });
    Ok(held.await?.into_inner())
}

fn admin(gateway: &Gateway) -> AdminClient<AuthenticatedChannel> {
    AdminClient::new(gateway.channel.clone())
}

async fn renew(client: Client, hold_id: u64) {
    loop {
        tokio::time::sleep(RENEW_EVERY).await;
        if let Err(error) = send_hold(&client, request(hold_id, Version::ZERO)).await {
            tracing::debug!(%error, "could not renew a version hold");
        }
    }
}

impl HeldVersion {
    /// The version to read at.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Releases the version.
    ///
    /// # Errors
    /// See [`Error`]. If the call fails, the hold expires within a minute.
    pub async fn release(self) -> Result<(), Error> {
        let request = ReleaseVersionRequest { hold_id: self.hold_id };
        let released = self.client.unary(
            self.client.attempts(),
            admin,
            &request,
            |mut rpc, call| async move { rpc.release_version(call).await },
        );
        released.await.map(drop)
    }
}
