//! An API key or token, and the file from which it is replaced.
//!
//! The file is read again only after a gateway has refused the key. So a half-written file never displaces a valid key,
//! and transactions, which belong to a key, are not interrupted before they must be.

use crate::Error;
use parking_lot::RwLock;
use rangedb_grpc::text_file;
use rangedb_host::blocking;
use std::path::PathBuf;
use tokio::sync::Mutex;
use tonic::metadata::AsciiMetadataValue;

#[derive(Debug)]
pub struct ApiKey {
    /// The header `authorization`, and how often it was replaced.
    current: RwLock<(AsciiMetadataValue, u32)>,
    file: Option<PathBuf>,
    /// Locked while the file is read, so that an older content cannot overtake a newer one.
    reading: Mutex<()>,
}

impl ApiKey {
    pub fn new(text: &str, file: Option<PathBuf>) -> Result<Self, Error> {
        let header = to_header(text).ok_or_else(|| Error::Invalid {
            field: "api_key".to_owned(),
            message: "the text is not an API key or token".to_owned(),
        })?;
        // A pipe can be read only once.
        let file = file.filter(|it| it.is_file()).and_then(|it| std::path::absolute(it).ok());
        Ok(Self { current: RwLock::new((header, 0)), file, reading: Mutex::new(()) })
    }

    pub fn header(&self) -> AsciiMetadataValue {
        self.current.read().0.clone()
    }

    pub fn replacements(&self) -> u32 {
        self.current.read().1
    }

    pub const fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Takes the key that the file has now, if it has one.
    pub async fn reload(&self) {
        let Some(file) = self.file.clone() else { return };
        let _reading = self.reading.lock().await;
        let found = blocking(move || to_header(&text_file::read(&file).ok()?)).await;
        let mut current = self.current.write();
        if let Some(header) = found.filter(|header| *header != current.0) {
            *current = (header, current.1.wrapping_add(1));
        }
    }
}

fn to_header(text: &str) -> Option<AsciiMetadataValue> {
    let key = text.trim_start_matches('\u{feff}').trim();
    let mut header = AsciiMetadataValue::try_from(format!("Bearer {key}")).ok()?;
    header.set_sensitive(true);
    (!key.is_empty() && !key.contains(char::is_whitespace)).then_some(header)
}
