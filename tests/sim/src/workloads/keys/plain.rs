//! Plain puts and gets under the checker of keys, for scenarios that choose the client and the time of each call.

use super::history::{Key, Write};
use super::reads::Request;
use super::recorder::{Recorder, name_in, value};
use crate::excuses::is_refusal;
use crate::workloads::callers::{Caller, Outcome};
use rangedb_client::{Client, RetryAdvice};

pub struct CheckedKeys(Recorder);

impl CheckedKeys {
    pub fn new(keys: usize) -> Self {
        Self(Recorder::new("keys", keys))
    }

    /// The names sort like the keys.
    pub fn name(key: Key) -> String {
        name_in("keys", key)
    }

    /// True if the put was acknowledged.
    pub async fn put(&self, client: &Client, key: Key) -> bool {
        let write = Write { keys: key..key + 1, is_delete: false, condition: None };
        let number = self.0.begin(None, Some(write));
        self.0.note(number, format_args!("begins at {}", client.endpoint()));
        let answer = client.put(self.0.name(key), value(key, number)).await;
        let outcome = match answer.inspect_err(|error| self.0.note(number, error)) {
            Ok(version) => Outcome::Applied(version),
            Err(error) if error.retry_advice() == RetryAdvice::OutcomeUnknown => Outcome::Unknown,
            Err(error) if is_refusal(&error) => Outcome::Refused,
            Err(error) => self.0.fail(&[key], format_args!("#{number} failed with {error:?}")),
        };
        if let Err(error) = self.0.end_write(number, outcome) {
            self.0.fail(&[key], format_args!("#{number}: {error:#}"));
        }
        matches!(outcome, Outcome::Applied(_))
    }

    /// True if the get was answered.
    pub async fn get(&self, client: &Client, key: Key) -> bool {
        Request::latest(vec![key]).run(&self.0, &Caller::new(0, client.clone())).await
    }

    /// Ends the run unless all calls so far are linearizable.
    pub fn check(&self) {
        self.0.check();
    }
}
