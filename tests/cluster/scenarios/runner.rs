//! Translates the steps of one scenario into calls of the client, and compares their results.

use super::file::{Action, Data, ErrorName, ExpectedChange, KeyCondition, Step};
use super::proxy::Proxy;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::{LocalBoxFuture, try_join_all};
use rangedb_client::{
    Change, ChangeKind, Changes, Client, Condition, Conditional, Entry, Error, IncrementOptions,
    IncrementRefusal, Isolation, Leadership, Lock, LockError, LockOptions, Operations, PutOptions,
    Query, RangeQuery, Row, TransactionOptions, TransactionScope, Version, WatchQuery,
};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;

/// For locks whose step sets no time to live. The client's default is short.
const LOCK_TTL: Duration = Duration::from_secs(600);

/// What a handle names.
enum Held {
    Lock(Lock),
    Leadership(Leadership),
}

impl Held {
    fn lock(&self) -> &Lock {
        match self {
            Self::Lock(lock) => lock,
            Self::Leadership(leadership) => leadership,
        }
    }

    async fn release(&self) -> Result<(), LockError> {
        match self {
            Self::Lock(lock) => lock.release().await,
            Self::Leadership(leadership) => leadership.resign().await,
        }
    }
}

pub struct Runner<'p> {
    client: Client,
    /// A client refuses the writes of `outside` steps in its own transactions.
    writer: Client,
    prefix: String,
    versions: RefCell<HashMap<String, Version>>,
    watches: RefCell<HashMap<String, Changes>>,
    locks: RefCell<HashMap<String, Rc<Held>>>,
    proxy: Option<&'p RefCell<Proxy>>,
    /// How many steps `meet` have begun.
    arrivals: watch::Sender<u64>,
}

impl<'p> Runner<'p> {
    pub fn new(
        client: Client,
        writer: Client,
        prefix: String,
        proxy: Option<&'p RefCell<Proxy>>,
    ) -> Self {
        let (versions, watches, locks) = Default::default();
        let arrivals = watch::Sender::new(0);
        Self { client, writer, prefix, versions, watches, locks, proxy, arrivals }
    }

    pub async fn run(&self, steps: &[Step]) -> Result<()> {
        self.run_steps(steps).await?;
        for held in self.locks.take().into_values() {
            held.release().await?;
        }
        Ok(())
    }

    /// The error of a step loses its type, so that the step around it cannot take it for the one that it expects.
    fn run_steps<'a>(&'a self, steps: &'a [Step]) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for (number, step) in steps.iter().enumerate() {
                let checked = self.check_outcome(step, self.call(step).await);
                let action = step.action;
                checked.map_err(|error| anyhow!("step {} ({action:?}): {error:#}", number + 1))?;
            }
            Ok(())
        })
    }

    fn check_outcome(&self, step: &Step, outcome: Result<Option<Version>>) -> Result<()> {
        let version = match (outcome, step.error) {
            (Ok(version), None) => version,
            (Ok(_), Some(expected)) => bail!("it succeeded, but should fail with {expected}"),
            (Err(error), expected) if expected.is_none() || name_of(&error) != expected => {
                return Err(error);
            }
            (Err(error), _) => {
                if let Some(Error::ConditionFailed { current }) = error.downcast_ref::<Error>() {
                    self.check_version(&step.version, current.as_ref().map(|it| it.version))?;
                }
                return Ok(());
            }
        };
        if let Some(name) = &step.save {
            let version = version.context("the step has no version")?;
            let mut versions = self.versions.borrow_mut();
            ensure!(versions.values().all(|it| *it < version), "{version} after {versions:?}");
            versions.insert(name.clone(), version);
        }
        Ok(())
    }

    /// Returns the version of the step, if it has one.
    async fn call(&self, step: &Step) -> Result<Option<Version>> {
        match step.action {
            Action::Batch if !step.conditions.is_empty() => {
                return self.conditional(step).await.map(Some);
            }
            Action::DeleteRange => return self.delete_range(step).await.map(Some),
            Action::Put | Action::Delete | Action::SetTtl | Action::Batch => {
                return self.write(step).await.map(Some);
            }
            Action::Lock | Action::TryLock | Action::Elect => return self.acquire(step).await,
            Action::Increment => self.increment(step).await?,
            Action::Get => self.get(step).await?,
            Action::GetMany => {
                let found = self.client.batch_get(self.keys(step)).await?;
                same(found.into_iter().map(|it| it.map(|it| it.value)).collect(), step.values())?;
            }
            Action::Query => self.select(step).await?,
            Action::Range => {
                let entries = self.client.range(self.query(step)?).await?.try_collect().await?;
                self.check_entries(step, entries)?;
            }
            Action::Count => same(self.client.count(self.query(step)?).await?, step.count)?,
            Action::Transact => self.transact(step).await?,
            Action::Watch => self.watch(step).await?,
            Action::Changes => self.changes(step).await?,
            Action::Leader => {
                let leader = self.client.elect(self.key(step, &step.name)).leader().await?;
                same(leader.map(|leader| leader.value), step.value())?;
            }
            Action::Release => self.held(&step.handle)?.release().await?,
            Action::Together => {
                try_join_all(step.branches.iter().map(|steps| self.run_steps(steps))).await?;
            }
            Action::Lose | Action::Lost => {
                self.proxy.context("the scenario is not lossy")?.borrow_mut().run(step)?;
            }
            Action::Outside | Action::Fail | Action::Meet => {
                bail!("it is only a step of transactions")
            }
        }
        Ok(None)
    }

    async fn write(&self, step: &Step) -> Result<Version> {
        let (client, key) = (&self.writer, self.key(step, &step.key));
        let condition = match &step.if_version {
            Some(name) => Some(Condition::VersionIs(self.version(name)?)),
            None => step.if_absent.then_some(Condition::Absent),
        };
        let ttl = step.ttl_ms.map(Duration::from_millis);
        let written = match (step.action, condition) {
            (Action::Delete, Some(condition)) => client.delete_if(key, condition).await,
            (Action::Delete, None) => client.delete(key).await,
            (Action::SetTtl, _) => match ttl {
                Some(ttl) => client.set_ttl(key, ttl).await,
                None => client.remove_ttl(key).await,
            },
            (Action::Batch, _) => {
                let writes = step.writes.iter().map(|(key, value)| {
                    (self.key(step, key), value.as_ref().map(|value| value.0.clone()))
                });
                client.batch(writes).await
            }
            _ => {
                let options = ttl.into_iter().fold(PutOptions::new(), PutOptions::ttl);
                let options = condition.into_iter().fold(options, PutOptions::condition);
                client.put_with(key, step.required_value()?, options).await
            }
        };
        Ok(written?)
    }

    async fn conditional(&self, step: &Step) -> Result<Version> {
        let full = |key: &Data| self.key(step, key);
        let writes = step.writes.iter().fold(Operations::new(), |all, (key, value)| match value {
            Some(value) => all.put(full(key), value.0.clone()),
            None => all.delete(full(key)),
        });
        let mut batch = Conditional::new().then(writes);
        for condition in &step.conditions {
            batch = match condition {
                KeyCondition::Version { key, version } => {
                    batch.version_is(full(key), self.version(version)?)
                }
                KeyCondition::Value { key, value } => batch.value_is(full(key), value.0.clone()),
                KeyCondition::Exists { key, exists: true } => batch.present(full(key)),
                KeyCondition::Exists { key, exists: false } => batch.absent(full(key)),
            };
        }
        let outcome = self.client.conditional(batch).await?;
        let version = outcome.succeeded.then_some(outcome.version);
        version.ok_or_else(|| anyhow::Error::msg(ErrorName::ConditionFailed))
    }

    async fn delete_range(&self, step: &Step) -> Result<Version> {
        Ok(match &step.prefix {
            Some(prefix) => self.writer.delete_prefix(self.key(step, prefix)).await?,
            None => {
                self.writer
                    .delete_range(self.key(step, &step.start), self.key(step, &step.end))
                    .await?
            }
        })
    }

    async fn get(&self, step: &Step) -> Result<()> {
        let key = self.key(step, &step.key);
        let found = match &step.at {
            Some(name) => self.client.get_at(key, self.version(name)?).await?,
            None => self.client.get(key).await?,
        };
        same(found.as_ref().map(|it| it.value.clone()), step.value())?;
        self.check_version(&step.version, found.as_ref().map(|it| it.version))?;
        let expires = found.is_some_and(|it| it.expires_in.is_some());
        same(expires, step.expires.unwrap_or(expires))
    }

    async fn select(&self, step: &Step) -> Result<()> {
        let query = Query::new(step.sql.replace("PREFIX/", &self.prefix));
        let query = step.parameters.iter().fold(query, Query::bind);
        let rows: Vec<Row> = self.client.query(query).await?.try_collect().await?;
        let rows: Result<Vec<serde_json::Value>, Error> = rows.iter().map(Row::parse).collect();
        same(&rows?, &step.rows)
    }

    async fn increment(&self, step: &Step) -> Result<()> {
        let ttl = step.ttl_ms.map(Duration::from_millis);
        let options = ttl.into_iter().fold(IncrementOptions::new(), IncrementOptions::ttl);
        let key = self.key(step, &step.key);
        let sum = self.client.increment_with(key, step.by.parse()?, options).await?.value;
        step.value().map_or(Ok(()), |expected| same(Bytes::from(sum.to_string()), expected))
    }

    async fn acquire(&self, step: &Step) -> Result<Option<Version>> {
        let (client, name) = (&self.client, self.key(step, &step.name));
        let [ttl, timeout] = [step.ttl_ms, step.timeout_ms].map(|ms| ms.map(Duration::from_millis));
        let options = LockOptions::new().ttl(ttl.unwrap_or(LOCK_TTL));
        let options = timeout.into_iter().fold(options, LockOptions::timeout);
        let held = match step.action {
            Action::Lock => Held::Lock(client.lock_with(name, options).await?),
            Action::TryLock => {
                let lock = client.try_lock_with(name, options).await?;
                same(lock.is_some(), step.acquired)?;
                let Some(lock) = lock else { return Ok(None) };
                Held::Lock(lock)
            }
            _ => {
                let election = client.elect(name);
                Held::Leadership(election.campaign_with(step.required_value()?, options).await?)
            }
        };
        let token = held.lock().token();
        self.locks.borrow_mut().insert(step.handle.clone(), Rc::new(held));
        Ok(Some(token))
    }

    async fn transact(&self, step: &Step) -> Result<()> {
        let isolation = match step.isolation.as_deref() {
            None | Some("serializable") => Isolation::Serializable,
            Some("snapshot") => Isolation::Snapshot,
            Some("read_committed") => Isolation::ReadCommitted,
            Some(other) => bail!("unknown isolation {other}"),
        };
        let runs = Cell::new(0);
        let run = |txn: TransactionScope| {
            let steps = step.runs.get(runs.replace(runs.get() + 1));
            async move {
                for step in steps.context("one run too many")? {
                    self.call_in(&txn, step).await?;
                }
                anyhow::Ok(())
            }
        };
        let options = TransactionOptions { isolation, ..TransactionOptions::default() };
        let outcome = match &step.guard {
            Some(handle) => self.held(handle)?.lock().transact(run).await,
            None => self.client.transact(options, run).await,
        };
        ensure!(runs.get() == step.runs.len(), "{} runs, and then {outcome:?}", runs.get());
        outcome
    }

    async fn call_in(&self, txn: &TransactionScope, step: &Step) -> Result<()> {
        let key = self.key(step, &step.key);
        match (step.action, step.ttl_ms.map(Duration::from_millis)) {
            (Action::Get, _) => same(txn.get(key).await?, step.value())?,
            (Action::GetMany, _) => same(txn.get_many(self.keys(step)).await?, step.values())?,
            (Action::Range, _) => self.check_entries(step, txn.range(self.query(step)?).await?)?,
            (Action::Put, Some(ttl)) => txn.put_with_ttl(key, step.required_value()?, ttl),
            (Action::Put, None) => txn.put(key, step.required_value()?),
            (Action::Delete, _) => txn.delete(key),
            (Action::Outside, _) => self.run_steps(&step.steps).await?,
            (Action::Meet, _) => {
                self.arrivals.send_modify(|count| *count += 1);
                self.arrivals.subscribe().wait_for(|count| *count >= step.count).await?;
            }
            (Action::Fail, _) => return Err(anyhow::Error::msg(ErrorName::Application)),
            (other, _) => bail!("{other:?} is no step of transactions"),
        }
        Ok(())
    }

    async fn watch(&self, step: &Step) -> Result<()> {
        let mut query = match &step.prefix {
            Some(prefix) => WatchQuery::prefix(self.key(step, prefix)),
            None => WatchQuery::key(self.key(step, &step.key)),
        };
        if let Some(names) = &step.kinds {
            query = query.kinds(names.iter().map(|name| kind(name)).collect::<Result<Vec<_>>>()?);
        }
        if let Some(name) = &step.after {
            query = query.after(self.version(name)?);
        }
        if step.previous {
            query = query.previous_values();
        }
        let changes = self.client.watch(query).await?;
        self.watches.borrow_mut().insert(step.handle.clone(), changes);
        Ok(())
    }

    async fn changes(&self, step: &Step) -> Result<()> {
        let mut changes =
            self.watches.borrow_mut().remove(&step.handle).context("no such watch")?;
        for expected in &step.changes {
            let change = changes.try_next().await?.context("the watch has ended")?;
            self.check_change(step, change, expected)?;
        }
        self.watches.borrow_mut().insert(step.handle.clone(), changes);
        Ok(())
    }

    fn check_change(&self, step: &Step, change: Change, expected: &ExpectedChange) -> Result<()> {
        same(change.kind, kind(&expected.kind)?)?;
        same(change.key, self.key(step, &expected.key))?;
        if let Some(value) = &expected.value {
            same(&change.value, &value.0)?;
        }
        if let Some(previous) = &expected.previous {
            same(change.previous.as_ref().map(|it| &it.value), previous.as_ref().map(|it| &it.0))?;
        }
        self.check_version(&expected.version, Some(change.version))
    }

    fn check_entries(&self, step: &Step, found: Vec<Entry>) -> Result<()> {
        let compared = |key: Bytes, value: Bytes| (key, (!step.keys_only).then_some(value));
        let found = found.into_iter().map(|entry| compared(entry.key, entry.value));
        let expected = step.entries.iter();
        let expected = expected.map(|(key, value)| compared(self.key(step, key), value.0.clone()));
        same(found.collect::<Vec<_>>(), expected.collect())
    }

    fn check_version(&self, name: &Option<String>, found: Option<Version>) -> Result<()> {
        name.as_ref().map_or(Ok(()), |name| same(found, Some(self.version(name)?)))
    }

    fn query(&self, step: &Step) -> Result<RangeQuery> {
        let query = match &step.prefix {
            Some(prefix) => RangeQuery::prefix(self.key(step, prefix)),
            None => RangeQuery::between(self.key(step, &step.start), self.key(step, &step.end)),
        };
        let query =
            step.after_key.iter().fold(query, |query, key| query.after(self.key(step, key)));
        let query = if step.reverse { query.reverse() } else { query };
        let query = if step.keys_only { query.keys_only() } else { query };
        let at = step.at.as_deref().map(|name| self.version(name)).transpose()?;
        Ok(at.into_iter().fold(query.limit(step.limit), RangeQuery::at))
    }

    fn keys(&self, step: &Step) -> Vec<Bytes> {
        step.keys.iter().map(|key| self.key(step, key)).collect()
    }

    fn key(&self, step: &Step, key: &Data) -> Bytes {
        let prefix = if step.absolute { "" } else { &self.prefix };
        [prefix.as_bytes(), &key.0[..]].concat().into()
    }

    fn version(&self, name: &str) -> Result<Version> {
        self.versions.borrow().get(name).copied().with_context(|| format!("no version {name}"))
    }

    fn held(&self, handle: &str) -> Result<Rc<Held>> {
        self.locks.borrow().get(handle).cloned().with_context(|| format!("no lock {handle}"))
    }
}

fn kind(name: &str) -> Result<ChangeKind> {
    Ok(match name {
        "put" => ChangeKind::Put,
        "delete" => ChangeKind::Delete,
        "expire" => ChangeKind::Expire,
        "delete_range" => ChangeKind::DeleteRange,
        other => bail!("unknown kind of change {other}"),
    })
}

fn same<T: Debug + PartialEq>(found: T, expected: T) -> Result<()> {
    ensure!(found == expected, "found {:.500}, not {:.500}", shown(&found), shown(&expected));
    Ok(())
}

fn shown(value: &impl Debug) -> String {
    format!("{value:?}")
}

fn name_of(error: &anyhow::Error) -> Option<ErrorName> {
    let database = match error.downcast_ref::<LockError>() {
        Some(LockError::Lost { .. }) => return Some(ErrorName::LockLost),
        Some(LockError::Timeout { .. }) => return Some(ErrorName::LockTimeout),
        Some(LockError::Database(error)) => Some(error),
        _ => error.downcast_ref::<Error>(),
    };
    match (database, database.and_then(Error::increment_refusal)) {
        (_, Some(IncrementRefusal::NotANumber)) => Some(ErrorName::NotANumber),
        (_, Some(IncrementRefusal::Overflow)) => Some(ErrorName::Overflow),
        (Some(Error::ConditionFailed { .. }), _) => Some(ErrorName::ConditionFailed),
        (Some(Error::Invalid { .. }), _) => Some(ErrorName::InvalidArgument),
        (Some(Error::Refused { .. }), _) => Some(ErrorName::PermissionDenied),
        _ => error.downcast_ref::<ErrorName>().copied(),
    }
}
