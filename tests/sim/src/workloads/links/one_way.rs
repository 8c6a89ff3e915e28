//! A standby that is paused, verified, copied again and switched, while applications use both clusters.

use super::applications::during;
use super::side::{NAME, Side};
use crate::journal;
use crate::workloads::chain::{Chain, call};
use anyhow::{Context as _, Result, bail, ensure};
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::proto::{
    CreateLinkRequest, FreezeExportRequest, PromoteLinkRequest, ThawExportRequest,
};
use rangedb_sim_world::{now, random};
use tokio::time::sleep;

pub struct OneWay<'a> {
    pub chain: &'a Chain,
    pub source: &'a Side,
    pub standby: &'a Side,
}

impl OneWay<'_> {
    /// Creates the link, and waits for its copy.
    pub async fn start(&self) -> Result<()> {
        let steps = async {
            sleep(random::millis(0..=800)).await;
            self.source.allow().await?;
            self.standby.follow(self.source, CreateLinkRequest::default()).await?;
            self.catch_up().await
        };
        during(self.chain, &[self.source], steps).await?;
        self.standby.read_only_since.set(Some(now()));
        self.report("the first copy ends");
        Ok(())
    }

    /// Takes random steps until the workload ends.
    pub async fn operate(&mut self) -> Result<()> {
        let (chain, both) = (self.chain, [self.source, self.standby]);
        while self.source.context.is_working() {
            if random::one_in(5) {
                // A gateway that is cut off from placement may show the middle of the copy.
                during(chain, &[self.source], self.resync()).await?;
            }
            during(chain, &both, self.step()).await?;
        }
        let moment = self.standby.catch_up(self.source).await?;
        let (keys, oldest) = (self.standby.keys().await?, chain.history().reached_at(moment));
        chain.history().check(&keys, oldest).context("the standby has caught up")?;
        let is_exact = async || {
            ensure!(self.standby.verify().await?, "the present keys were compared");
            Ok(())
        };
        self.source.context.eventually("the link is verified at one version", is_exact).await
    }

    async fn step(&mut self) -> Result<()> {
        match random::below(6) {
            0 | 1 => self.pause().await?,
            2 | 3 => self.switch().await?,
            4 => self.abort_switch().await?,
            _ => self.standby.verify().await.map(drop)?,
        }
        self.follow_for_a_while().await
    }

    pub async fn follow_for_a_while(&self) -> Result<()> {
        sleep(random::millis(300..=2000)).await;
        self.catch_up().await
    }

    async fn catch_up(&self) -> Result<()> {
        let moment = self.standby.catch_up(self.source).await?;
        self.standby.advance(self.chain.history().reached_at(moment));
        Ok(())
    }

    async fn resync(&self) -> Result<()> {
        self.standby.resync().await?;
        self.report("a resync begins");
        self.catch_up().await
    }

    async fn pause(&self) -> Result<()> {
        let paused = self.standby.pause().await?;
        self.report("the link pauses");
        let before = self.standby.keys().await?;
        let outlasts_retention = u32::from(random::one_in(4));
        sleep(random::millis(500..=4000) + self.source.context.plan.retention * outlasts_retention)
            .await;
        let after = self.standby.keys().await?;
        // An unanswered attempt to resume may arrive late.
        let was_resumed = self.standby.link().await?.switch_id != paused.switch_id;
        ensure!(before == after || was_resumed, "a paused link changed {before:?} to {after:?}");
        self.standby.resume().await.map(drop)
    }

    /// Makes the source read-only, and returns the promotion that loses none of its writes.
    async fn freeze(&self) -> Result<PromoteLinkRequest> {
        let switch_id = self.standby.running_link().await?.switch_id;
        let request = FreezeExportRequest { name: NAME.into(), switch_id };
        let min_version = call(self.source.rpc().freeze_export(request)).await?.frozen_version;
        self.source.read_only_since.update(|since| since.or(Some(now())));
        Ok(PromoteLinkRequest { name: NAME.into(), min_version, switch_id })
    }

    async fn switch(&mut self) -> Result<()> {
        let Self { chain, source, standby } = *self;
        standby.allow().await?;
        let promoted = source.context.eventually("the standby takes over", async || {
            let promotion = self.freeze().await?;
            standby.read_only_since.set(None);
            call(standby.rpc().promote_link(promotion)).await
        });
        let start_version = promoted.await?.promoted_local_version;
        standby.advance(chain.history().reached_at(source.moment(u64::MAX)));
        source.follow(standby, CreateLinkRequest { start_version, ..Default::default() }).await?;
        (self.source, self.standby) = (standby, source);
        self.report("a switch ends");
        self.await_writable().await
    }

    async fn abort_switch(&self) -> Result<()> {
        if self.freeze().await.is_ok() {
            sleep(random::millis(0..=2000)).await;
        }
        let switch_id = self.standby.resume().await?.switch_id;
        self.source.read_only_since.set(None);
        let request = ThawExportRequest { name: NAME.into(), switch_id };
        let thaw = async || call(self.source.rpc().thaw_export(request.clone())).await;
        self.source.context.eventually("the source opens again", thaw).await?;
        self.report("a switch is aborted");
        self.await_writable().await
    }

    async fn await_writable(&self) -> Result<()> {
        let client = self.source.cluster.client();
        let write = async || match self.chain.write(self.source.cluster, &client).await {
            Ok(outcome @ (Outcome::Refused | Outcome::Unknown)) => bail!("{outcome:?}"),
            checked => Ok(checked.map(drop)),
        };
        self.source.context.eventually("the source takes a write", write).await?
    }

    pub fn report(&self, event: &str) {
        journal::announce(format_args!("{event}; the source is {}", self.source.cluster.name));
        journal::reached(&format!("links: {event}"));
    }
}
