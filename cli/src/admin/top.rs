//! `admin top`: the callers and prefixes that have cost most in the last minute.

use super::{Admin, read};
use crate::support::exit::Failure;
use crate::support::output::{self, BytesJson};
use indicatif::{BinaryBytes, HumanCount};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{CallCost, ListCallCostsRequest, ListCallCostsResponse};
use serde::Serialize;
use tonic::Code;

#[derive(Debug, Serialize)]
struct TopJson {
    callers: Vec<CostJson>,
    prefixes: Vec<PrefixJson>,
    /// The number of gateways whose calls are counted.
    gateways: u64,
    /// The addresses of those that run an older release.
    missing_gateways: Vec<String>,
}

#[derive(Debug, Serialize)]
struct CostJson {
    caller: String,
    /// Of the cost of all calls, rounded down.
    percent: u64,
    requests: u64,
    rows_examined: u64,
    size_bytes: u64,
}

#[derive(Debug, Serialize)]
struct PrefixJson {
    #[serde(flatten)]
    prefix: BytesJson,
    operation: String,
    #[serde(flatten)]
    cost: CostJson,
}

impl TopJson {
    fn new(listed: ListCallCostsResponse) -> Self {
        let total_cost = listed.total_cost.max(1);
        let cost = |it: &CallCost| CostJson {
            caller: it.caller.clone(),
            percent: (it.cost.saturating_mul(100) / total_cost).min(100),
            requests: it.requests,
            rows_examined: it.rows_examined,
            size_bytes: it.size_bytes,
        };
        let prefix = |it: &CallCost| PrefixJson {
            prefix: BytesJson("prefix", it.prefix.clone()),
            operation: it.operation.clone(),
            cost: cost(it),
        };
        Self {
            callers: listed.callers.iter().map_to_vec(cost),
            prefixes: listed.prefixes.iter().map_to_vec(prefix),
            gateways: listed.gateways,
            missing_gateways: listed.missing_gateways,
        }
    }

    fn text(&self) -> String {
        let without = |address: &String| format!(", without {address}, whose release is older");
        let without = self.missing_gateways.iter().map_to_vec(without).concat();
        let scope = format!("in the last minute (gateways: {}{without})", self.gateways);
        if self.callers.is_empty() {
            return format!("no calls {scope}");
        }
        let head = ["PREFIX", "OPERATION", "CALLER", "COST", "REQUESTS", "ROWS", "SIZE"];
        let callers = output::table(&head[2..], self.callers.iter().map_to_vec(CostJson::row));
        let prefixes = output::table(&head, self.prefixes.iter().map_to_vec(PrefixJson::row));
        format!("the greatest costs {scope}:\n{callers}\n\n{prefixes}")
    }
}

impl CostJson {
    fn row(&self) -> Vec<String> {
        vec![
            self.caller.clone(),
            format!("{} %", self.percent),
            HumanCount(self.requests).to_string(),
            HumanCount(self.rows_examined).to_string(),
            BinaryBytes(self.size_bytes).to_string(),
        ]
    }
}

impl PrefixJson {
    fn row(&self) -> Vec<String> {
        let prefix =
            if self.prefix.1.is_empty() { "-".to_owned() } else { self.prefix.to_string() };
        [vec![prefix, self.operation.clone()], self.cost.row()].concat()
    }
}

pub async fn run(mut admin: Admin) -> Result<(), Failure> {
    let answer = admin.client.list_call_costs(ListCallCostsRequest {}).await;
    if answer.as_ref().is_err_and(|status| status.code() == Code::Unimplemented) {
        return Err(Failure::other(
            "`admin top` needs release 0.5.0 or later on this gateway and on placement's leader",
        ));
    }
    output::print(admin.output, &TopJson::new(read(answer)?), TopJson::text)
}
