//! Settings from a file or a pipe.

use super::SettingsError;
use crate::grpc::text_file;
use crate::text::one_line;
use figment::providers::{Format as _, Json, Toml, Yaml};
use figment::value::{Dict, Value};
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileFormat {
    Toml,
    Yaml,
    Json,
}

/// Reads TOML, YAML or JSON. The extension determines the format; without one, the content does.
pub(super) fn read(path: &Path, defaults: &Dict) -> Result<Dict, SettingsError> {
    let named = named_format(path)?;
    let text = text_file::read(path)
        .map_err(|source| SettingsError::FileUnreadable { path: path.to_owned(), source })?;
    // The program that writes it has failed, or the process has restarted itself and read it before.
    if text.is_empty() && path.metadata().is_ok_and(|it| it.file_type().is_fifo()) {
        return Err(SettingsError::PipeEmpty { path: path.to_owned() });
    }
    let lines = text.lines().map(|line| if line.trim().is_empty() { "" } else { line });
    let text: String = lines.flat_map(|line| [line, "\n"]).collect();
    let format = named.unwrap_or_else(|| detected_format(&text));
    let mut settings = parse(&text, format).map_err(|why| {
        let hint = hint(&text).map(|hint| format!(" ({hint})")).unwrap_or_default();
        SettingsError::FileInvalid { path: path.to_owned(), why: one_line(&why) + &hint }
    })?;
    remove_empty_sections(&mut settings, defaults);
    Ok(settings)
}

/// In YAML, a section or a list is null if all its lines are comments. Other nulls stay, so that an unknown key or a
/// forgotten value is refused.
fn remove_empty_sections(settings: &mut Dict, defaults: &Dict) {
    settings.retain(|key, value| match (value, defaults.get(key)) {
        (Value::Empty(..), Some(Value::Dict(..))) => false,
        (Value::Empty(..), Some(Value::Array(_, default))) => !default.is_empty(),
        (Value::Dict(_, section), Some(Value::Dict(_, defaults))) => {
            remove_empty_sections(section, defaults);
            true
        }
        _ => true,
    });
}

fn named_format(path: &Path) -> Result<Option<FileFormat>, SettingsError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    // Notepad adds this extension.
    let name = Path::new(name.strip_suffix(".txt").unwrap_or(&name));
    match name.extension().and_then(|extension| extension.to_str()) {
        None => Ok(None),
        Some("toml") => Ok(Some(FileFormat::Toml)),
        Some("yaml" | "yml") => Ok(Some(FileFormat::Yaml)),
        Some("json") => Ok(Some(FileFormat::Json)),
        Some(_) => Err(SettingsError::FileKindUnknown { path: path.to_owned() }),
    }
}

/// The first setting decides: `[table]` and `key =` are TOML, `key:` is YAML.
fn detected_format(text: &str) -> FileFormat {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    match lines.find_map(|line| line.chars().find(|it| "{[=:".contains(*it))) {
        Some('{') => FileFormat::Json,
        Some(':') => FileFormat::Yaml,
        _ => FileFormat::Toml,
    }
}

fn parse(text: &str, format: FileFormat) -> Result<Dict, String> {
    match format {
        FileFormat::Toml => Toml::from_str(text).map_err(|error| error.to_string()),
        FileFormat::Json => Json::from_str::<UniqueKeys>(text)
            .and_then(|_| Json::from_str(text))
            .map_err(|error| error.to_string()),
        // A file without settings is "null".
        FileFormat::Yaml => Yaml::from_str::<UniqueKeys>(text)
            .and_then(|_| Yaml::from_str::<Option<Dict>>(text))
            .map(Option::unwrap_or_default)
            .map_err(|error| error.to_string()),
    }
}

/// A likely cause that is hard to see in a parser's message: what text copied from a page brings with it.
fn hint(text: &str) -> Option<String> {
    let cause = |line: &str| {
        if line.starts_with("```") {
            Some("is a code fence of Markdown")
        } else if line.trim_start().starts_with('#') {
            None
        } else if line.contains('\u{a0}') {
            Some("has a no-break space")
        } else if line.contains(['“', '”', '‘', '’']) {
            Some("has typographic quotes")
        } else {
            line.trim_start().starts_with("//").then_some("is a comment that the format lacks")
        }
    };
    (1..)
        .zip(text.lines())
        .find_map(|(number, line)| Some(format!("line {number} {}", cause(line)?)))
}

/// Any document in which no table is begun twice. The parsers of JSON and YAML would silently use the last one, and
/// so lose all settings of the first.
struct UniqueKeys {
    is_table: bool,
}

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self { is_table: false })
    }
}

macro_rules! accept {
    ($($method:ident($($value:ty)?)),*) => {$(
        fn $method<E: de::Error>(self $(, _: $value)?) -> Result<Self, E> {
            Ok(self)
        }
    )*};
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a setting")
    }

    accept!(visit_unit(), visit_none(), visit_bool(bool), visit_str(&str));
    accept!(visit_i64(i64), visit_u64(u64), visit_f64(f64));

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut table: A) -> Result<Self, A::Error> {
        let mut keys = BTreeMap::new();
        while let Some((key, Self { is_table })) = table.next_entry::<String, Self>()? {
            if keys.insert(key.clone(), is_table).is_some_and(|was_table| was_table || is_table) {
                return Err(de::Error::custom(format!("`{}` is given twice", key.escape_debug())));
            }
        }
        Ok(Self { is_table: true })
    }
}
