//! The keys of settings files and the variables that set them. The settings of `admin config` are in `cli_json`.

use crate::json;
use crate::record::{self, Items};
use anyhow::{Context as _, Result};
use rangedb_engine::EngineKind;
use rangedb_service::settings::{ENVIRONMENT_PREFIX, unknown_variables};
use rangedb_tests::child;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

#[tokio::test]
async fn no_setting_disappears() -> Result<()> {
    let mut items = Items::new();
    add_settings::<rangedb_gateway::Settings>(&mut items, "rangedb-gateway")?;
    add_settings::<rangedb_placement::Settings>(&mut items, "rangedb-placement")?;
    add_settings::<rangedb_storage_node::Settings>(&mut items, "rangedb-storage-node")?;
    let refusal = "?".parse::<EngineKind>().err().context("? is an engine")?.to_string();
    let engines = refusal.split([' ', ',']).filter(|word| word.parse::<EngineKind>().is_ok());
    items.extend(engines.map(|engine| format!("rangedb-storage-node .engine = {engine}")));
    for command in ["dev", "server"] {
        let keys = keys_of(command).await?;
        items.extend(keys.iter().map(|key| format!("rangedb-cli {command} .{key}")));
    }
    record::check("settings", &items)
}

fn add_settings<T: Default + Serialize + DeserializeOwned>(
    items: &mut Items,
    program: &str,
) -> Result<()> {
    let mut keys = Items::new();
    json::add_fields(&mut keys, "", &serde_json::to_value(T::default())?);
    for key in &keys {
        items.insert(format!("{program} {key}"));
        items.extend(choices::<T>(key).iter().map(|value| format!("{program} {key} = {value}")));
        let is_table = keys.iter().any(|other| other.starts_with(&format!("{key}.")));
        let variable = ENVIRONMENT_PREFIX.to_owned() + &key[1..].replace('.', "__").to_uppercase();
        if !is_table && unknown_variables::<T>([(variable.clone(), "1".to_owned())]).is_empty() {
            items.insert(format!("{program} {key} from {variable}"));
        }
    }
    Ok(())
}

/// The values of a setting that is an enum, as the refusal of another value lists them.
fn choices<T: DeserializeOwned>(key: &str) -> Vec<String> {
    let file = key[1..].rsplit('.').fold(json!("?"), |value, name| json!({ name: value }));
    let refusal = serde_json::from_value::<T>(file).err().map(|error| error.to_string());
    let listed = refusal.as_ref().and_then(|text| text.strip_prefix("unknown variant `?`"));
    listed.unwrap_or_default().split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// The top level of the settings of a command, as its refusal of an unknown key lists it. The settings of the servers are
/// nested in it.
async fn keys_of(command: &str) -> Result<Vec<String>> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("settings.toml");
    std::fs::write(&file, "no_such_key = 1\n")?;
    let arguments = [command.to_owned(), format!("--config={}", file.display())];
    let refusal = child::expect_refusal("rangedb-cli", &arguments).await?;
    let (_, known) = refusal.split_once("known here: ").with_context(|| refusal.clone())?;
    Ok(known.split(", ").map(str::to_owned).collect())
}
