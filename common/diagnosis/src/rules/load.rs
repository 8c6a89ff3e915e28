//! The rules about saturated servers: what limits them, and whether more servers would help.

use super::Diagnoses;
use super::Severity::{Note, Warning};
use crate::servers::SurveyedServer;
use rangedb_report::{BusyRange, LoadReport};
use std::collections::BTreeMap;

/// A shorter burst is no finding.
const LIMITED_SECONDS_MIN: u64 = 30;
/// Below this use a server has room for more load.
const ROOM_PERMILLE: u32 = 400;
/// No split halves a range with more of its work at one key.
const HOT_KEY_PERMILLE: u32 = 500;
/// A split makes a transaction across it several times as expensive, so it gains nothing if this much work crosses it.
const CROSSING_PERMILLE: u32 = 300;

/// What limits a server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Bottleneck {
    Key,
    Transactions,
    Oracle,
    Gateway,
    Balance,
    Servers,
    Machine,
}

impl Bottleneck {
    fn of(server: &SurveyedServer, load: &LoadReport, others_have_room: bool) -> Self {
        let is_most = |permille: u32| permille > load.used_permille / 2;
        match main_range(load) {
            _ if load.is_contended => Self::Machine,
            _ if server.node().is_none() && server.member().is_some() => Self::Oracle,
            _ if server.node().is_none() => Self::Gateway,
            _ if is_most(load.oracle_permille) => Self::Oracle,
            _ if is_most(load.gateway_permille) && others_have_room => Self::Gateway,
            Some(range) if range.hottest_key_permille > HOT_KEY_PERMILLE => Self::Key,
            Some(range) if range.crossing_permille >= CROSSING_PERMILLE => Self::Transactions,
            _ if others_have_room => Self::Balance,
            _ => Self::Servers,
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Key => {
                "more servers would not help, as one key is the limit: spread its writes over several keys, read it \
                 with stale reads, or use larger machines"
            }
            Self::Transactions => {
                "more servers would help little, as many transactions would cross any split of that range: give the \
                 keys of a transaction a common prefix, or use larger machines"
            }
            Self::Oracle => {
                "more servers would not help, as placement's leader is the limit: give its members more processors"
            }
            Self::Gateway => "the gateway is the limit: spread the clients over more gateways",
            Self::Balance => {
                "other nodes have room, and placement moves load there within minutes where that gains. If this \
                 lasts, see `admin cluster status`; more servers would help only in the same zone and tier"
            }
            Self::Servers => {
                "the cluster is saturated, and more servers would help: add one for each replica of a range \
                 (docs/operate/servers.md)"
            }
            Self::Machine => {
                "more servers would help only on other machines: move servers or other programs off this one"
            }
        }
    }
}

impl Diagnoses<'_> {
    pub(super) fn check_load(&mut self) {
        let loads = self.servers.iter().filter_map(|server| {
            let part = server.node().unwrap_or(server.parts[0]);
            Some((server, part.report.as_ref().ok()?.load.as_ref()?))
        });
        let (with_room, busy): (Vec<_>, Vec<_>) =
            loads.partition(|(_, load)| load.used_permille < ROOM_PERMILLE);
        let has_room = with_room.iter().any(|(it, load)| it.node().is_some() && !load.is_contended);
        let mut found = BTreeMap::<Bottleneck, Vec<String>>::new();
        for (server, load) in
            busy.into_iter().filter(|it| it.1.limited_seconds >= LIMITED_SECONDS_MIN)
        {
            let sentences = found.entry(Bottleneck::of(server, load, has_room)).or_default();
            sentences.push(format!("{server} {}", describe(load)));
        }
        // The followers of a range that no split relieves may be saturated too, and more servers would not help them.
        if found.contains_key(&Bottleneck::Key) || found.contains_key(&Bottleneck::Transactions) {
            found.remove(&Bottleneck::Servers);
            found.remove(&Bottleneck::Balance);
        }
        for (bottleneck, sentences) in found {
            let (severity, rule) = match bottleneck {
                Bottleneck::Machine => (Note, "machine_busy"),
                Bottleneck::Key => (Warning, "hot_key"),
                _ => (Warning, "saturated"),
            };
            self.add_sentences(severity, rule, &sentences, bottleneck.remedy());
        }
    }
}

/// The range that causes most of the work of a node's replicas.
fn main_range(load: &LoadReport) -> Option<&BusyRange> {
    let fixed = load.gateway_permille.saturating_add(load.oracle_permille);
    load.ranges.first().filter(|it| it.used_permille > load.used_permille.saturating_sub(fixed) / 2)
}

fn describe(load: &LoadReport) -> String {
    if load.is_contended {
        return "waits for processors that other processes use".to_owned();
    }
    let limit = match load.limit.as_str() {
        "quota" => "CPU quota".to_owned(),
        "processors" | "disk" => load.limit.clone(),
        pool => format!("`{pool}` threads"),
    };
    let range = main_range(load)
        .map(|it| format!("; range {} takes {} %", it.range_id, it.used_permille / 10));
    let percent = load.used_permille / 10;
    format!("is saturated: it uses {percent} % of its {limit}{}", range.unwrap_or_default())
}
