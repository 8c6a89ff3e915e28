//! Puts and deletes in all their forms.

use super::history::{Freshness, Key, Number, Write};
use super::reads::Request;
use super::recorder::{Recorder, value};
use crate::excuses::is_unanswered;
use crate::journal;
use crate::workloads::callers::{Caller, Callers, Outcome};
use anyhow::{Result, ensure};
use rangedb_client::proto::{DeleteRequest, PutRequest};
use rangedb_client::{Client, Condition, Error, PutOptions, Value, Version, WriteId};
use rangedb_sim_world::random;
use tokio::time::sleep;

/// Lower keys are never deleted, so no delete of unknown outcome excuses their loss.
const FIRST_DELETED: Key = 1;

pub async fn write(recorder: &Recorder, callers: &Callers, caller: &Caller) {
    send(recorder, callers, caller, choose(recorder)).await;
}

pub async fn send(recorder: &Recorder, callers: &Callers, caller: &Caller, write: Write) {
    let number = recorder.begin(None, Some(write.clone()));
    recorder.note(number, format_args!("client {} begins {write:?}", caller.number));
    let call = Call { recorder, callers, caller, number, key: write.keys.start, write };
    if let Err(error) = call.run().await {
        recorder.fail(&[call.key], format_args!("#{number}: {error:#}"));
    }
}

fn choose(recorder: &Recorder) -> Write {
    let is_cold = random::one_in(12);
    let key = if is_cold { recorder.cold_key() } else { recorder.pick_key() };
    let is_delete = key >= FIRST_DELETED && random::one_in(if is_cold { 2 } else { 4 });
    if is_delete && random::one_in(6) {
        return Write { keys: key..recorder.keys.min(key + 2), is_delete, condition: None };
    }
    let condition = random::one_in(3).then(|| recorder.choose_condition(key));
    Write { keys: key..key + 1, is_delete, condition }
}

struct Call<'a> {
    recorder: &'a Recorder,
    callers: &'a Callers,
    caller: &'a Caller,
    number: Number,
    key: Key,
    write: Write,
}

impl Call<'_> {
    async fn run(&self) -> Result<()> {
        let id = WriteId::new(self.caller.client.seen_version());
        let may_name_id =
            self.write.keys.len() == 1 && !id.seen.is_zero() && self.caller.pipeline_percent < 100;
        if may_name_id && random::one_in(30) {
            return self.arrive_after_fence(id).await;
        }
        let outcome = if !may_name_id || !random::one_in(20) {
            self.send_once().await?
        } else if let Some(version) = self.send_twice(id).await? {
            Outcome::Applied(version)
        } else {
            self.callers.ask_outcome(&self.name(), &Error::OutcomeUnknown { id }).await?
        };
        self.recorder.end_write(self.number, outcome)?;
        // The leader may not have applied the write yet, and other gateways may know another leader.
        if matches!(outcome, Outcome::Applied(_)) && random::one_in(2) {
            Request::latest(vec![self.key]).run(self.recorder, self.callers.any()).await;
        }
        Ok(())
    }

    fn name(&self) -> String {
        self.recorder.name(self.key)
    }

    async fn send_once(&self) -> Result<Outcome> {
        match self.send().await.inspect(|_| self.join_session()) {
            Ok(version) => Ok(Outcome::Applied(version)),
            Err(Error::ConditionFailed { current }) => {
                self.record_failed_condition(current).map(|()| Outcome::Refused)
            }
            Err(error) => {
                self.recorder.note(self.number, &error);
                self.callers.outcome_after(&self.name(), error).await
            }
        }
    }

    /// The network holds the write back until its caller has asked for the outcome. Its range may have changed since.
    async fn arrive_after_fence(&self, id: WriteId) -> Result<()> {
        self.recorder.end_write(self.number, Outcome::Refused)?;
        let found = match self.caller.client.commit_status(self.name(), id).await {
            Err(error) if is_unanswered(&error, id.seen) => return Ok(()),
            found => found?,
        };
        ensure!(found.is_none(), "a write that was not sent is committed at {found:?}");
        sleep(random::millis(0..=1500)).await;
        let applied = self.send_twice(id).await?;
        ensure!(applied.is_none(), "a write was fenced, and then applied at {applied:?}");
        journal::reached("keys: a write arrived after its fence");
        Ok(())
    }

    /// Only answers that the caller's own client has received belong to its session.
    fn join_session(&self) {
        let mut history = self.recorder.history.borrow_mut();
        history.operations[self.number].session = Some(self.caller.number);
    }

    async fn send(&self) -> Result<Version, Error> {
        let Write { keys, is_delete, condition } = self.write.clone();
        let (client, key, value) = (&self.caller.client, self.name(), value(self.key, self.number));
        let options = condition.into_iter().fold(PutOptions::new(), PutOptions::condition);
        match (is_delete, condition, self.caller.maybe_pipeline()) {
            (false, _, Some(pipeline)) => pipeline.put_with(key, value, options).await,
            (false, _, None) => client.put_with(key, value, options).await,
            _ if keys.len() > 1 => client.delete_range(key, self.recorder.name(keys.end)).await,
            (true, Some(condition), _) => client.delete_if(key, condition).await,
            (true, None, Some(pipeline)) => pipeline.delete(key).await,
            (true, None, None) => client.delete(key).await,
        }
    }

    async fn send_twice(&self, id: WriteId) -> Result<Option<Version>> {
        let send = async |client: &Client, context| {
            let (key, context) = (self.name().into(), Some(context));
            let (mut rpc, condition) = (client.key_value(), self.write.condition.map(Into::into));
            if self.write.is_delete {
                let answer = rpc.delete(DeleteRequest { key, condition, context }).await;
                return answer.map(|answer| answer.map(|it| Version(it.version)));
            }
            let value = value(self.key, self.number);
            let request = PutRequest { key, value, condition, context, ..Default::default() };
            rpc.put(request).await.map(|answer| answer.map(|it| Version(it.version)))
        };
        self.recorder.note(self.number, "is sent twice");
        self.callers.write_twice(id, send).await
    }

    fn record_failed_condition(&self, current: Option<Value>) -> Result<()> {
        let state =
            current.as_ref().map_or(Condition::Absent, |it| Condition::VersionIs(it.version));
        // The client reads a large value after the refusal, when it may be deleted.
        let may_have_changed = || current.is_none() && self.recorder.had_large_value(self.key);
        let is_justified = self.write.condition.is_some_and(|it| it != state || may_have_changed());
        ensure!(is_justified, "a condition failed although it held: {state:?}");
        journal::reached("keys: a condition failed");
        self.join_session();
        self.recorder.end_read(self.number, Freshness::Latest, [(self.key, current)], None)
    }
}
