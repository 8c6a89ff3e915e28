//! Who may write which keys: the claims of jobs, links, exports, etcd stores and key spaces on their prefixes.
//!
//! Claims are not stored; they follow from the records of their owners. Placement's members apply [`conflict`] to the
//! commands in their log, so a change of the rule needs a feature level.

use rangedb_types::text::excerpt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimKind {
    /// A restore or a rewind replaces the keys.
    Job,
    /// A link that is not promoted writes them.
    Link,
    /// Another cluster may pull them.
    Export,
    /// An export has made them read-only, to hand them over to its standby.
    Switch,
    /// They are records of an etcd store. Its revisions are versions of this cluster, and mean nothing in another one.
    EtcdStore,
    /// A key space refuses, evicts or expires them.
    LimitedKeyspace,
}

impl ClaimKind {
    /// The claims that a new one of this kind must not overlap, in the order in which they are reported. Jobs and etcd
    /// stores may overlap, because a restore adds stores and a rewind includes them.
    const fn excluded_by(self) -> &'static [Self] {
        match self {
            Self::Job => &[Self::Link, Self::Switch, Self::Job],
            Self::Link => &[Self::Link, Self::Switch, Self::EtcdStore, Self::Job],
            // After two switches, two standbys of the same keys would be promoted.
            Self::Switch => &[Self::Job, Self::Link, Self::Switch],
            Self::EtcdStore => &[Self::EtcdStore, Self::LimitedKeyspace, Self::Export, Self::Link],
            Self::Export | Self::LimitedKeyspace => &[Self::EtcdStore],
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub kind: ClaimKind,
    pub prefix: Vec<u8>,
    /// Of the job, the link or the export.
    pub id: u64,
    /// Of the link or the export.
    pub name: String,
}

/// True if some key has both prefixes.
pub fn overlaps(a: &[u8], b: &[u8]) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// The claim that forbids a new one on a prefix.
pub fn conflict<'a>(claims: &'a [Claim], wanted: ClaimKind, prefix: &[u8]) -> Option<&'a Claim> {
    let first_of = |kind: &ClaimKind| {
        claims.iter().find(|it| it.kind == *kind && overlaps(&it.prefix, prefix))
    };
    wanted.excluded_by().iter().find_map(first_of)
}

impl Claim {
    /// A claim whose owner is known by its prefix.
    pub fn new(kind: ClaimKind, prefix: &[u8]) -> Self {
        Self { kind, prefix: prefix.to_vec(), id: 0, name: String::new() }
    }

    /// What an administrator reads when this claim forbids a new one.
    pub fn refusal(&self, wanted: ClaimKind) -> String {
        use ClaimKind::{EtcdStore, Export, Job, LimitedKeyspace, Link, Switch};
        let Self { id, name, .. } = self;
        let (prefix, shortened) = (self.prefix.escape_ascii(), excerpt(&self.prefix));
        match (self.kind, wanted) {
            (Job, _) => format!(
                "job {id} restores or rewinds these keys; wait for it, or end it with `admin backup cancel {id}`"
            ),
            (Export, _) | (Link, EtcdStore) => format!(
                "the prefix is replicated by `{name}`, and an etcd store cannot be; choose another prefix"
            ),
            (Link, Switch) => format!(
                "this cluster receives these keys by the link `{name}`; only their one source can be switched"
            ),
            (Link, _) => format!(
                "the prefix overlaps `{shortened}`, which the link `{name}` writes; choose another prefix, or promote or remove that link first"
            ),
            (Switch, Switch) => format!(
                "a switch of `{name}` is giving these keys to another standby; complete or abort that one"
            ),
            (Switch, _) => format!(
                "a switch of `{name}` has made these keys read-only; complete or abort it first"
            ),
            (EtcdStore, EtcdStore) => {
                format!("the prefix overlaps the etcd store `{prefix}`; choose another one")
            }
            (EtcdStore, LimitedKeyspace) => format!(
                "the prefix overlaps the etcd store `{prefix}`, which can have no byte limit or default time to live"
            ),
            (EtcdStore, _) => format!(
                "the prefix overlaps the etcd store `{shortened}`, which cannot be replicated; choose prefixes that exclude it"
            ),
            (LimitedKeyspace, _) => format!(
                "the prefix overlaps the key space `{prefix}`, and an etcd store can have no byte limit or default time to live; choose another prefix"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ClaimKind::*;
    use super::*;

    #[test]
    fn the_order_of_two_claims_does_not_decide_whether_they_may_overlap() {
        let kinds = [Job, Link, Export, Switch, EtcdStore, LimitedKeyspace];
        let excludes = |first, second, prefix: &[u8]| {
            conflict(&[Claim::new(first, b"ab")], second, prefix).is_some()
        };
        for (one, other) in kinds.into_iter().flat_map(|one| kinds.map(|other| (one, other))) {
            assert_eq!(
                excludes(one, other, b"a"),
                excludes(other, one, b"abc"),
                "{one:?} {other:?}"
            );
            assert!(!excludes(one, other, b"ac"));
        }
    }
}
