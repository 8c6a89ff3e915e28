//! Transactions of `transact`, which begin with their first read. Each run is a transaction of the history.

use super::history::{History, Recorder};
use super::record_failure;
use super::table::{Kind, ZONES, below};
use crate::workloads::callers::{Caller, Callers, Outcome};
use crate::{journal, pace};
use anyhow::{Result, bail, ensure};
use futures::future::try_join_all;
use rangedb_client::{Error, Isolation, TransactionOptions, TransactionScope};
use rangedb_sim_world::random;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The second run carries a retry token. Later ones would reserve their keys, and keep other callers waiting.
const RUNS_MAX: usize = 2;

pub async fn run(history: &History, callers: &Callers, caller: &Caller) {
    let mut options =
        TransactionOptions { isolation: history.table.isolation, ..Default::default() };
    if pace::is_stress() {
        options.timeout = random::millis(2000..=5000);
    }
    let (runs, newest) = (Cell::new(0), RefCell::new(None::<Rc<Recorder<'_>>>));
    let committed = caller.client.transact(options, |txn| {
        let recorder = Rc::new(history.begin(caller.number));
        if let Some(lost) = newest.replace(Some(Rc::clone(&recorder))) {
            lost.end(Outcome::Refused);
        }
        let may_run = runs.replace(runs.get() + 1) < RUNS_MAX;
        async move {
            ensure!(may_run, Error::Conflict { message: "every run was lost".to_owned() });
            read_and_write(&recorder, &txn).await
        }
    });
    let committed = committed.await;
    let recorder = newest.take().expect("`transact` runs its closure");
    match outcome_of(committed, callers).await {
        Ok(outcome) => recorder.end(outcome),
        Err(error) => record_failure(&recorder, &error),
    }
}

/// Returns what names the transaction in a question about its outcome.
async fn read_and_write(recorder: &Recorder<'_>, txn: &TransactionScope) -> Result<Error> {
    let table = recorder.table;
    let pair = [0, 1].map(|number| Kind::Register.key(below(ZONES), number));
    let names = pair.map(|key| table.name(key));
    if random::one_in(4) {
        let span = Kind::Register.span(below(ZONES));
        let entries = txn.range(table.query(&span).limit(100)).await?;
        recorder.read_span(span, entries.into_iter().map(|entry| (entry.key, entry.value)))?;
    }
    // Concurrent reads without a snapshot have no order that the history could record.
    let values = if table.isolation == Isolation::ReadCommitted || random::one_in(2) {
        txn.get_many(names).await?
    } else {
        try_join_all(names.map(|name| txn.get(name))).await?
    };
    for (key, value) in pair.into_iter().zip(values) {
        journal::checked(1);
        recorder.read(key, value.as_deref())?;
    }
    let mut writes = vec![recorder.write(*random::pick(&pair))];
    writes.extend(recorder.receipts());
    writes.sort();
    let key = writes[0].0.clone().into();
    writes.into_iter().for_each(|(key, value)| txn.put(key, value));
    Ok(Error::TransactionUnknown { id: txn.id().await?, key })
}

/// `transact` returns no version, so a commit that has succeeded is asked for its outcome too.
async fn outcome_of(committed: Result<Error>, callers: &Callers) -> Result<Outcome> {
    let error = match committed {
        Ok(transaction) => match callers.ask_outcome("", &transaction).await? {
            Outcome::Refused => bail!("its commit has succeeded, but its status denies that"),
            outcome => return Ok(outcome),
        },
        Err(error) => error,
    };
    match error.downcast_ref::<Error>() {
        Some(unknown @ Error::TransactionUnknown { .. }) => {
            callers.outcome_after("", unknown.clone()).await
        }
        _ => Err(error),
    }
}
