//! Settings of `server`. Those of the parts are nested.

use crate::error::ServerError;
use crate::parts::settings::SharedEngine;
use rangedb_service::encryption::EncryptionSettings;
use rangedb_service::logging::LogSettings;
use rangedb_service::server::ProcessSettings;
use rangedb_service::settings::comma_list;
use rangedb_service::{Bytes, grpc};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;

/// That of `rangedb-placement`, which the other programs connect to by default.
const PEER_ADDRESS: &str = "127.0.0.1:8281";
pub const DEFAULT_PARENT: &str = "data";
/// The name of a default data folder, up to its peer address.
pub const DEFAULT_FOLDER: &str = "server";

/// All settings; the flags describe them. `server` sets the addresses, data folders, certificates and log settings of
/// the parts itself and ignores values for them, except `gateway.advertise`. The member has the region of the node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    pub cluster_init: bool,
    #[serde(deserialize_with = "comma_list")]
    pub peers: Vec<String>,
    #[serde(deserialize_with = "comma_list")]
    pub join: Vec<String>,
    pub member_id: Option<u64>,
    pub peer_address: Option<String>,
    pub peer_listen: Option<String>,
    pub client_address: String,
    pub http_listen: Option<String>,
    pub data_dir: Option<PathBuf>,
    /// Overrides `placement.engine` and `storage_node.engine`.
    pub engine: Option<SharedEngine>,
    pub locality: Option<String>,
    pub tier: Option<rangedb_types::Tier>,
    pub certs_dir: Option<PathBuf>,
    pub insecure: bool,
    /// Maximum resident memory of the process with all parts. The default is half of the memory of the machine or its
    /// container.
    pub memory_limit: Option<Bytes>,
    /// Threads that serve the network; 0: three quarters of the processors.
    pub async_threads: usize,
    /// If it names keys, it overrides `placement.encryption` and `storage_node.encryption`.
    pub encryption: EncryptionSettings,
    pub log: LogSettings,
    pub placement: rangedb_placement::Settings,
    pub storage_node: rangedb_storage_node::Settings,
    pub gateway: rangedb_gateway::Settings,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster_init: false,
            peers: Vec::new(),
            join: Vec::new(),
            member_id: None,
            peer_address: None,
            peer_listen: None,
            client_address: crate::DEFAULT_CLIENT_ADDRESS.to_owned(),
            http_listen: None,
            data_dir: None,
            engine: None,
            locality: None,
            tier: None,
            certs_dir: None,
            insecure: false,
            memory_limit: None,
            async_threads: 0,
            encryption: EncryptionSettings::default(),
            log: LogSettings::default(),
            placement: rangedb_placement::Settings::default(),
            storage_node: rangedb_storage_node::Settings::default(),
            gateway: rangedb_gateway::Settings::default(),
        }
    }
}

impl ProcessSettings for Settings {
    fn log(&self) -> &LogSettings {
        &self.log
    }

    fn async_threads(&self) -> usize {
        self.async_threads
    }
}

impl Settings {
    pub fn peer_address(&self) -> &str {
        self.peer_address.as_deref().unwrap_or(PEER_ADDRESS)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| default_data_dir(self.peer_address.as_deref()))
    }

    pub fn locality(&self) -> String {
        self.locality.as_ref().unwrap_or(&self.storage_node.locality).clone()
    }

    /// The region of the node, which is also that of the member. The node reports an invalid locality.
    pub fn region(&self) -> String {
        let node =
            rangedb_storage_node::Settings { locality: self.locality(), ..Default::default() };
        node.locality().unwrap_or_default().region
    }

    /// The addresses in `--peers` and `--join` without the own one, each once, in their order.
    pub fn others(&self) -> Vec<String> {
        let mut others = distinct(&[&self.peers[..], &self.join[..]].concat());
        others.retain(|it| it != self.peer_address());
        others
    }

    /// The founding servers, each once, in their order. Empty without `--cluster-init`.
    pub fn founders(&self) -> Vec<String> {
        match (self.cluster_init, self.peers.is_empty()) {
            (false, _) => Vec::new(),
            (true, true) => vec![self.peer_address().to_owned()],
            (true, false) => distinct(&self.peers),
        }
    }

    pub fn is_founder(&self) -> bool {
        self.founders().iter().any(|it| it == self.peer_address())
    }

    /// Refuses flags that contradict each other, and invalid addresses.
    pub fn check(&self) -> Result<(), ServerError> {
        let own = self.peer_address.as_slice();
        for (flag, list) in
            [("--peers", &self.peers[..]), ("--join", &self.join[..]), ("--peer-address", own)]
        {
            list.iter().try_for_each(|address| check_reachable(flag, address))?;
        }
        let (own, has_list) =
            (self.peer_address(), !self.peers.is_empty() || !self.join.is_empty());
        let problem = if self.cluster_init && !self.join.is_empty() {
            "--cluster-init founds a cluster and --join joins one; give the founders to --peers, and omit --join".to_owned()
        } else if has_list && self.peer_address.is_none() {
            "give --peer-address HOST:PORT, the address at which the other servers reach this one"
                .to_owned()
        } else if !self.cluster_init && self.join.is_empty() && has_list {
            "--peers needs --cluster-init; the other servers take the list with --join".to_owned()
        } else if !self.join.is_empty() && self.others().is_empty() {
            format!(
                "--join names only this server, {own}; name another one, or found a cluster with --cluster-init"
            )
        } else if self.member_id.is_some_and(|id| id == 0 || self.cluster_init) {
            "--member-id is at least 1, and goes with --join".to_owned()
        } else if own == self.client_address {
            format!(
                "{own} is both the peer address and the client address; choose two ports with --peer-address and --client-address"
            )
        } else {
            return Ok(());
        };
        Err(ServerError::Usage(problem))
    }
}

fn distinct(addresses: &[String]) -> Vec<String> {
    let mut distinct = Vec::new();
    for address in addresses {
        if !distinct.contains(address) {
            distinct.push(address.clone());
        }
    }
    distinct
}

pub fn default_data_dir(peer_address: Option<&str>) -> PathBuf {
    let name = peer_address.map_or(DEFAULT_FOLDER.to_owned(), |address| {
        format!("{DEFAULT_FOLDER}-{}", address.replace(['[', ']'], "").replace(':', "-"))
    });
    PathBuf::from(DEFAULT_PARENT).join(name)
}

fn check_reachable(flag: &str, address: &str) -> Result<(), ServerError> {
    if address.contains('/') || grpc::endpoint(address).is_err() {
        let advice = "write HOST:PORT, for example 10.0.0.1:8281";
        return Err(ServerError::Usage(format!("{flag}: `{address}` is not an address; {advice}")));
    }
    if address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
        return Err(ServerError::Usage(format!(
            "{flag}: other servers cannot connect to {address}; name the machine, and listen on all its addresses with --peer-listen {address}"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn settings(given: Value) -> Settings {
        serde_json::from_value(given).unwrap()
    }

    #[test]
    fn contradictions_are_named() {
        for (given, advice) in [
            (json!({"cluster_init": true, "join": "b:1", "peer_address": "a:1"}), "joins one"),
            (json!({"join": "b:1"}), "give --peer-address"),
            (json!({"peers": "a:1,b:1", "peer_address": "a:1"}), "needs --cluster-init"),
            (json!({"join": "a:1", "peer_address": "a:1"}), "only this server"),
            (json!({"join": "b", "peer_address": "a:1"}), "--join: `b`"),
            (json!({"peer_address": "http://a:1"}), "HOST:PORT"),
            (json!({"peer_address": "0.0.0.0:1"}), "--peer-listen"),
            (json!({"peer_address": "127.0.0.1:8081"}), "two ports"),
            (json!({"cluster_init": true, "member_id": 4}), "with --join"),
        ] {
            let message = settings(given).check().unwrap_err().to_string();
            assert!(message.contains(advice), "{message}");
        }
    }

    #[test]
    fn the_default_folder_is_named_after_the_peer_address() {
        let folder = |given| settings(given).data_dir().display().to_string();
        assert_eq!(folder(json!({})), "data/server");
        assert_eq!(folder(json!({"peer_address": "127.0.0.1:7001"})), "data/server-127.0.0.1-7001");
        assert_eq!(folder(json!({"peer_address": "a:1", "data_dir": "d"})), "d");
    }
}
