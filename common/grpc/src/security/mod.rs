//! TLS and mutual TLS.
//!
//! A process has a folder with `ca.crt`, `node.crt`, `node.key` and, if clients may have certificates, `client-ca.crt`.
//! If `public.crt` and `public.key` exist, its HTTP port and its port for applications show that certificate to all who
//! connect to a host name; those who connect to an IP address get `node.crt`. A client has `ca.crt`, and optionally
//! `client.crt` and `client.key`. A single port may have other files instead ([`PortFiles`]).
//!
//! The files are read again every few seconds. Changed files are used for new connections as soon as they were the same
//! twice. If they cannot be used, or are those of another cluster or kind of process, the old ones stay in use. An
//! unusable public certificate does not prevent the use of the others. A client whose own certificate is replaced ends its
//! connections, because they would keep the old identity and expiry.
//!
//! To replace an authority without failed calls: first add the new one to `ca.crt` everywhere, then replace the node
//! certificates, then remove the old authority. Only the last step ends connections. First, servers ask all clients to
//! connect again (GOAWAY): new calls use new connections, and open calls may complete. One to two minutes later, both
//! ends close connections whose other end they no longer accept. This fails only calls that are still open, such as the
//! streams between processes, which then begin again. The time is random for each connection, so that these streams do
//! not all fail at once.
//!
//! Invariants: a session is never resumed, so every connection proves its identity with the present authorities;
//! without a folder all connections are plain TCP.

mod files;
mod foreign;
mod handshake;
mod identity;
mod key_kind;
mod loaded;
mod stream;
#[cfg(test)]
mod tests;
mod used;
mod verifier;

pub use files::{CertificateError, PortFiles};
pub use handshake::Port;
pub use identity::{CommonName, ConnectionInfo, PeerIdentity, ProcessKind, ProcessKinds};
pub use key_kind::{SUPPORTED_KEYS, unsupported_key_kind};
pub use stream::Stream;
pub use used::{CertificateExpiry, USED_LATELY};

use files::Files;
use loaded::{Loaded, Role};
use parking_lot::{Mutex, RwLock};
use rangedb_host::{blocking, boxed};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio::time::sleep;
use used::UsedCertificates;
use verifier::SharedHosts;

/// How often the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Files that have changed are read once more after this time.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
/// From this time before a certificate expires, a warning is logged once a day.
const EXPIRY_WARNED_BEFORE: Duration = Duration::from_secs(14 * DAY.as_secs());
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The certificates of a process or client. Clones share them. The default is plain TCP.
#[derive(Clone, Default)]
pub struct Security(Option<Arc<Shared>>, SharedHosts);

struct Shared {
    folder: PathBuf,
    /// False for certificates that were not read from files.
    is_reloaded: bool,
    role: Role,
    loaded: RwLock<Arc<Loaded>>,
    /// When the files were last to be read.
    checked_at: Mutex<Instant>,
    /// Locked while the files are read, which may take long.
    checks: Mutex<Checks>,
    /// The number of times that an authority was removed.
    removals: watch::Sender<u64>,
    /// The number of times that the own certificate of a client was replaced.
    renewals: watch::Sender<u64>,
    clients: UsedCertificates,
}

/// What is known from earlier checks of the files.
struct Checks {
    /// The files as they were read last.
    files: Files,
    state: FilesState,
    expiry_warned_at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FilesState {
    Used,
    /// They were read once.
    Changed,
    /// They cannot be used.
    Refused,
    /// They cannot be used, and that was logged.
    Reported,
}

impl Security {
    /// The certificates of a process.
    pub fn of_process(folder: &Path) -> Result<Self, CertificateError> {
        Self::load(folder, Role::Process)
    }

    /// The certificates of a client.
    pub fn of_client(folder: &Path) -> Result<Self, CertificateError> {
        Self::load(folder, Role::Client)
    }

    /// The certificates of one [`Port::Http`], which are unrelated to the cluster's. They cannot open connections.
    pub fn of_port(files: &PortFiles) -> Result<Self, CertificateError> {
        Self::load(
            files.certificate.parent().unwrap_or(&files.certificate),
            Role::Port(files.clone()),
        )
    }

    fn load(folder: &Path, role: Role) -> Result<Self, CertificateError> {
        let files = role.read(folder);
        let loaded = Loaded::new(&files, &role, None)?;
        files.warn_about_permissions();
        loaded.warn_about_ignored();
        Ok(Self::new(Some(folder), role, files, loaded))
    }

    /// The certificates of a client, from the contents of `ca.crt`, `client.crt` and `client.key`. The last two may be
    /// empty.
    pub fn of_client_texts(
        ca: &str,
        certificate: &str,
        key: &str,
    ) -> Result<Self, CertificateError> {
        let files = Files::of_client_texts(ca, certificate, key);
        let loaded = Loaded::new(&files, &Role::Client, None)?;
        Ok(Self::new(None, Role::Client, files, loaded))
    }

    fn new(folder: Option<&Path>, role: Role, files: Files, loaded: Loaded) -> Self {
        let checks = Checks { files, state: FilesState::Used, expiry_warned_at: None };
        let shared = Shared {
            folder: folder.map(Path::to_owned).unwrap_or_default(),
            is_reloaded: folder.is_some(),
            role,
            loaded: RwLock::new(Arc::new(loaded)),
            checked_at: Mutex::new(Instant::now()),
            checks: Mutex::new(checks),
            removals: watch::Sender::new(0),
            renewals: watch::Sender::new(0),
            clients: UsedCertificates::default(),
        };
        shared.warn_about_expiry(&mut shared.checks.lock());
        Self(Some(Arc::new(shared)), SharedHosts::new())
    }

    /// False for plain TCP.
    pub const fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// The kinds of process in the certificate of this process.
    pub fn kinds(&self) -> ProcessKinds {
        let loaded = self.0.as_ref().map(|shared| shared.loaded());
        loaded.and_then(|it| Some(it.names.as_ref()?.processes)).unwrap_or_default()
    }

    /// When each of the loaded files expires.
    pub fn own_expiries(&self) -> Vec<CertificateExpiry> {
        self.0.as_ref().map(|shared| shared.loaded().expiries.clone()).unwrap_or_default()
    }

    /// The same for the certificates of clients that are connected, or were lately.
    pub fn client_expiries(&self) -> Vec<CertificateExpiry> {
        self.0.as_ref().map(|shared| shared.clients.list()).unwrap_or_default()
    }

    /// Begins to read the files again if that was not done for some seconds. Does not wait for the disk.
    pub(crate) fn refresh(&self) {
        let Some(shared) = self.0.as_ref().filter(|shared| shared.is_check_due()) else { return };
        let shared = Arc::clone(shared);
        tokio::spawn(boxed(async move {
            let again = Arc::clone(&shared);
            if blocking(move || shared.reload()).await {
                sleep(CONFIRMATION_DELAY).await;
                blocking(move || again.reload()).await;
            }
        }));
    }

    /// Reads the files every few seconds, for ever.
    async fn keep_reading(&self) {
        loop {
            sleep(RELOAD_INTERVAL).await;
            self.refresh();
        }
    }

    /// Counts the removals of certificate authorities from now on. `None` without certificates.
    pub(crate) fn removals(&self) -> Option<watch::Receiver<u64>> {
        self.0.as_ref().map(|shared| shared.removals.subscribe())
    }

    /// Keeps the certificates up to date until an authority was removed. Clients should connect again then.
    pub(crate) async fn wait_for_removal(&self, removals: &mut Option<watch::Receiver<u64>>) {
        let Some(removals) = removals else { return std::future::pending().await };
        tokio::select! {
            // The sender exists as long as `self`.
            _removed = removals.changed() => {}
            () = self.keep_reading() => {}
        }
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let folder = self.0.as_ref().map(|shared| &shared.folder);
        f.debug_tuple("Security").field(&folder).finish()
    }
}

impl Shared {
    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.loaded.read())
    }

    /// True once in each interval.
    fn is_check_due(&self) -> bool {
        let mut checked_at = self.checked_at.lock();
        let is_due = self.is_reloaded && checked_at.elapsed() >= RELOAD_INTERVAL;
        if is_due {
            *checked_at = Instant::now();
        }
        is_due
    }

    /// Uses the files if they have changed. Blocks on the disk. True if they differ from the last time: they may be
    /// incomplete, so they are only used if they are the same the next time.
    fn reload(&self) -> bool {
        // Another thread may wait for the disk.
        let Some(mut checks) = self.checks.try_lock() else { return false };
        let files = self.role.read(&self.folder);
        self.warn_about_expiry(&mut checks);
        if files != checks.files {
            (checks.files, checks.state) = (files, FilesState::Changed);
            return true;
        }
        let before = self.loaded();
        let is_used = checks.state == FilesState::Used;
        if is_used && !before.is_public_refused {
            return false;
        }
        // What was refused may be valid now.
        match Loaded::new(&files, &self.role, Some(&before)) {
            Ok(loaded) if is_used && loaded.is_public_refused => {}
            Ok(loaded) => {
                checks.state = FilesState::Used;
                files.warn_about_permissions();
                self.replace(&before, loaded);
            }
            Err(error) => {
                // Files are replaced one after the other. Only a state that lasts is a mistake.
                checks.state = match checks.state {
                    FilesState::Changed => FilesState::Refused,
                    FilesState::Refused => {
                        tracing::warn!(%error, "the new certificates cannot be used; the old ones stay in use");
                        FilesState::Reported
                    }
                    state @ (FilesState::Used | FilesState::Reported) => state,
                };
            }
        }
        false
    }

    fn replace(&self, before: &Loaded, loaded: Loaded) {
        loaded.warn_about_ignored();
        let has_removed = loaded.lacks_authority_of(before);
        let [old, new] =
            [before, &loaded].map(|it| it.client_certificate.as_ref().map(|own| &own.key.cert));
        let is_renewed = old != new;
        *self.loaded.write() = Arc::new(loaded);
        if is_renewed {
            self.renewals.send_modify(|renewals| *renewals += 1);
        }
        tracing::info!(folder = %self.folder.display(), "new certificates are in use");
        if has_removed {
            self.removals.send_modify(|removals| *removals += 1);
        }
    }

    fn warn_about_expiry(&self, checks: &mut Checks) {
        let loaded = self.loaded();
        let first = loaded.expiries.iter().map(|it| it.expires_at).min();
        let Some(expires_at) = first.filter(|_| self.role != Role::Client) else {
            return;
        };
        let since_1970 = rangedb_host::wall_time().duration_since(SystemTime::UNIX_EPOCH);
        let now = since_1970.map_or(0, |now| now.as_secs().cast_signed());
        let warned_before = EXPIRY_WARNED_BEFORE.as_secs().cast_signed();
        let was_warned = checks.expiry_warned_at.is_some_and(|warned| warned.elapsed() < DAY);
        if expires_at.saturating_sub(now) < warned_before && !was_warned {
            checks.expiry_warned_at = Some(Instant::now());
            let (folder, days) =
                (self.folder.display(), (expires_at - now) / DAY.as_secs().cast_signed());
            tracing::warn!(%folder, days, "a certificate expires soon; replace it");
        }
    }
}
