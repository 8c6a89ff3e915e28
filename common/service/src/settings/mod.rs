//! Settings from defaults, a file, the environment and flags.
//!
//! Invariants:
//! * Later sources override earlier ones key by key: defaults, file, environment, flags.
//! * Unknown keys in a file or in flags are refused. Unknown environment variables are only logged by
//!   [`log_unknown_variables`], because other programs may set them, unless ignoring one would put data at risk.
//!
//! A settings struct derives `Serialize`, `Deserialize` and `Default`. At every level it has the attribute
//! `#[serde(default, deny_unknown_fields)]`.

mod environment;
mod error;
mod file;
mod sources;
mod units;

pub use environment::UnknownVariable;
pub use error::SettingsError;
pub use units::{Bytes, Period, UnitError, comma_list};

use figment::Figment;
use figment::providers::Serialized;
use figment::value::{Dict, Value};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;

/// The prefix of all environment variables that are settings; `__` separates levels.
pub const ENVIRONMENT_PREFIX: &str = "RANGEDB_";

/// Loads the settings of a component.
///
/// `flag_overrides` contains the values from the command line: a struct or map with the shape of `T`, in which `None`
/// and empty lists mean "not given".
///
/// An error is one line that names the source, the key and the accepted values.
pub fn load<T>(
    config_file: Option<&Path>,
    flag_overrides: impl Serialize,
) -> Result<T, SettingsError>
where
    T: Default + Serialize + DeserializeOwned,
{
    load_from(config_file, variables(), flag_overrides)
}

/// The environment of the process. Variables that are not valid Unicode are skipped; they cannot be settings.
fn variables() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Logs the variables that look like settings of `T` but are not. Call it after logging is set up.
pub fn log_unknown_variables<T: Default + Serialize>() {
    for UnknownVariable { name, nearest } in unknown_variables::<T>(variables()) {
        tracing::warn!(name, nearest, "ignored an environment variable that is not a setting");
    }
}

/// The variables that look like settings of `T` but are not, except those of known other programs.
pub fn unknown_variables<T: Default + Serialize>(
    environment: impl IntoIterator<Item = (String, String)>,
) -> Vec<UnknownVariable> {
    // `load` reports defaults that are not a table.
    let known = sources::table(&T::default()).unwrap_or_default();
    environment::read(environment.into_iter().collect(), &known).unknown
}

/// Like `load`, with the given environment.
pub fn load_from<T>(
    config_file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    flag_overrides: impl Serialize,
) -> Result<T, SettingsError>
where
    T: Default + Serialize + DeserializeOwned,
{
    // `Figment::extract` would compile the decoder of every struct six times, for special types that we do not use.
    let merged = merge(
        sources::table(&T::default())?,
        config_file,
        environment.into_iter().collect(),
        sources::flags(&flag_overrides),
        |values| T::deserialize(values).map(drop),
    )?;
    T::deserialize(&merged)
        .map_err(|error| SettingsError::invalid("built-in defaults".to_owned(), error))
}

/// Applies the sources to the defaults `known`. `check` decodes the result after each source.
fn merge(
    known: Dict,
    config_file: Option<&Path>,
    environment: Vec<(String, String)>,
    flags: Result<Dict, SettingsError>,
    check: fn(&Value) -> Result<(), figment::Error>,
) -> Result<Value, SettingsError> {
    let mut layers: Vec<(String, Dict)> = Vec::with_capacity(3);
    if let Some(path) = config_file {
        layers.push((format!("settings file {}", path.display()), file::read(path, &known)?));
    }
    let environment::Environment { settings, unknown } = environment::read(environment, &known);
    if let Some(variable) = unknown.into_iter().find(UnknownVariable::is_meant_to_protect) {
        return Err(SettingsError::Misspelt { name: variable.name, nearest: variable.nearest });
    }
    layers.push(("environment".to_owned(), settings));
    layers.push(("command line".to_owned(), flags?));

    // The sources are applied one at a time, so that an error can name the responsible source.
    let mut figment = Figment::from(Serialized::defaults(known));
    let mut merged = Value::from(Dict::new());
    for (source, values) in layers {
        figment = figment.merge(Serialized::defaults(values));
        let checked = figment.find_value("").and_then(|values| check(&values).map(|()| values));
        merged = checked.map_err(|error| SettingsError::invalid(source, error))?;
    }
    Ok(merged)
}

#[cfg(test)]
mod tests;
