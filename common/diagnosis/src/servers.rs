//! Groups the placement members, storage nodes and gateways of a survey into servers. Pure.
//!
//! Parts that respond name their process. For the others there are only addresses: the member and the node of a
//! `rangedb-cli server` share its peer address. Placement stores nothing about gateways, so one that does not respond
//! is attributed to a server whose gateway is missing.

use super::survey::{ServerKind, Survey, SurveyedProcess};
use std::fmt;

/// Every process with a gateway reports this gauge, also through its member and its node.
const GATEWAY_GAUGE: &str = "rangedb_gateway_audit_failing";

/// One process of the operating system, with the parts that stop together.
#[derive(Debug)]
pub struct SurveyedServer<'a> {
    /// Never empty. The member comes first, and the gateway last. Only `dev` has several nodes.
    pub parts: Vec<&'a SurveyedProcess>,
    /// True for a `rangedb-cli server` or `dev`, false for a program that is a member, a node or a gateway only.
    pub is_combined: bool,
}

impl<'a> SurveyedServer<'a> {
    /// The peer address; for a separate gateway, its address for clients.
    pub fn address(&self) -> &'a str {
        &self.parts[0].address
    }

    pub fn of_kind(&self, kind: ServerKind) -> impl Iterator<Item = &'a SurveyedProcess> {
        self.parts.iter().copied().filter(move |part| part.kind == kind)
    }

    pub fn member(&self) -> Option<&'a SurveyedProcess> {
        self.of_kind(ServerKind::Placement).next()
    }

    pub fn node(&self) -> Option<&'a SurveyedProcess> {
        self.of_kind(ServerKind::Node).next()
    }

    /// If it does not respond, it may belong to another server whose gateway is missing.
    pub fn gateway(&self) -> Option<&'a SurveyedProcess> {
        self.of_kind(ServerKind::Gateway).next()
    }

    /// True if any part has returned a report.
    pub fn responds(&self) -> bool {
        self.parts.iter().any(|part| part.report.is_ok())
    }

    pub fn contains(&self, process: &SurveyedProcess) -> bool {
        self.parts.iter().any(|part| std::ptr::eq(*part, process))
    }

    /// True for its peer address, and for the client address of a gateway that responds.
    pub fn has_address(&self, address: &str) -> bool {
        self.parts.iter().any(|part| match &part.report {
            Ok(report) => part.address == address || report.address == address,
            Err(_) => part.address == address && address == self.address(),
        })
    }

    fn shares_process_with(&self, process: &SurveyedProcess) -> bool {
        process_id(process).is_some_and(|id| self.parts.iter().any(|it| process_id(it) == Some(id)))
    }

    fn reports_a_gateway(&self) -> bool {
        let mut reports = self.parts.iter().flat_map(|part| &part.report);
        self.node().is_some() && reports.any(|report| report.gauges.contains_key(GATEWAY_GAUGE))
    }
}

impl fmt::Display for SurveyedServer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_combined {
            write!(f, "the server at {}", self.address())
        } else {
            self.parts[0].fmt(f)
        }
    }
}

impl Survey {
    /// All servers, ordered by their addresses. Every process is a part of one, except for an address of
    /// `--endpoints` that does not respond and belongs to none of a cluster of combined servers.
    pub fn servers(&self) -> Vec<SurveyedServer<'_>> {
        let is_silent_gateway =
            |it: &&SurveyedProcess| it.kind == ServerKind::Gateway && it.report.is_err();
        let (mut silent_gateways, mut others): (Vec<_>, Vec<_>) =
            self.processes.iter().partition(is_silent_gateway);
        // Nodes come first, because two at one address are two servers: a lost one and its replacement.
        others.sort_by_key(|it| (it.kind != ServerKind::Node, it.kind, it.id));
        let mut servers = Vec::new();
        for process in others {
            let at = position_of(&servers, process);
            add_part(&mut servers, at, process);
        }
        let are_all_combined = mark_combined(&mut servers);
        // Servers on one host usually have their two ports in the same order.
        servers.sort_by_key(SurveyedServer::address);
        silent_gateways.sort_by(|a, b| a.address.cmp(&b.address));
        for gateway in silent_gateways {
            let at = position_of_silent_gateway(&servers, gateway);
            if at.is_some() || gateway.is_discovered || !are_all_combined {
                add_part(&mut servers, at, gateway);
            }
        }
        servers.sort_by_key(SurveyedServer::address);
        servers
    }

    /// The addresses of `--endpoints` that are a part of none of the [`Self::servers`].
    pub fn strays(&self, servers: &[SurveyedServer]) -> impl Iterator<Item = &SurveyedProcess> {
        let silent = self.of_kind(ServerKind::Gateway).filter(|it| it.report.is_err());
        silent.filter(move |it| !servers.iter().any(|server| server.contains(it)))
    }
}

fn add_part<'a>(
    servers: &mut Vec<SurveyedServer<'a>>,
    at: Option<usize>,
    process: &'a SurveyedProcess,
) {
    let Some(server) = at.map(|at| &mut servers[at]) else {
        return servers.push(SurveyedServer { parts: vec![process], is_combined: false });
    };
    let later = server.parts.iter().position(|part| part.kind > process.kind);
    server.parts.insert(later.unwrap_or(server.parts.len()), process);
    server.is_combined = true;
}

/// `None` if it does not respond, or its release does not name its process.
fn process_id(process: &SurveyedProcess) -> Option<&str> {
    Some(process.report.as_ref().ok()?.process.as_str()).filter(|id| !id.is_empty())
}

fn position_of(servers: &[SurveyedServer], process: &SurveyedProcess) -> Option<usize> {
    servers.iter().position(|server| server.shares_process_with(process)).or_else(|| {
        let at_address = servers.iter().enumerate().filter(|(_, server)| {
            process.kind == ServerKind::Placement
                && server.member().is_none()
                && server.address() == process.address
        });
        Some(at_address.min_by_key(|(_, it)| it.responds() != process.report.is_ok())?.0)
    })
}

/// Returns true if no node is known to be a separate program, and some are known not to be. A node that does not
/// respond and has no member is then taken for a combined server too.
fn mark_combined(servers: &mut [SurveyedServer]) -> bool {
    let mut with_nodes: Vec<_> = servers.iter_mut().filter(|it| it.node().is_some()).collect();
    with_nodes.iter_mut().for_each(|server| server.is_combined |= server.reports_a_gateway());
    let are_all_combined = with_nodes.iter().any(|server| server.is_combined)
        && with_nodes.iter().all(|server| server.is_combined || !server.responds());
    with_nodes.iter_mut().for_each(|server| server.is_combined |= are_all_combined);
    are_all_combined
}

/// A gateway that is connected to placement may be out of this machine's reach although its server responds.
fn position_of_silent_gateway(
    servers: &[SurveyedServer],
    gateway: &SurveyedProcess,
) -> Option<usize> {
    let candidates = servers.iter().enumerate().filter(|(_, server)| {
        server.is_combined
            && server.gateway().is_none()
            && (gateway.is_discovered || !server.responds())
    });
    let rank = |it: &SurveyedServer| (host(it.address()) != host(&gateway.address), it.responds());
    Some(candidates.min_by_key(|(_, server)| rank(server))?.0)
}

pub(crate) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
