//! What administrators learn from the reports of nodes and gateways: the costliest callers, and HTTP addresses.

use super::{Services, convert};
use crate::leader::LeaderState;
use rangedb_proto::internal::v1::CallerReport;
use rangedb_proto::v1::{CallCost, ListCallCostsResponse, NodeStatus};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

const LISTED_CALLERS_MAX: usize = 10;
const LISTED_PREFIXES_MAX: usize = 20;

impl Services {
    /// The nodes, with the HTTP addresses of those that call this member.
    pub(super) fn node_statuses(&self, leader: &LeaderState) -> Vec<NodeStatus> {
        let reports = self.consensus.callers();
        let mut addresses = HashMap::new();
        for report in reports.iter().filter(|it| !it.is_gateway) {
            addresses.insert(report.address.as_str(), report.http_address.as_str());
        }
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
    let mut listed = ListCallCostsResponse::default();
    let (mut callers, mut prefixes) = (Vec::<&CallCost>::new(), Vec::<&CallCost>::new());
    for gateway in reports.iter().filter(|it| it.is_gateway) {
        let Some(costs) = &gateway.costs else {
            listed.missing_gateways.push(gateway.address.clone());
            continue;
        };
        callers.extend(&costs.callers);
        prefixes.extend(&costs.prefixes);
        listed.total_cost = listed.total_cost.saturating_add(costs.total_cost);
        listed.gateways += 1;
    }
    listed.callers = costliest(&callers, LISTED_CALLERS_MAX);
    listed.prefixes = costliest(&prefixes, LISTED_PREFIXES_MAX);
    listed
}

fn costliest(reported: &[&CallCost], count: usize) -> Vec<CallCost> {
    let mut sums = BTreeMap::<_, CallCost>::new();
    for &part in reported {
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
