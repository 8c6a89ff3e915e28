//! Parses the flags of the real programs for the test programs.

use anyhow::{Context as _, Result, bail};
use rangedb_service::settings;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::PathBuf;

/// Returns the settings for these arguments; each flag has a value.
pub fn settings<T: Default + Serialize + DeserializeOwned>(arguments: &[String]) -> Result<T> {
    let (mut config, mut given) = (None, serde_json::Map::new());
    for pair in arguments.chunks(2) {
        let [flag, value] = pair else { bail!("{pair:?} has no value") };
        let name = flag.strip_prefix("--").with_context(|| format!("`{flag}` is not a flag"))?;
        match name {
            "config" => config = Some(PathBuf::from(value)),
            "log-format" => {
                given.insert("log".to_owned(), serde_json::json!({ "format": value }));
            }
            name => {
                let number = value.parse::<u64>().ok().map(serde_json::Value::from);
                let value = number.unwrap_or_else(|| value.clone().into());
                given.insert(name.replace('-', "_"), value);
            }
        }
    }
    Ok(settings::load(config.as_deref(), &given)?)
}
