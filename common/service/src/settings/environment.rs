//! Settings from environment variables.
//!
//! An unknown variable does not stop a server, because platforms set variables, too. Kubernetes, for example, describes
//! each service in the environment of every container, with the service's name as prefix. The exception is a misspelt
//! setting without which data would be unprotected, or in another folder.

use super::ENVIRONMENT_PREFIX;
use figment::value::{Dict, Value};

/// Variables with the RangeDB prefix that belong to clients.
const FOREIGN_VARIABLES: [&str; 4] =
    ["RANGEDB_API_KEY", "RANGEDB_API_KEY_FILE", "RANGEDB_ENDPOINTS", "RANGEDB_OUTPUT"];
/// Prefixes of variables that belong to scripts and tests.
const FOREIGN_PREFIXES: [&str; 4] =
    ["RANGEDB_TEST_", "RANGEDB_BENCH_", "RANGEDB_CLUSTER_", "RANGEDB_COMPOSE_"];
/// Separates the levels of nested settings.
const LEVEL: &str = "__";
/// How the names of the settings end that must not be ignored if they are misspelt, besides those of encryption.
const PROTECTING: [&str; 3] = ["_DATA_DIR", "_CERTS_DIR", "_AUDIT_LOG"];
/// The number of letters by which a misspelt name may differ.
const TYPOS_MAX: usize = 2;

/// A variable with the RangeDB prefix that is not a setting of this program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownVariable {
    pub name: String,
    /// The most similar name of an existing setting.
    pub nearest: String,
}

impl UnknownVariable {
    /// True if it was probably meant to set where data is kept, or how it is protected.
    pub(super) fn is_meant_to_protect(&self) -> bool {
        let [name, nearest] = [&self.name, &self.nearest].map(|it| it.replace('_', ""));
        let is_similar = strsim::levenshtein(&name, &nearest) <= TYPOS_MAX;
        let is_protecting = PROTECTING.iter().any(|end| self.nearest.ends_with(end));
        (is_similar && is_protecting)
            || (nearest.contains("ENCRYPTION") && (is_similar || name.contains("ENCRYPTION")))
    }
}

/// The result of reading the environment.
#[derive(Debug, Default)]
pub(super) struct Environment {
    pub(super) settings: Dict,
    pub(super) unknown: Vec<UnknownVariable>,
}

/// Reads the variables. `RANGEDB_LOG__FORMAT=json`, for example, sets `log.format`. `known` contains every setting.
pub(super) fn read(mut variables: Vec<(String, String)>, known: &Dict) -> Environment {
    let (mut environment, known) = (Environment::default(), keys(known, ""));
    // Sorted for a deterministic result.
    variables.sort();
    for (name, value) in variables {
        let Some(key) = name.strip_prefix(ENVIRONMENT_PREFIX) else { continue };
        // These are also accepted as their flags are spelled, because ignoring one would leave a new folder unencrypted.
        let key = key.to_lowercase().replacen("encryption_key_", "encryption__key_", 1);
        if known.contains(&key) {
            // Parsing cannot fail: what is not a number, boolean or list is a string.
            let value = value.parse::<Value>().unwrap_or_else(|never| match never {});
            insert(&mut environment.settings, &key, value);
        } else if !key.is_empty() && !is_foreign(&name) && !is_service_discovery(&name, &value) {
            let nearest = nearest(&name, &known);
            environment.unknown.push(UnknownVariable { name, nearest });
        }
    }
    environment
}

fn is_foreign(name: &str) -> bool {
    FOREIGN_VARIABLES.contains(&name)
        || FOREIGN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// True for variables in which Kubernetes and Docker describe a service. For a service named `rangedb-gateway` these
/// are `RANGEDB_GATEWAY_SERVICE_HOST`, `…_SERVICE_PORT`, `…_SERVICE_PORT_GRPC`, `…_PORT=tcp://10.0.0.1:8081`, and
/// `…_PORT_8081_TCP`, the last also with the suffix `_PROTO`, `_PORT` or `_ADDR`.
fn is_service_discovery(name: &str, value: &str) -> bool {
    const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
    const PARTS: [&str; 3] = ["_PROTO", "_PORT", "_ADDR"];
    let is_port = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if name.ends_with("_SERVICE_HOST")
        || name.ends_with("_SERVICE_PORT")
        || name.contains("_SERVICE_PORT_")
    {
        return true;
    }
    if name.ends_with("_PORT") && value.contains("://") {
        return true;
    }
    let whole = PARTS.iter().find_map(|part| name.strip_suffix(part)).unwrap_or(name);
    whole
        .rsplit_once("_PORT_")
        .and_then(|(_, rest)| rest.split_once('_'))
        .is_some_and(|(port, protocol)| is_port(port) && PROTOCOLS.contains(&protocol))
}

fn insert(table: &mut Dict, key: &str, value: Value) {
    let Some((outer, rest)) = key.split_once(LEVEL) else {
        table.insert(key.to_owned(), value);
        return;
    };
    let slot = table.entry(outer.to_owned()).or_insert_with(|| Value::from(Dict::new()));
    if let Value::Dict(_, inner) = slot {
        insert(inner, rest, value);
    }
}

/// The keys of all settings, such as `log__format`. Tables of settings have none.
fn keys(known: &Dict, prefix: &str) -> Vec<String> {
    let keys = known.iter().flat_map(|(key, value)| match value {
        Value::Dict(_, inner) => keys(inner, &format!("{prefix}{key}{LEVEL}")),
        _ => vec![format!("{prefix}{key}")],
    });
    keys.collect()
}

fn nearest(name: &str, keys: &[String]) -> String {
    let all = keys.iter().map(|key| format!("{ENVIRONMENT_PREFIX}{}", key.to_uppercase()));
    // A name that starts with the unknown one is preferred.
    let far =
        |other: &String| if other.starts_with(name) { 1 } else { strsim::levenshtein(name, other) };
    all.min_by_key(far).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> Dict {
        let log =
            Dict::from([("format".to_owned(), "text".into()), ("filter".to_owned(), "".into())]);
        Dict::from([
            ("listen".to_owned(), "a:1".into()),
            ("data_dir".to_owned(), "data".into()),
            ("log".to_owned(), log.into()),
        ])
    }

    fn of(variables: &[(&str, &str)]) -> Environment {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        read(variables.iter().map(owned).collect(), &known())
    }

    #[test]
    fn two_underscores_separate_levels() {
        let found = of(&[
            ("RANGEDB_LOG__FORMAT", "json"),
            ("RANGEDB_LOG__FILTER", "debug"),
            ("RANGEDB_DATA_DIR", "/x"),
            ("RANGEDB_ENDPOINTS", "ignored"),
            ("RANGEDB_TEST_SEED", "ignored"),
            ("PATH", "ignored"),
        ]);
        assert_eq!(found.unknown, []);
        assert_eq!(found.settings.keys().collect::<Vec<_>>(), ["data_dir", "log"]);
        let log = found.settings["log"].as_dict().unwrap();
        assert_eq!(log["format"].as_str(), Some("json"));
        assert_eq!(log["filter"].as_str(), Some("debug"));
    }

    /// The environment of a container in a cluster with services named `rangedb-gateway` and `rangedb`.
    #[test]
    fn variables_of_the_platform_are_ignored() {
        let found = of(&[
            ("RANGEDB_GATEWAY_SERVICE_HOST", "10.0.0.1"),
            ("RANGEDB_GATEWAY_SERVICE_PORT", "8081"),
            ("RANGEDB_GATEWAY_SERVICE_PORT_GRPC", "8081"),
            ("RANGEDB_GATEWAY_PORT", "tcp://10.0.0.1:8081"),
            ("RANGEDB_GATEWAY_PORT_8081_TCP", "tcp://10.0.0.1:8081"),
            ("RANGEDB_GATEWAY_PORT_8081_TCP_PROTO", "tcp"),
            ("RANGEDB_GATEWAY_PORT_8081_TCP_PORT", "8081"),
            ("RANGEDB_GATEWAY_PORT_8081_TCP_ADDR", "10.0.0.1"),
            ("RANGEDB_SERVICE_HOST", "10.0.0.2"),
            ("RANGEDB_PORT", "tcp://10.0.0.2:8081"),
        ]);
        assert_eq!((found.unknown.len(), found.settings.len()), (0, 0), "{found:?}");
    }

    #[test]
    fn only_a_misspelt_protection_is_refused() {
        let protects = |name: &str, nearest: &str| {
            let [name, nearest] = [name, nearest].map(|it| format!("RANGEDB_{it}"));
            UnknownVariable { name, nearest }.is_meant_to_protect()
        };
        assert!(protects("DATADIR", "DATA_DIR") && protects("CERT_DIR", "CERTS_DIR"));
        assert!(protects("ENCRYPTION_KEY", "ENCRYPTION__KEY_FILE"));
        assert!(!protects("BIN_DIR", "DATA_DIR") && !protects("LISSTEN", "LISTEN"));
    }

    #[test]
    fn an_unknown_variable_is_reported_with_the_nearest_name() {
        let found = of(&[
            ("RANGEDB_LISSTEN", "a:1"),
            ("RANGEDB_LOG_FILTER", "debug"),
            ("RANGEDB_LOG", "debug"),
            ("RANGEDB_LISTEN__PORT", "1"),
        ]);
        assert!(found.settings.is_empty());
        let nearest: Vec<_> =
            found.unknown.iter().map(|it| (it.name.as_str(), it.nearest.as_str())).collect();
        let wanted = [
            ("RANGEDB_LISSTEN", "RANGEDB_LISTEN"),
            ("RANGEDB_LISTEN__PORT", "RANGEDB_LISTEN"),
            ("RANGEDB_LOG", "RANGEDB_LOG__FILTER"),
            ("RANGEDB_LOG_FILTER", "RANGEDB_LOG__FILTER"),
        ];
        assert_eq!(nearest, wanted);
    }
}
