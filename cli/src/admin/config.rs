//! `admin config`: reading and changing runtime settings.

use super::{Admin, read, written};
use crate::support::exit::Failure;
use crate::support::output;
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{ConfigEntry, GetConfigRequest, ListConfigRequest, SetConfigRequest};
use serde::Serialize;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show a setting, by its name or its key `_/cluster/config/NAME`
    Get { name: String },
    /// Change a setting in the whole cluster, immediately
    Set {
        name: String,
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// Change it only if the setting has this version
        #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
        if_version: Option<u64>,
    },
    /// List all settings, or those whose name has this prefix
    List {
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Show changes of settings until interrupted
    Watch {
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
}

/// The metadata prefix of settings. Names are accepted with and without it.
const KEYS: &str = "_/cluster/config/";

fn name_of(text: &str) -> &str {
    text.strip_prefix(KEYS).unwrap_or(text)
}

#[derive(Debug, Serialize)]
struct SettingJson {
    name: String,
    value: String,
    /// Metadata revision of the last change; 0 for the default.
    version: u64,
    default: String,
    description: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    warning: String,
}

impl SettingJson {
    fn new(entry: &ConfigEntry) -> Self {
        Self {
            name: entry.name.clone(),
            value: entry.value.clone(),
            version: entry.version,
            default: entry.default_value.clone(),
            description: entry.description.clone(),
            warning: entry.warning.clone(),
        }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    let entry = match command {
        Command::List { prefix } => return list(name_of(&prefix), admin).await,
        Command::Watch { prefix } => {
            return super::meta::watch(format!("{KEYS}{}", name_of(&prefix)), 0, admin).await;
        }
        Command::Get { name } => read(admin.client.get_config(GetConfigRequest { name }).await)?,
        Command::Set { name, value, if_version } => {
            let expected_version = if_version.unwrap_or_default();
            let request = SetConfigRequest { name, value, expected_version };
            written(admin.client.set_config(request).await)?
        }
    };
    if !entry.warning.is_empty() {
        eprintln!("rangedb-cli: warning: {}", entry.warning);
    }
    output::print(admin.output, &SettingJson::new(&entry), |setting| setting.value.clone())
}

async fn list(prefix: &str, mut admin: Admin) -> Result<(), Failure> {
    let response = read(admin.client.list_config(ListConfigRequest {}).await)?;
    let wanted = response.settings.iter().filter(|setting| setting.name.starts_with(prefix));
    let settings = wanted.map_to_vec(SettingJson::new);
    let row = |setting: &SettingJson| {
        vec![
            setting.name.clone(),
            setting.value.clone(),
            setting.default.clone(),
            setting.description.clone(),
        ]
    };
    output::print(admin.output, &settings, |settings| {
        output::table(&["NAME", "VALUE", "DEFAULT", "DESCRIPTION"], settings.iter().map_to_vec(row))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_as_json() {
        let entry = ConfigEntry {
            name: "n".into(),
            value: "3".into(),
            version: 12,
            default_value: "1".into(),
            description: "d".into(),
            warning: String::new(),
        };
        assert_eq!(
            serde_json::to_string(&SettingJson::new(&entry)).unwrap(),
            r#"{"name":"n","value":"3","version":12,"default":"1","description":"d"}"#
        );
    }
}
