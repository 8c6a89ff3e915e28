//! The records of the jobs that placement stores and gateways execute, and the rules for changing them. Pure.

pub mod backup;
pub mod claims;
pub mod lease;
pub mod links;

/// Lets other crates parse the JSON of a record with a decoder that is compiled once, here.
macro_rules! from_json {
    ($($record:ty),+) => {$(
        impl std::str::FromStr for $record {
            type Err = serde_json::Error;

            fn from_str(json: &str) -> Result<Self, Self::Err> {
                serde_json::from_str(json)
            }
        }
    )+};
}

from_json!(backup::Job, links::Link, links::Export, links::Credentials);
