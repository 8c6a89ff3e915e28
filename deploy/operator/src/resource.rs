//! The `RangeDBCluster` resource. `crd.yaml` documents its fields, and has the defaults and the validation: the API
//! server refuses bad input before the operator sees it.

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub const GROUP: &str = "rangedb.io";
pub const VERSION: &str = "v1alpha1";
pub const KIND: &str = "RangeDBCluster";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    pub image: String,
    #[serde(default)]
    pub finalise_image: String,
    #[serde(default)]
    pub first_member_ids: Vec<u64>,
    pub replication_factor: u32,
    pub allow_downtime: bool,
    pub paused: bool,
    pub placement: StatefulSpec,
    pub storage: StatefulSpec,
    pub gateway: GatewaySpec,
    pub workloads: Manifests,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatefulSpec {
    pub replicas: u32,
    pub volume_size: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct GatewaySpec {
    pub replicas: u32,
}

/// Two StatefulSets and a Deployment, as the chart renders them.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Manifests {
    pub placement: Value,
    pub storage: Value,
    pub gateway: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    pub observed_generation: i64,
    /// Empty until the cluster has responded once.
    pub cluster_id: String,
    pub image: String,
    pub feature_level: u32,
    pub storage_replicas: u32,
    /// Ready and wanted pods, such as `2/3`.
    pub placement: String,
    pub storage: String,
    pub gateway: String,
    pub conditions: Vec<Condition>,
    pub problems: Vec<Problem>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped_release: Option<SkippedRelease>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    pub r#type: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub observed_generation: i64,
    pub last_transition_time: String,
}

/// A finding of `admin doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub severity: String,
    pub rule: String,
    pub problem: String,
    pub remedy: String,
}

/// The result of a check that has ended. Its pod must not stay, because it would prevent finalising.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SkippedRelease {
    pub image: String,
    /// The newest feature level that the image supports.
    pub feature_level: u32,
}

/// The bytes of a quantity of Kubernetes, such as `10Gi` or `1.5T`.
pub fn quantity_bytes(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = &text[number.len()..];
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1000_f64), |it| (it, 1024.0));
    let power = ["", "K", "M", "G", "T", "P"].iter().position(|it| it.eq_ignore_ascii_case(prefix));
    let factor = if unit == "m" { 0.001 } else { base.powi(power? as i32) };
    Some((number.parse::<f64>().ok()? * factor).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_compared_by_their_bytes() {
        assert_eq!(quantity_bytes("1.5Gi"), quantity_bytes("1536Mi"));
        assert_eq!(quantity_bytes("10G"), Some(10_000_000_000));
        assert_eq!(quantity_bytes("4096"), quantity_bytes("4Ki"));
        assert_eq!(quantity_bytes("1181116006400m"), quantity_bytes("1.1Gi"));
        assert_eq!(["", "Gi", "1GB", "1ö"].map(quantity_bytes), [None; 4]);
    }
}
