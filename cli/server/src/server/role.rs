//! Decides what a `server` is in its cluster, from its flags, its data folder and the answers of the others. Pure.
//!
//! The first server in `--peers` that has `--cluster-init` is placement member 1, and numbers the other addresses. Every
//! other server asks for that list: it is the member with its address, and otherwise a storage node and a gateway until
//! placement offers it a seat.
//!
//! Invariants: without a founder no cluster is formed, because only the member with the lowest id forms a quorum; a
//! folder that belongs to a cluster never founds or joins another one; an empty folder never takes a member's place.

use rangedb_proto::v1::PlacementMember;
use rangedb_types::ClusterId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The addresses of placement's members, by id.
pub type Members = BTreeMap<u64, String>;

pub const FOUNDER_ID: u64 = 1;

pub fn members_of(listed: &[PlacementMember]) -> Members {
    let mut members = Members::new();
    for member in listed {
        members.insert(member.id, member.address.clone());
    }
    members
}

/// The members with the ids that a founding gives them.
fn numbered(addresses: &[String]) -> Members {
    let mut members = Members::new();
    for (at, address) in addresses.iter().enumerate() {
        members.insert(FOUNDER_ID + at as u64, address.clone());
    }
    members
}

/// The place of a server in a cluster that exists. It is stored in the data folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub cluster_id: ClusterId,
    /// `None` if the server is no placement member.
    pub member_id: Option<u64>,
    /// As last known.
    pub members: Members,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    Settled(Membership),
    /// A member that waits for its quorum to be formed, or to be added to it. `members` includes it.
    Candidate {
        member_id: u64,
        members: Members,
        cluster_id: Option<ClusterId>,
    },
}

impl Role {
    /// The own member, all members, and the cluster.
    pub const fn place(&self) -> (Option<u64>, &Members, Option<ClusterId>) {
        match self {
            Self::Settled(it) => (it.member_id, &it.members, Some(it.cluster_id)),
            Self::Candidate { member_id, members, cluster_id } => {
                (Some(*member_id), members, *cluster_id)
            }
        }
    }
}

/// Why a server does not start now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoRole {
    /// What it waits for.
    Wait(String),
    /// One line that says what to do.
    Refuse(String),
}

/// What a placement member has answered.
#[derive(Clone, Debug)]
pub struct MemberReply {
    /// The address that was called.
    pub address: String,
    /// `None` until its quorum is formed; `members` are then those that will form it.
    pub cluster_id: Option<ClusterId>,
    pub member_id: u64,
    pub is_leader: bool,
    /// Its server has `--cluster-init`, and is in its own `--peers`.
    pub is_founder: bool,
    pub members: Members,
    /// Grows with every recovery of placement.
    pub generation: u64,
    /// Those addresses in the flags at which its cluster has or had a storage node.
    pub recognised: Vec<String>,
}

/// The flags and the data folder of this server.
#[derive(Clone, Copy)]
pub struct Applicant<'a> {
    pub address: &'a str,
    /// The founding servers in their order; empty without `--cluster-init`.
    pub founders: &'a [String],
    /// The other addresses in its flags.
    pub others: &'a [String],
    /// The addresses at which a server answers that is starting, and may be looking for the same cluster.
    pub starting: &'a [String],
    /// The addresses at which a server answers that founds no cluster by itself.
    pub joining: &'a [String],
    /// `--member-id`.
    pub wanted_id: Option<u64>,
    pub folder: &'a str,
    pub stored: Option<&'a Membership>,
    pub has_member_data: bool,
    /// The member in the folder, if it has recorded a cluster. It casts no vote before that.
    pub bound_id: Option<u64>,
}

impl Applicant<'_> {
    pub fn founds(&self) -> bool {
        self.founders.iter().any(|it| it == self.address)
    }

    pub fn role(&self, replies: &[MemberReply]) -> Result<Role, NoRole> {
        match self.stored {
            Some(stored) => self.resume(stored, replies),
            None if self.founds() => self.found(replies),
            None => self.join(replies),
        }
    }

    fn found(&self, replies: &[MemberReply]) -> Result<Role, NoRole> {
        if self.bound_id == Some(FOUNDER_ID) || self.others.is_empty() {
            return Ok(self.first_member());
        }
        if replies.iter().any(|it| it.cluster_id.is_some() || it.member_id == FOUNDER_ID) {
            return Self { has_member_data: self.bound_id.is_some(), ..*self }.join(replies);
        }
        if let Some(member_id) = self.bound_id {
            // It has stopped during the founding. The first member may be lost, so that the quorum needs this one.
            let members = numbered(self.founders);
            if members.get(&member_id).is_some_and(|it| it == self.address) {
                return Ok(Role::Candidate { member_id, members, cluster_id: None });
            }
            return self.join(replies);
        }
        let mut earlier = self.founders.iter().take_while(|it| *it != self.address);
        match earlier.find(|it| !self.joining.contains(it)) {
            None => Ok(self.first_member()),
            Some(first) => Err(NoRole::Wait(format!(
                "{first}, which comes earlier in --peers; all founders need that list in the same order"
            ))),
        }
    }

    fn first_member(&self) -> Role {
        let mut addresses = self.others.to_vec();
        addresses.insert(0, self.address.to_owned());
        let members = numbered(&addresses);
        Role::Candidate { member_id: FOUNDER_ID, members, cluster_id: None }
    }

    /// The flag that names the other servers.
    pub const fn flag(&self) -> &'static str {
        if self.founders.is_empty() { "--join" } else { "--peers" }
    }

    fn join(&self, replies: &[MemberReply]) -> Result<Role, NoRole> {
        let flag = self.flag();
        let formed = replies.iter().filter_map(|reply| Some((reply, reply.cluster_id?)));
        let Some((best, cluster_id)) = formed.clone().max_by_key(|(it, _)| it.is_leader) else {
            return self.join_founder(replies);
        };
        if let Some((other, other_id)) = formed.clone().find(|(_, id)| *id != cluster_id) {
            return Err(NoRole::Refuse(format!(
                "{} belongs to cluster {cluster_id} and {} to cluster {other_id}; give {flag} the addresses of one cluster",
                best.address, other.address
            )));
        }
        let members = best.members.clone();
        if let Some(member_id) = self.own_id(best) {
            // The quorum has accepted a folder at this address.
            if !self.has_member_data {
                return Err(self.lost_folder(member_id, cluster_id));
            }
            return Ok(Role::Candidate { member_id, members, cluster_id: Some(cluster_id) });
        }
        // A single address may have been reassigned to another cluster.
        let belongs = |address: &&String| {
            let confirms = |reply: &MemberReply| {
                reply.address == **address || reply.recognised.contains(address)
            };
            members.values().any(|it| it == *address) || formed.clone().any(|it| confirms(it.0))
        };
        // Servers that join together name each other, and after a recovery they may be started one by one. A member
        // that was reached by an outdated name is listed under another one.
        let is_named = members.values().any(|address| self.others.contains(address));
        let abstains = |address: &&String| {
            is_named
                && !belongs(address)
                && (best.generation > 0 || self.starting.contains(address))
        };
        let counted = self.others.iter().filter(|address| !abstains(address));
        if 2 * self.others.iter().filter(belongs).count() <= counted.count() {
            return Err(NoRole::Wait(format!(
                "most addresses in {flag} to confirm cluster {cluster_id}, whose placement members are {}",
                list(&members)
            )));
        }
        self.without_seat(Membership { cluster_id, member_id: None, members })
    }

    /// Only the founder's list counts: it may have been corrected since another member learned it.
    fn join_founder(&self, replies: &[MemberReply]) -> Result<Role, NoRole> {
        let founds = |reply: &&MemberReply| reply.members.keys().next() == Some(&reply.member_id);
        let Some(founder) = replies.iter().find(founds) else {
            let (flag, address) = (self.flag(), self.address);
            let what =
                format!("a cluster, or the server with --cluster-init, at an address in {flag}");
            return Err(NoRole::Wait(if self.founders.is_empty() || self.founds() {
                what
            } else {
                format!("{what}; {address} is not in that list, so this server only joins")
            }));
        };
        let members = founder.members.clone();
        match self.own_id(founder) {
            Some(member_id) => Ok(Role::Candidate { member_id, members, cluster_id: None }),
            None => Err(NoRole::Wait(format!(
                "{} to found the cluster; {} is not among them, and will join as storage node and gateway",
                list(&members),
                self.address
            ))),
        }
    }

    fn resume(&self, stored: &Membership, replies: &[MemberReply]) -> Result<Role, NoRole> {
        let (folder, cluster_id) = (self.folder, stored.cluster_id);
        let is_foreign = |address: &String| {
            let reply = replies.iter().find(|reply| reply.address == *address);
            reply.and_then(|reply| reply.cluster_id).is_some_and(|id| id != cluster_id)
        };
        if !self.others.is_empty() && self.others.iter().all(is_foreign) {
            return Err(NoRole::Refuse(format!(
                "the data folder {folder} belongs to cluster {cluster_id}, but {} to another one; correct the addresses or --data-dir",
                self.others.join(", ")
            )));
        }
        // Another member may not know the latest change.
        let leader = replies.iter().find(|it| it.is_leader && it.cluster_id == Some(cluster_id));
        let mut members = leader.map_or(&stored.members, |leader| &leader.members).clone();
        let Some(member_id) = stored.member_id else {
            // At the last start, a deposed leader may have denied a seat that the server has.
            if let Some(member_id) =
                leader.and_then(|it| self.own_id(it)).filter(|_| self.has_member_data)
            {
                return Ok(Role::Candidate { member_id, members, cluster_id: Some(cluster_id) });
            }
            return self.without_seat(Membership { cluster_id, member_id: None, members });
        };
        let is_only_member = members.len() == 1;
        let Some(address) = members.get_mut(&member_id) else {
            // An administrator has removed the member.
            return Ok(Role::Settled(Membership { cluster_id, member_id: None, members }));
        };
        if !self.has_member_data {
            return Err(self.lost_folder(member_id, cluster_id));
        }
        if address.as_str() != self.address && !is_only_member {
            return Err(NoRole::Refuse(format!(
                "the data folder {folder} belongs to placement member {member_id} at {address}; start it with --peer-address {address}, or choose another folder with --data-dir"
            )));
        }
        self.address.clone_into(address);
        Ok(Role::Settled(Membership { cluster_id, member_id: Some(member_id), members }))
    }

    /// The role of a server that the quorum does not know.
    fn without_seat(&self, membership: Membership) -> Result<Role, NoRole> {
        let Some(member_id) = self.wanted_id else { return Ok(Role::Settled(membership)) };
        let Membership { cluster_id, mut members, .. } = membership;
        match members.insert(member_id, self.address.to_owned()) {
            Some(other) if other != self.address => Err(NoRole::Refuse(format!(
                "placement member {member_id} is at {other}; give --member-id a number that no member has had"
            ))),
            _ => Ok(Role::Candidate { member_id, members, cluster_id: Some(cluster_id) }),
        }
    }

    fn own_id(&self, reply: &MemberReply) -> Option<u64> {
        reply
            .members
            .iter()
            .find(|(_, address)| address.as_str() == self.address)
            .map(|(id, _)| *id)
    }

    fn lost_folder(&self, member_id: u64, cluster_id: ClusterId) -> NoRole {
        let Self { address, folder, .. } = self;
        let problem = format!(
            "{address} is placement member {member_id} of cluster {cluster_id}, but the data folder {folder} does not have its data; correct --data-dir, or if the data is lost, run `rangedb-cli admin servers remove {address} --lost`"
        );
        if self.founders.is_empty() || self.stored.is_some() {
            NoRole::Refuse(format!("{problem}, and start this server again with --join"))
        } else {
            NoRole::Wait(format!("the removal of a lost member: {problem}"))
        }
    }
}

fn list(members: &Members) -> String {
    members.values().map(String::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: ClusterId = ClusterId(7);

    fn members(addresses: &str) -> Members {
        (1..).zip(addresses.split(',').map(str::to_owned)).collect()
    }

    /// Of the quorum a, b, c, which b leads once it is formed.
    fn reply(member_id: u64, cluster_id: Option<ClusterId>) -> MemberReply {
        let (members, is_leader) = (members("a,b,c"), cluster_id.is_some() && member_id == 2);
        let address = members[&member_id].clone();
        let (generation, recognised) = (0, Vec::new());
        MemberReply {
            address,
            cluster_id,
            member_id,
            is_leader,
            is_founder: true,
            members,
            generation,
            recognised,
        }
    }

    fn empty<'a>(address: &'a str, founds: bool, others: &'a [String]) -> Applicant<'a> {
        let (wanted_id, stored, has_member_data) = (None, None, false);
        let (starting, joining, folder, bound_id) = (&[][..], &[][..], "d", None);
        let founders: &[String] = if founds { addresses("a,b,c").leak() } else { &[] };
        Applicant {
            address,
            founders,
            others,
            starting,
            joining,
            wanted_id,
            folder,
            stored,
            has_member_data,
            bound_id,
        }
    }

    #[track_caller]
    fn assert_waits(role: Result<Role, NoRole>, what: &str) {
        assert!(matches!(&role, Err(NoRole::Wait(line)) if line.contains(what)), "{role:?}");
    }

    fn addresses(list: &str) -> Vec<String> {
        members(list).into_values().collect()
    }

    fn membership(member_id: Option<u64>) -> Membership {
        Membership { cluster_id: OURS, member_id, members: members("a,b,c") }
    }

    #[track_caller]
    fn assert_refused(role: Result<Role, NoRole>, advice: &str) {
        assert!(matches!(&role, Err(NoRole::Refuse(line)) if line.contains(advice)), "{role:?}");
    }

    #[test]
    fn the_founder_numbers_the_members_and_the_others_ask_it() {
        let candidate = |member_id| {
            Ok(Role::Candidate { member_id, members: members("a,b,c"), cluster_id: None })
        };
        assert_eq!(empty("a", true, &addresses("b,c")).role(&[]), candidate(1));
        let others = addresses("b,a");
        assert_eq!(empty("c", false, &others).role(&[reply(1, None)]), candidate(3));
        for (address, replies) in
            [("c", vec![]), ("c", vec![reply(2, None)]), ("d", vec![reply(1, None)])]
        {
            assert!(matches!(empty(address, false, &others).role(&replies), Err(NoRole::Wait(_))));
        }
        let third = empty("c", true, &others);
        assert_eq!(third.role(&[reply(1, None)]), candidate(3));
        assert_eq!(Applicant { bound_id: Some(3), ..third }.role(&[]), candidate(3));
    }

    #[test]
    fn a_founder_is_the_first_member_only_if_all_before_it_join() {
        let others = addresses("a,b");
        let role = |joining| Applicant { joining, ..empty("c", true, &others) }.role(&[]);
        assert_waits(role(&others[..0]), "a, which comes earlier");
        assert_waits(role(&others[..1]), "b, which comes earlier");
        let first = Role::Candidate { member_id: 1, members: members("c,a,b"), cluster_id: None };
        assert_eq!(role(&others[..]), Ok(first));
        assert_waits(empty("d", true, &others).role(&[]), "only joins");
    }

    #[test]
    fn an_empty_folder_neither_founds_a_second_cluster_nor_replaces_a_member() {
        let (others, replies) = (addresses("b,c"), [reply(2, Some(OURS))]);
        assert_refused(empty("a", false, &others).role(&replies), "servers remove a --lost");
        // A member that it has started while the others were silent is not the lost one.
        for has_member_data in [false, true] {
            let own = Applicant { has_member_data, ..empty("a", true, &others) };
            assert_waits(own.role(&replies), "servers remove a --lost");
        }
        assert_eq!(empty("d", true, &others).role(&replies), Ok(Role::Settled(membership(None))));
    }

    #[test]
    fn a_further_server_is_a_member_only_if_it_is_told_so() {
        let (others, replies) = (addresses("a,b"), [reply(1, Some(OURS))]);
        let fourth =
            |wanted_id| Applicant { wanted_id, ..empty("d", false, &others) }.role(&replies);
        assert_eq!(fourth(None), Ok(Role::Settled(membership(None))));
        let (members, cluster_id) = (members("a,b,c,d"), Some(OURS));
        assert_eq!(fourth(Some(4)), Ok(Role::Candidate { member_id: 4, members, cluster_id }));
        assert_refused(fourth(Some(2)), "is at b");
        let mixed = [reply(1, Some(OURS)), reply(2, Some(ClusterId(8)))];
        assert_refused(empty("d", false, &others).role(&mixed), "one cluster");
        let unconfirmed = empty("d", false, &addresses("a,x,y")).role(&replies);
        assert!(matches!(unconfirmed, Err(NoRole::Wait(_))));
    }

    #[test]
    fn addresses_of_removed_servers_and_of_those_that_join_too_do_not_keep_a_server_waiting() {
        let (others, joined) = (addresses("a,x,y"), Ok(Role::Settled(membership(None))));
        let own = empty("d", false, &others);
        let replaced = MemberReply { recognised: addresses("a,x"), ..reply(1, Some(OURS)) };
        assert_eq!(own.role(&[replaced]), joined);
        assert_eq!(own.role(&[MemberReply { generation: 5, ..reply(1, Some(OURS)) }]), joined);
        let together = Applicant { starting: &others[1..], ..own };
        assert_eq!(together.role(&[reply(1, Some(OURS))]), joined);
        let misled = MemberReply { members: members("k,l,m"), ..reply(1, Some(ClusterId(8))) };
        assert!(matches!(together.role(&[misled]), Err(NoRole::Wait(_))));
    }

    #[test]
    fn a_member_that_was_taken_for_removed_returns_to_its_seat() {
        let stored = membership(None);
        let own =
            Applicant { stored: Some(&stored), has_member_data: true, ..empty("c", false, &[]) };
        let (members, cluster_id) = (members("a,b,c"), Some(OURS));
        let seated = Role::Candidate { member_id: 3, members, cluster_id };
        assert_eq!(own.role(&[reply(2, Some(OURS))]), Ok(seated));
    }

    #[test]
    fn a_folder_keeps_its_role_until_the_leader_no_longer_lists_it() {
        let (others, stored) = (addresses("b,c"), membership(Some(1)));
        let restarted = |address| Applicant {
            stored: Some(&stored),
            has_member_data: true,
            ..empty(address, true, &others)
        };
        assert_eq!(restarted("a").role(&[]), Ok(Role::Settled(stored.clone())));
        assert_refused(restarted("x").role(&[]), "--peer-address a");
        let foreign = [2, 3].map(|id| reply(id, Some(ClusterId(8))));
        assert_refused(restarted("a").role(&foreign), "another one");
        assert_eq!(restarted("a").role(&foreign[..1]), Ok(Role::Settled(stored.clone())));
        for (answering, expected) in [(3, Some(1)), (2, None)] {
            let mut without = reply(answering, Some(OURS));
            without.members.remove(&1);
            let Ok(Role::Settled(role)) = restarted("a").role(&[without]) else {
                panic!("it starts")
            };
            assert_eq!(role.member_id, expected);
        }
    }
}
