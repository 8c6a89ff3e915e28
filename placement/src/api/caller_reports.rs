//! What administrators learn from the reports of nodes and gateways: the costliest callers, and HTTP addresses.

use super::{Services, convert};
use crate::leader::LeaderState;
use rangedb_proto::internal::v1::CallerReport;
use rangedb_proto::v1::{CallCost, ListCallCostsResponse, NodeStatus};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

const LISTED_CALLERS_MAX: usize = 10;
const LISTED_PREFIXES_MAX: usize = 20;

impl Services {
    /// The nodes, with the HTTP addresses of those that call this member.
    pub(super) fn node_statuses(&self, leader: &LeaderState) -> Vec<NodeStatus> {
        let reports = self.consensus.callers();
        let of_nodes = reports.iter().filter(|it| !it.is_gateway);
        let addresses: BTreeMap<&str, &str> =
            of_nodes.map(|it| (it.address.as_str(), it.http_address.as_str())).collect();
        let mut nodes = convert::nodes(leader);
        // A new node may have the address of one that is down.
        for node in nodes.iter_mut().filter(|node| node.state != "down") {
            let found = addresses.get(node.address.as_str());
            node.http_address = found.map(|it| (*it).to_owned()).unwrap_or_default();
        }
        nodes
    }
}

/// Adds up the costs that all gateways have reported.
pub(super) fn call_costs(reports: &[Arc<CallerReport>]) -> ListCallCostsResponse {
    let gateways = || reports.iter().filter(|it| it.is_gateway);
    let costs = || gateways().filter_map(|it| it.costs.as_ref());
    let missing = gateways().filter(|it| it.costs.is_none());
    ListCallCostsResponse {
        callers: costliest(costs().flat_map(|it| &it.callers), LISTED_CALLERS_MAX),
        prefixes: costliest(costs().flat_map(|it| &it.prefixes), LISTED_PREFIXES_MAX),
        total_cost: costs().map(|it| it.total_cost).fold(0, u64::saturating_add),
        gateways: costs().count() as u64,
        missing_gateways: missing.map(|it| it.address.clone()).collect(),
    }
}

fn costliest<'a>(reported: impl Iterator<Item = &'a CallCost>, count: usize) -> Vec<CallCost> {
    let mut sums = BTreeMap::<_, CallCost>::new();
    for part in reported {
        let add = |sum: &mut CallCost| {
            sum.requests = sum.requests.saturating_add(part.requests);
            sum.rows_examined = sum.rows_examined.saturating_add(part.rows_examined);
            sum.size_bytes = sum.size_bytes.saturating_add(part.size_bytes);
            sum.cost = sum.cost.saturating_add(part.cost);
        };
        let subject = (&part.caller, &part.operation, &part.prefix);
        sums.entry(subject).and_modify(add).or_insert_with(|| part.clone());
    }
    let mut all: Vec<_> = sums.into_values().collect();
    all.sort_by_key(|it| Reverse(it.cost));
    all.truncate(count);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::internal::v1::GatewayCosts;

    fn gateway(costs: &[(&str, u64)]) -> CallerReport {
        let cost = |&(caller, cost): &(&str, u64)| CallCost {
            caller: caller.to_owned(),
            cost,
            ..CallCost::default()
        };
        let callers = costs.iter().map(cost).collect();
        let costs = Some(GatewayCosts { callers, prefixes: Vec::new(), total_cost: 10 });
        CallerReport { is_gateway: true, costs, ..CallerReport::default() }
    }

    #[test]
    fn the_costs_of_all_gateways_are_added_up_and_old_gateways_are_named() {
        let old = CallerReport { address: "c:1".into(), costs: None, ..gateway(&[]) };
        let (first, second) = (gateway(&[("a", 5), ("b", 4)]), gateway(&[("b", 3)]));
        let listed = call_costs(&[first, second, old, CallerReport::default()].map(Arc::new));
        let costs: Vec<_> = listed.callers.iter().map(|it| (it.caller.as_str(), it.cost)).collect();
        assert_eq!(costs, [("b", 7), ("a", 5)]);
        assert_eq!((listed.total_cost, listed.gateways), (20, 2));
        assert_eq!(listed.missing_gateways, ["c:1"]);
    }
}
