//! The keys for S3 in files. Unlike variables, these can change while the process runs.
//!
//! Invariant: no message repeats the content of a file.

use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use rangedb_host::blocking;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Names a folder whose files are named like the variables that they replace, as in a mounted secret of Kubernetes.
pub(crate) const FOLDER_VARIABLE: &str = "AWS_KEYS_DIR";
const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const TOKEN: &str = "AWS_SESSION_TOKEN";
/// Maximum size of each file. A session token has a few KiB.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Reads the files for every request, because a change log keeps its client for as long as it runs.
#[derive(Debug)]
pub(crate) struct KeyFiles(PathBuf);

impl KeyFiles {
    /// `None` if no folder is named, or if it has no key: a secret may have only a region, beside the role of a machine.
    pub(crate) fn find(folder: &str) -> Result<Option<Self>, String> {
        if folder.is_empty() {
            return Ok(None);
        }
        let folder = PathBuf::from(folder);
        if !folder.is_dir() {
            return Err(format!("{FOLDER_VARIABLE} must name a folder"));
        }
        let has_key = folder.join(KEY_ID).try_exists().map_err(|why| problem(KEY_ID, &why))?;
        Ok(has_key.then_some(Self(folder)))
    }
}

#[async_trait::async_trait]
impl CredentialProvider for KeyFiles {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let folder = self.0.clone();
        let keys = blocking(move || read_keys(&folder)).await.map(Arc::new);
        keys.map_err(|why| object_store::Error::Generic { store: "S3", source: why.into() })
    }
}

fn read_keys(folder: &Path) -> Result<AwsCredential, String> {
    let read = |name: &str| read_value(&folder.join(name)).map_err(|why| problem(name, &why));
    let require = |name: &str| read(name)?.ok_or_else(|| problem(name, &"it is missing or empty"));
    let (key_id, secret_key) = (require(KEY_ID)?, require(SECRET_KEY)?);
    Ok(AwsCredential { key_id, secret_key, token: read(TOKEN)? })
}

/// `None` if the file is missing or empty.
fn read_value(path: &Path) -> io::Result<Option<String>> {
    let text = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => io::read_to_string(io::Read::take(file?, FILE_BYTES_MAX + 1))?,
    };
    let value = text.trim_start_matches('\u{feff}').trim();
    // `object_store` would panic at a header with a line break.
    if text.len() as u64 > FILE_BYTES_MAX || value.contains(char::is_control) {
        return Err(io::Error::other("it must have only the value, on one line"));
    }
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

fn problem(file: &str, why: &dyn std::fmt::Display) -> String {
    format!("the file {file} in {FOLDER_VARIABLE}: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3;
    use object_store::aws::AmazonS3;
    use std::fs;

    fn client(folder: &Path) -> Result<AmazonS3, String> {
        let variables = [
            ("AWS_ENDPOINT_URL", "https://127.0.0.1:1"),
            (KEY_ID, "id of the start"),
            (SECRET_KEY, "secret of the start"),
            (FOLDER_VARIABLE, folder.to_str().unwrap()),
        ];
        s3::client("bucket", variables.into_iter().map(|it| (it.0.into(), it.1.into())))
    }

    #[tokio::test]
    async fn an_open_client_uses_rotated_keys() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        write(KEY_ID, "first\n");
        let client = client(folder.path()).unwrap();
        for (text, words) in [("", "missing or empty"), ("two\nlines", "on one line")] {
            write(SECRET_KEY, text);
            let error = client.credentials().get_credential().await.unwrap_err().to_string();
            assert!(error.contains(SECRET_KEY) && error.contains(words), "{error}");
        }
        write(KEY_ID, "\u{feff}second\r\n");
        write(SECRET_KEY, "its secret\n");
        write(TOKEN, "its token");
        let keys = client.credentials().get_credential().await.unwrap();
        assert_eq!([&keys.key_id, &keys.secret_key], ["second", "its secret"]);
        assert_eq!(keys.token.as_deref(), Some("its token"));
    }

    #[tokio::test]
    async fn a_folder_without_keys_changes_nothing_and_a_missing_one_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let keys = client(folder.path()).unwrap().credentials().get_credential().await.unwrap();
        assert_eq!(keys.key_id, "id of the start");
        assert!(client(&folder.path().join("missing")).unwrap_err().contains(FOLDER_VARIABLE));
    }
}
