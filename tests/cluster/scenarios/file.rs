//! The format of the file of scenarios. Unknown steps, members and errors are refused.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::HashMap;
use std::fmt;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    pub name: String,
    #[serde(default)]
    pub lossy: bool,
    /// The clients that do not run it, with the reasons.
    #[serde(default)]
    pub except: HashMap<String, String>,
    pub steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Put,
    Delete,
    DeleteRange,
    SetTtl,
    Batch,
    Increment,
    Get,
    GetMany,
    Range,
    Count,
    Query,
    Transact,
    Watch,
    Changes,
    Lock,
    TryLock,
    Elect,
    Leader,
    Release,
    Together,
    Meet,
    Lose,
    Lost,
    Outside,
    #[default]
    Fail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorName {
    ConditionFailed,
    InvalidArgument,
    PermissionDenied,
    NotANumber,
    Overflow,
    LockTimeout,
    LockLost,
    Application,
}

impl fmt::Display for ErrorName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The members of all kinds of steps.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Step {
    #[serde(rename = "do")]
    pub action: Action,
    pub error: Option<ErrorName>,
    pub save: Option<String>,
    pub absolute: bool,

    pub key: Data,
    pub name: Data,
    pub prefix: Option<Data>,
    pub start: Data,
    pub end: Data,
    pub value: Option<Data>,
    pub writes: Vec<(Data, Option<Data>)>,
    pub conditions: Vec<KeyCondition>,
    pub keys: Vec<Data>,
    pub at: Option<String>,
    pub sql: String,
    pub parameters: Vec<serde_json::Value>,
    pub kinds: Option<Vec<String>>,
    pub by: String,
    pub ttl_ms: Option<u64>,
    pub timeout_ms: Option<u64>,
    pub if_absent: bool,
    pub if_version: Option<String>,
    pub limit: u32,
    pub reverse: bool,
    pub after_key: Option<Data>,
    pub keys_only: bool,
    pub after: Option<String>,
    pub previous: bool,
    pub isolation: Option<String>,
    pub handle: String,
    pub guard: Option<String>,
    pub answers: u32,
    pub requests: u32,
    pub of: Option<String>,
    pub shared: Vec<String>,

    pub runs: Vec<Vec<Step>>,
    pub branches: Vec<Vec<Step>>,
    pub steps: Vec<Step>,

    pub version: Option<String>,
    pub expires: Option<bool>,
    pub entries: Vec<(Data, Data)>,
    pub values: Vec<Option<Data>>,
    pub rows: Vec<serde_json::Value>,
    pub count: u64,
    pub changes: Vec<ExpectedChange>,
    pub acquired: bool,
}

impl Step {
    pub fn value(&self) -> Option<Bytes> {
        self.value.as_ref().map(|value| value.0.clone())
    }

    pub fn values(&self) -> Vec<Option<Bytes>> {
        self.values.iter().map(|value| value.as_ref().map(|value| value.0.clone())).collect()
    }

    pub fn required_value(&self) -> Result<Bytes> {
        self.value().context("the step has no value")
    }
}

#[derive(Debug, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum KeyCondition {
    Version { key: Data, version: String },
    Value { key: Data, value: Data },
    Exists { key: Data, exists: bool },
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExpectedChange {
    pub kind: String,
    pub key: Data,
    pub value: Option<Data>,
    pub version: Option<String>,
    /// `Some(None)`: the key did not exist before.
    #[serde(default, deserialize_with = "present")]
    pub previous: Option<Option<Data>>,
}

fn present<'a, D: Deserializer<'a>>(member: D) -> Result<Option<Option<Data>>, D::Error> {
    Option::deserialize(member).map(Some)
}

#[derive(Debug, Default, Deserialize)]
#[serde(try_from = "DataForm")]
pub struct Data(pub Bytes);

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum DataForm {
    Text(String),
    Hex { hex: String, times: Option<usize> },
}

impl TryFrom<DataForm> for Data {
    type Error = anyhow::Error;

    fn try_from(form: DataForm) -> Result<Self> {
        let (hex, times) = match form {
            DataForm::Text(text) => return Ok(Self(text.into())),
            DataForm::Hex { hex, times } => (hex, times.unwrap_or(1)),
        };
        let mut bytes = Vec::new();
        for at in (0..hex.len()).step_by(2) {
            bytes.push(u8::from_str_radix(hex.get(at..at + 2).context("half a byte")?, 16)?);
        }
        Ok(Self(bytes.repeat(times).into()))
    }
}
