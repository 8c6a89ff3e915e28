//! The setting `leader_region` for administrators: which values are accepted, and what has become of the preference.

use rangedb_proto::v1::NodeStatus;
use tonic::Status;

/// Refuses a region that no storage node has.
pub(super) fn check_known(region: &str, nodes: &[NodeStatus]) -> Result<(), Status> {
    let mut known: Vec<_> = nodes.iter().map(|node| node.region.as_str()).collect();
    known.retain(|region| !region.is_empty());
    known.sort_unstable();
    known.dedup();
    if region.is_empty() || known.contains(&region) {
        return Ok(());
    }
    let advice = if known.is_empty() {
        "start the nodes with --locality region=NAME".to_owned()
    } else {
        format!("the regions are {}, and '' prefers none", known.join(", "))
    };
    Err(Status::invalid_argument(format!("no storage node is in region `{region:.100}`; {advice}")))
}

/// Which leaders are in the preferred region, and why others are not. `own_region` is that of placement's leader.
pub(super) fn notes(region: &str, own_region: &str, nodes: &[NodeStatus]) -> Vec<String> {
    if region.is_empty() {
        return Vec::new();
    }
    let inside = || nodes.iter().filter(|node| node.region == region);
    let led: u64 = inside().map(|node| node.leaders).sum();
    let all: u64 = nodes.iter().map(|node| node.leaders).sum();
    let why = if led == all {
        ""
    } else if inside().next().is_none() {
        "; it has no storage node"
    } else if !inside().any(|node| node.state == "up") {
        "; its storage nodes are down or drained"
    } else {
        "; the others follow when a voter there is fit to lead, unless they were just moved"
    };
    let placement = if own_region == region {
        format!("placement's leader is in {region}")
    } else {
        format!(
            "placement's leader is outside {region}, until a member that was started with that region responds steadily"
        )
    };
    vec![
        format!("the preferred region {region} has {led} of {all} leaders of ranges{why}"),
        placement,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(region: &str, state: &str, leaders: u64) -> NodeStatus {
        NodeStatus { region: region.into(), state: state.into(), leaders, ..Default::default() }
    }

    #[test]
    fn a_cluster_without_regions_is_told_how_to_get_them() {
        let nodes = [node("", "up", 1)];
        assert!(check_known("east", &nodes).unwrap_err().message().contains("--locality"));
        assert!(check_known("", &nodes).is_ok() && notes("", "", &nodes).is_empty());
    }

    #[test]
    fn leaders_outside_the_region_are_explained() {
        let nodes = [node("east", "down", 0), node("west", "up", 3), node("north", "up", 1)];
        let text = |region| notes(region, "west", &nodes).join("\n");
        assert!(text("east").contains("down or drained\nplacement's leader is outside east"));
        assert!(text("west").contains("3 of 4 leaders of ranges; the others follow"));
        assert!(text("south").contains("no storage node"));
    }
}
