//! Transactions of several calls, which may each go to another gateway.

use super::handle::Handle;
use super::history::Recorder;
use super::table::{Kind, ZONES, below};
use crate::excuses::{calls_may_fail, is_excused, is_refusal, is_unknown};
use crate::workloads::callers::{Callers, Outcome};
use crate::{journal, pace};
use anyhow::{Result, bail};
use rangedb_checkers::isolation::{Key, Op};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{self, BeginAgainRequest, ReadSpan};
use rangedb_client::{
    Client, Error, Isolation, SavedTransaction, Transaction, TransactionOptions, Version,
};
use rangedb_sim_world::random;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// An error of the client means that the transaction was not committed.
pub async fn run(
    recorder: &Recorder<'_>,
    callers: &Callers,
    client: &Client,
    is_pessimistic: bool,
) -> Result<()> {
    let mut options =
        TransactionOptions { isolation: recorder.table.isolation, ..Default::default() };
    if pace::is_stress() {
        options.timeout = random::millis(2000..=5000);
    }
    let handle = if is_pessimistic {
        Handle::Pessimistic(client.begin_pessimistic(options).await?)
    } else if pace::rarely(10)
        && let Some(txn) = begin_reserved(recorder, client).await
    {
        Handle::Optimistic(txn)
    } else {
        Handle::Optimistic(client.begin(options).await?)
    };
    let (only_zone, roams) = (random::one_in(4).then(|| below(ZONES)), random::one_in(3));
    let mut attempt = Attempt { recorder, callers, handle, only_zone, roams };
    let prepared = attempt.prepare().await;
    if prepared.is_ok() && !random::one_in(25) {
        return attempt.commit().await;
    }
    recorder.end(Outcome::Refused);
    if prepared.is_ok() && pace::rarely(5) {
        journal::reached("transactions: abandoned before the commit");
        return Ok(());
    }
    prepared.and(roll_back(attempt.handle).await.map_err(Into::into))
}

/// A resumed transaction cannot know that no other copy has sent a Commit. It must still have no effect.
async fn roll_back(handle: Handle) -> Result<(), Error> {
    handle.roll_back().await.or_else(|error| if is_unknown(&error) { Ok(()) } else { Err(error) })
}

/// Begins as a transaction that has lost three conflicts. Without a Commit, the reservation is that of a holder that has died.
async fn begin_reserved(recorder: &Recorder<'_>, client: &Client) -> Option<Transaction> {
    let (table, isolation) = (recorder.table, recorder.table.isolation);
    let level = match isolation {
        Isolation::ReadCommitted => proto::Isolation::ReadCommitted,
        Isolation::Snapshot => proto::Isolation::Snapshot,
        Isolation::Serializable => proto::Isolation::Serializable,
    };
    let spans = [below(ZONES), below(ZONES)].map(|zone| {
        let span = Kind::Register.span(zone);
        ReadSpan { start: table.name(span.start).into(), end: table.name(span.end).into() }
    });
    let request = BeginAgainRequest {
        isolation: level.into(),
        lost_attempts: 3,
        reserve: spans.into(),
        timeout_ms: 5000,
    };
    let mut rpc = TransactionsClient::new(client.channel());
    let begun = match timeout(client.options().timeout, rpc.begin_again(request)).await {
        Ok(Ok(begun)) => begun.into_inner(),
        Ok(Err(status)) if is_excused(&status) => return None,
        Err(_) if calls_may_fail() => return None,
        failure => recorder.fail(format_args!("BeginAgain ended with {failure:?}")),
    };
    let (token, id) = (begun.token, Version(begun.id));
    Some(client.resume(SavedTransaction { token, id, isolation, ..Default::default() }))
}

/// Reads two keys, writes one, and commits without a pause. Several of these at once check their reads while the others
/// have only intents.
pub async fn race(recorder: &Recorder<'_>, callers: &Callers, client: &Client) -> Result<()> {
    let options = TransactionOptions { isolation: recorder.table.isolation, ..Default::default() };
    let handle = Handle::Optimistic(client.begin(options).await?);
    let mut attempt = Attempt { recorder, callers, handle, only_zone: None, roams: false };
    attempt.provoke_write_skew().await?;
    attempt.write_receipts().await?;
    attempt.commit().await
}

/// Locks a few keys in one call, and commits. Several of these at once wait for each other, and unlock later keys.
pub async fn race_for_locks(
    recorder: &Recorder<'_>,
    callers: &Callers,
    client: &Client,
) -> Result<()> {
    let options =
        TransactionOptions { isolation: recorder.table.isolation, timeout: Duration::from_secs(5) };
    let handle = Handle::Pessimistic(client.begin_pessimistic(options).await?);
    let mut attempt = Attempt { recorder, callers, handle, only_zone: None, roams: false };
    attempt.lock_and_write().await?;
    attempt.write_receipts().await?;
    attempt.commit().await
}

struct Attempt<'a> {
    recorder: &'a Recorder<'a>,
    callers: &'a Callers,
    handle: Handle,
    only_zone: Option<u32>,
    /// Each call goes through another client.
    roams: bool,
}

impl Attempt<'_> {
    async fn prepare(&mut self) -> Result<()> {
        if matches!(self.handle, Handle::Pessimistic(_)) && random::one_in(4) {
            self.lock_and_write().await?;
        }
        match random::below(6) {
            0 => self.provoke_write_skew().await?,
            1 => self.provoke_phantom().await?,
            _ => {
                for _ in 0..random::number(2..=3) {
                    self.step().await?;
                }
            }
        }
        self.write_receipts().await?;
        // Leaders and bounds get the time to change between the locks and the commit.
        if pace::rarely(8) {
            sleep(random::millis(0..=*random::pick(&[300, 2000]))).await;
        }
        Ok(())
    }

    /// Locks and reads registers of several zones in one call, and writes some of them.
    async fn lock_and_write(&mut self) -> Result<()> {
        let table = self.recorder.table;
        let keys = [(); 3].map(|()| Kind::Register.key(self.zone(), below(2)));
        let Handle::Pessimistic(txn) = self.handle() else { bail!("it cannot lock") };
        let values = txn.get_many_for_update(keys.map(|key| table.name(key))).await?;
        for (key, value) in keys.into_iter().zip(values) {
            journal::checked(1);
            self.recorder.read(key, value.as_deref())?;
        }
        self.write(keys[0]).await?;
        self.write(keys[1]).await
    }

    async fn write_receipts(&mut self) -> Result<()> {
        for receipt in self.recorder.receipts() {
            self.handle().put(receipt).await?;
        }
        Ok(())
    }

    async fn provoke_write_skew(&mut self) -> Result<()> {
        let pair =
            [Kind::Register.key(1, 0), Kind::Register.key(self.only_zone.map_or(2, |_| 1), 1)];
        for key in pair {
            self.read(key, false).await?;
        }
        self.write(*random::pick(&pair)).await
    }

    /// Reads a block, and fills a free slot of it or of another zone's block.
    async fn provoke_phantom(&mut self) -> Result<()> {
        let taken = self.read_span(self.recorder.table.block(self.zone() % 2)).await?;
        let block = self.recorder.table.block(self.zone() % 2);
        let slots = (block.start.0..block.end.0).map(Key);
        let free: Vec<_> = slots.filter(|slot| !taken.contains(slot)).collect();
        if free.is_empty() { Ok(()) } else { self.write(*random::pick(&free)).await }
    }

    async fn step(&mut self) -> Result<()> {
        let (table, zone) = (self.recorder.table, self.zone());
        let (list, register) = (table.pick_list(zone), table.pick_register(zone));
        match random::below(9) {
            0..4 => self.append(list).await,
            4 => self.read(*random::pick(&[list, register]), random::one_in(4)).await.map(drop),
            5 => self.read_span(Kind::Register.span(zone)).await.map(drop),
            6 => self.write(register).await,
            _ => {
                self.read(register, random::one_in(2)).await?;
                self.write(register).await
            }
        }
    }

    fn zone(&self) -> u32 {
        self.only_zone.unwrap_or_else(|| below(ZONES))
    }

    fn handle(&mut self) -> &Handle {
        if self.roams {
            self.change_client();
        }
        &self.handle
    }

    fn change_client(&mut self) {
        self.handle = Handle::resume(self.callers.any_client(), self.handle.save());
    }

    async fn read(&mut self, key: Key, locks: bool) -> Result<String> {
        let name = self.recorder.table.name(key);
        let value = self.handle().get(name, locks).await?;
        journal::checked(1);
        self.recorder.read(key, value.as_deref())?;
        Ok(String::from_utf8(value.unwrap_or_default().into())?)
    }

    async fn read_span(&mut self, span: Range<Key>) -> Result<Vec<Key>> {
        let query = self.recorder.table.query(&span);
        let entries = self.handle().range(query).await?;
        journal::checked(1);
        self.recorder.read_span(span, entries.into_iter().map(|entry| (entry.key, entry.value)))
    }

    async fn write(&mut self, key: Key) -> Result<()> {
        let write = self.recorder.write(key);
        Ok(self.handle().put(write).await?)
    }

    async fn append(&mut self, key: Key) -> Result<()> {
        let list = self.read(key, random::one_in(2)).await?;
        let (name, element) = (self.recorder.table.name(key), self.recorder.table.new_value());
        self.recorder.push(Op::Append { key, element });
        Ok(self.handle().put((name, format!("{list} {element}"))).await?)
    }

    async fn commit(mut self) -> Result<()> {
        // The routes of another gateway may name a leader that has not seen the locks.
        if self.roams || random::one_in(2) {
            self.change_client();
        }
        let Self { recorder, callers, handle, .. } = self;
        let saved = handle.save();
        recorder.note(format_args!(
            "commits as {}, pessimistic: {}",
            saved.id,
            saved.locks.is_some()
        ));
        let patience = if pace::rarely(10) { random::millis(0..=10) } else { Duration::MAX };
        let outcome = match timeout(patience, handle.commit()).await {
            Ok(Ok(version)) => Outcome::Applied(version),
            Ok(Err(error)) if is_unknown(&error) => Outcome::Unknown,
            Err(_) => Outcome::Unknown,
            Ok(Err(error @ Error::Conflict { .. })) => return Err(error.into()),
            Ok(Err(error)) => {
                let rolled_back = roll_back(Handle::resume(callers.any_client(), saved)).await;
                return Err(rolled_back.err().filter(|it| !is_refusal(it)).unwrap_or(error).into());
            }
        };
        recorder.end(outcome);
        match (outcome, random::one_in(5)) {
            _ if saved.writes.is_empty() => {}
            (Outcome::Unknown, true) => journal::reached("transactions: abandoned in the commit"),
            (Outcome::Unknown, false) | (_, true) => {
                recorder.end(repeat_commit(callers, saved).await?)
            }
            _ => {}
        }
        Ok(())
    }
}

/// Two Commits that run at the same time may refuse each other, so only the status is final after an error.
async fn repeat_commit(callers: &Callers, saved: SavedTransaction) -> Result<Outcome> {
    let first_locked = saved.locks.as_ref().and_then(|locks| locks.primary_key.clone());
    let (id, key) = (saved.id, first_locked.unwrap_or_else(|| saved.writes[0].0.clone()));
    sleep(random::millis(0..=*random::pick(&[0, 2000]))).await;
    journal::reached("transactions: a commit was repeated");
    match Handle::resume(callers.any_client(), saved).commit().await {
        Ok(version) => Ok(Outcome::Applied(version)),
        Err(error) if is_refusal(&error) || matches!(error, Error::TransactionUnknown { .. }) => {
            callers.ask_outcome("", &Error::TransactionUnknown { id, key }).await
        }
        Err(error) => bail!("a repeated commit failed with {error:?}"),
    }
}
