//! The loop: read the state, plan, write the status, make one step.
//!
//! Invariant: the status is written before each step, on the condition that the resource is unchanged, so no step is
//! made for a resource that was changed during the round. What the loop remembers affects only events and pauses.

use crate::action::{Action, Step};
use crate::driver::Driver;
use crate::kubernetes::{Error, Kind};
use crate::plan::plan;
use crate::status::{self, Event};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Pauses between rounds: while the operator waits for the cluster, before it repeats a step, and with nothing to do.
/// A change of the resource ends a pause.
const WAITING: Duration = Duration::from_secs(1);
const REPEATING: Duration = Duration::from_secs(3);
const IDLE: Duration = Duration::from_secs(10);
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Reconciler {
    driver: Driver,
    /// The name of the resource.
    name: String,
    generation: Value,
    /// The actions of the last round, and why they have failed.
    last: Vec<(Action, Option<String>)>,
}

impl Reconciler {
    pub const fn new(driver: Driver, name: String) -> Self {
        Self { driver, name, generation: Value::Null, last: Vec::new() }
    }

    /// Never returns. It may be dropped at any moment.
    pub async fn run(mut self) {
        loop {
            let round = timeout(ROUND_TIMEOUT, self.run_round()).await;
            let pause =
                match round.unwrap_or_else(|_| Err(Error::Failed("it took too long".into()))) {
                    Ok(pause) => pause,
                    Err(Error::Conflict(_)) => WAITING,
                    Err(error) => {
                        tracing::warn!(cluster = self.name, %error, "a round has failed");
                        REPEATING
                    }
                };
            let _ = timeout(pause, self.await_change(Instant::now() + pause)).await;
        }
    }

    async fn await_change(&self, until: Instant) {
        while Instant::now() < until {
            sleep(WAITING).await;
            let resource = self.driver.kubernetes.get(Kind::Cluster, &self.name).await;
            if resource.is_ok_and(|it| it["metadata"]["generation"] != self.generation) {
                return;
            }
        }
    }

    /// Returns the pause before the next round.
    async fn run_round(&mut self) -> Result<Duration, Error> {
        let mut resource = self.driver.kubernetes.get(Kind::Cluster, &self.name).await?;
        self.generation = resource["metadata"]["generation"].clone();
        if resource.is_null() || !resource["metadata"]["deletionTimestamp"].is_null() {
            tracing::info!(cluster = self.name, "waiting for the resource");
            return Ok(IDLE);
        }
        let state = self.driver.observe(&resource).await?;
        let plan = plan(&state);
        let mut repeated = std::mem::take(&mut self.last);
        // The message of a step may change in every round, for example with the age of a heartbeat.
        repeated.retain(|(action, _)| plan.steps.iter().any(|it| it.action == *action));
        let now = format!("{:.0}", Timestamp::now());
        let failure = plan.steps.iter().find_map(|step| {
            let (_, why) = repeated.iter().find(|(action, _)| *action == step.action)?;
            why.as_deref().map(|why| event_of(step, Some(why)).message)
        });
        let status = status::status(&state, &plan, failure.as_deref(), &now);
        if status != state.status || !plan.steps.is_empty() {
            resource["status"] = json!(status);
            self.driver.kubernetes.replace_status(&self.name, &resource).await?;
        }
        let mut events = status::events(&state.status, &status);
        let pause = match plan.steps.len() {
            0 if plan.blockers.is_empty() => IDLE,
            0 => WAITING,
            count if count == repeated.len() => REPEATING,
            _ => Duration::ZERO,
        };
        for step in plan.steps {
            let failure = match self.driver.execute(&resource, &state, &step.action).await {
                Ok(()) | Err(Error::Conflict(_)) => None,
                Err(error) => Some(error.to_string()),
            };
            let event = event_of(&step, failure.as_deref());
            let result = (step.action, failure);
            if !repeated.contains(&result) {
                events.push(event);
            }
            self.last.push(result);
        }
        for event in &events {
            self.driver.publish(&resource, event, &now).await;
        }
        Ok(pause)
    }
}

fn event_of(step: &Step, failure: Option<&str>) -> Event {
    let Step { reason, message, .. } = step;
    Event {
        is_warning: failure.is_some(),
        reason: (*reason).to_owned(),
        message: failure.map_or_else(|| message.clone(), |why| format!("cannot {message}: {why}")),
    }
}
