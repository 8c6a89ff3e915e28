//! The rules about saturated servers: what limits them, and whether more servers would help.

use super::Diagnoses;
use super::Severity::{Note, Warning};
use crate::servers::SurveyedServer;
use rangedb_report::{BusyRange, LoadReport, ProcessReport};

/// A shorter burst is no finding.
const LIMITED_SECONDS_MIN: u64 = 30;
/// Below this use a server has room for more load.
const ROOM_PERMILLE: u32 = 400;
/// No split halves a range with more of its work at one key.
const HOT_KEY_PERMILLE: u32 = 500;
/// A split makes a transaction across it several times as expensive, so it gains nothing if this much work crosses it.
const CROSSING_PERMILLE: u32 = 300;

/// What limits a server.
#[derive(Clone, Copy)]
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
    /// In the order of their findings.
    const ALL: [Self; 7] = [
        Self::Key,
        Self::Transactions,
        Self::Oracle,
        Self::Gateway,
        Self::Balance,
        Self::Servers,
        Self::Machine,
    ];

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
        let (mut busy, mut has_room) = (Vec::new(), false);
        for server in self.servers {
            let part = server.node().unwrap_or(server.parts[0]);
            let Ok(ProcessReport { load: Some(load), .. }) = &part.report else { continue };
            if load.used_permille < ROOM_PERMILLE {
                has_room |= server.node().is_some() && !load.is_contended;
            } else if load.limited_seconds >= LIMITED_SECONDS_MIN {
                busy.push((server, load));
            }
        }
        let mut found: [Vec<String>; Bottleneck::ALL.len()] = Default::default();
        for &(server, load) in &busy {
            let bottleneck = Bottleneck::of(server, load, has_room);
            found[bottleneck as usize].push(format!("{server} {}", describe(load)));
        }
        // The followers of a range that no split relieves may be saturated too, and more servers would not help them.
        let has = |bottleneck: Bottleneck| !found[bottleneck as usize].is_empty();
        let is_unsplittable = has(Bottleneck::Key) || has(Bottleneck::Transactions);
        for bottleneck in Bottleneck::ALL {
            let (severity, rule) = match bottleneck {
                Bottleneck::Servers | Bottleneck::Balance if is_unsplittable => continue,
                Bottleneck::Machine => (Note, "machine_busy"),
                Bottleneck::Key => (Warning, "hot_key"),
                _ => (Warning, "saturated"),
            };
            self.add_sentences(severity, rule, &found[bottleneck as usize], bottleneck.remedy());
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
