//! Errors of settings.

use crate::text::one_line;
use figment::error::Kind;
use std::path::PathBuf;

/// Why settings were refused. Every variant is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("cannot read settings file {}: {source}; give another path with --config", path.display())]
    FileUnreadable { path: PathBuf, source: std::io::Error },
    #[error("settings file {} has an unknown kind; name it .toml, .yaml, .yml or .json", path.display())]
    FileKindUnknown { path: PathBuf },
    #[error("settings file {} is not valid: {why}; correct it and start again", path.display())]
    FileInvalid { path: PathBuf, why: String },
    #[error("the pipe {} has no settings; a pipe can be read only once, and its writer may have failed", path.display())]
    PipeEmpty { path: PathBuf },
    #[error("unknown setting `{key}` in the {source_name}; known here: {known}")]
    UnknownKey { key: String, source_name: String, known: String },
    #[error("the environment variable {name} is not a setting; name it {nearest}, or unset it")]
    Misspelt { name: String, nearest: String },
    #[error("setting `{key}` in the {source_name} is not valid: {why}; correct it and start again")]
    InvalidValue { key: String, source_name: String, why: String },
    #[error("command line cannot be turned into settings: {why}; see --help")]
    Flags { why: String },
}

impl SettingsError {
    /// Converts the first error of an extraction. `source_name` is the source that was added last.
    pub(super) fn invalid(source_name: String, first: figment::Error) -> Self {
        let mut path = first.path.clone();
        if let Kind::UnknownField(key, known) = &first.kind {
            // Depending on the error, the path may already end with the key.
            if path.last() != Some(key) {
                path.push(key.clone());
            }
            // Shows characters that look like others, such as a no-break space.
            let key = path.join(".").escape_default().to_string();
            return Self::UnknownKey { key, source_name, known: known.join(", ") };
        }
        Self::InvalidValue {
            key: path.join("."),
            source_name,
            why: one_line(&first.kind.to_string()),
        }
    }
}
