//! The changes of links that administrators request.

use super::{Context, RECORDS_MAX, Records, check_claim, refuse};
use crate::claims::ClaimKind;
use crate::lease::Lease;
use crate::links::change::{NewLink, Rejection, check_name};
use crate::links::link::{CopyTime, Direction, Link, LinkProgress, LinkState, Start};
use rangedb_types::Timestamp;
use rangedb_types::text::excerpt;

impl Records {
    pub(super) fn create(&mut self, new: &NewLink, context: &Context) -> Result<(), Rejection> {
        check_name(&new.name)?;
        if new.two_way {
            self.check_reverse_export(new)?;
        }
        self.links.retain(|link| link.name != new.name || !link.is_promoted());
        if let Some(link) = self.links.iter_mut().find(|link| link.name == new.name) {
            return link.update(new);
        }
        let start = new.start.ok_or(Rejection::Superseded)?;
        self.end_freeze(new, start)?;
        check_claim(&self.claims_with(&context.other_claims), ClaimKind::Link, &new.prefix)?;
        if self.links.len() >= RECORDS_MAX {
            return refuse(format!("there are {RECORDS_MAX} links; remove one first"));
        }
        let (state, source_version) = match start {
            Start::Empty | Start::Overwrite => (LinkState::Copying, Timestamp::ZERO),
            Start::Switch { version, .. } | Start::TwoWay { version, .. } => {
                (LinkState::Following, version)
            }
        };
        let direction = match start {
            Start::TwoWay { .. } => Direction::TwoWay { sent_after: Timestamp::ZERO },
            _ => Direction::OneWay,
        };
        self.links.push(Link {
            id: context.next_id,
            name: new.name.clone(),
            prefix: new.prefix.clone(),
            source: new.source.clone(),
            start,
            state,
            direction,
            is_paused: false,
            copy: 0,
            since: context.now,
            generation: 0,
            // Greater than that of an earlier link, which the export may remember.
            switch_id: context.now.0,
            lease: Lease::default(),
            progress: LinkProgress { source_version, ..LinkProgress::default() },
            copies: Vec::new(),
        });
        Ok(())
    }

    fn check_reverse_export(&self, new: &NewLink) -> Result<(), Rejection> {
        let export = self.export(&new.name).ok();
        if export.is_some_and(|it| it.prefix == new.prefix && it.admits(&new.source.cluster_id)) {
            return Ok(());
        }
        refuse(format!(
            "a two-way link needs an export `{}` with the prefix `{}` for the other cluster; create it here with `admin replication allow`",
            new.name,
            excerpt(&new.prefix)
        ))
    }

    /// Lets a link take the place of a frozen export of its name.
    fn end_freeze(&mut self, new: &NewLink, start: Start) -> Result<(), Rejection> {
        let at = self.exports.iter().position(|it| it.name == new.name && it.prefix == new.prefix);
        match (start, at) {
            (Start::Switch { received, .. }, Some(at))
                if self.exports[at].frozen.is_some_and(|it| !it.is_zero() && it <= received) =>
            {
                self.exports.remove(at);
            }
            (Start::Switch { .. }, _) => {
                return refuse(
                    "this cluster may have writes that the promoted one lacks, so the link cannot begin without a copy; back these keys up, and then let `create --overwrite` replace them",
                );
            }
            (Start::Overwrite, Some(at)) => self.exports[at].frozen = None,
            _ => {}
        }
        Ok(())
    }

    pub(super) fn pause(&mut self, name: &str) -> Result<(), Rejection> {
        let link = self.link_with(self.link(name)?.id)?;
        link.check_not_promoted()?;
        if link.is_running() {
            link.is_paused = true;
            link.progress.error.clear();
            link.restart();
        }
        Ok(())
    }

    pub(super) fn resume(&mut self, name: &str, now: Timestamp) -> Result<(), Rejection> {
        let link = self.link_with(self.link(name)?.id)?;
        link.check_not_promoted()?;
        link.switch_id = now.0.max(link.switch_id + 1);
        if std::mem::take(&mut link.is_paused) {
            link.restart();
        }
        Ok(())
    }

    pub(super) fn resync(
        &mut self,
        id: u64,
        copy: u64,
        context: &Context,
    ) -> Result<(), Rejection> {
        let (link, now) = (self.link_with(id)?, context.now);
        link.check_not_promoted()?;
        if link.copy != copy {
            return Ok(());
        }
        if context.has_third_level && link.state == LinkState::Damaged && link.is_standby() {
            // What was lost is missing at earlier versions, too.
            link.copies = vec![CopyTime { began: Timestamp::ZERO, ended: now }];
        }
        // An unfinished copy keeps its hold: only older versions are consistent.
        if link.state != LinkState::Copying {
            link.since = now;
        }
        (link.state, link.start) = (LinkState::Copying, Start::Overwrite);
        // A count could repeat itself after a recovery of placement.
        link.copy = now.0.max(copy + 1);
        (link.is_paused, link.progress) = (false, LinkProgress::default());
        link.restart();
        // The writes of this side are given up, so the other side must not receive them later.
        if std::mem::replace(&mut link.direction, Direction::OneWay) != Direction::OneWay {
            let name = link.name.clone();
            self.exports.retain(|export| export.name != name);
        }
        Ok(())
    }
}

impl Link {
    /// Takes the endpoints of a repeated creation, and its request for two ways.
    fn update(&mut self, new: &NewLink) -> Result<(), Rejection> {
        let name = &self.name;
        if self.source.cluster_id != new.source.cluster_id {
            return refuse(format!(
                "the link `{name}` follows cluster {}, but these endpoints belong to cluster {}; correct them. If that source is lost, this cluster may have the last copy, which `promote` keeps",
                self.source.cluster_id, new.source.cluster_id
            ));
        }
        self.check_prefix(&new.prefix)?;
        if new.two_way && self.direction == Direction::OneWay {
            if self.state != LinkState::Following {
                return refuse(format!(
                    "the link `{name}` can become two-way only while it follows its source; see `admin replication status`"
                ));
            }
            self.direction = Direction::Joining;
        }
        self.source = new.source.clone();
        self.restart();
        Ok(())
    }

    /// Fails if the source's export was replaced by one with another prefix.
    pub fn check_prefix(&self, exported: &[u8]) -> Result<(), Rejection> {
        if self.prefix == exported {
            return Ok(());
        }
        refuse(format!(
            "the link `{}` has the prefix `{}`, but the source now exports `{}`; correct the export, or remove the link, which keeps its keys",
            self.name,
            excerpt(&self.prefix),
            excerpt(exported)
        ))
    }

    /// Fails as soon as a promotion has begun.
    pub fn check_not_promoted(&self) -> Result<(), Rejection> {
        let name = &self.name;
        match self.state {
            LinkState::Promoting => refuse(format!(
                "the promotion of `{name}` has begun; complete it with `admin replication promote {name}`"
            )),
            LinkState::Promoted { .. } => refuse(format!(
                "`{name}` was promoted; `create --overwrite` follows its source again, and discards the keys of this cluster"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that the keys are those of one version of the source.
    pub fn check_promotable(&self) -> Result<(), Rejection> {
        let name = &self.name;
        match self.state {
            LinkState::Copying => refuse(format!(
                "`{name}` cannot be promoted before its copy has ended, because its keys are incomplete; wait for it, or give it up with `admin replication remove {name}`"
            )),
            LinkState::Damaged => refuse(format!(
                "a recovery or an outdated data folder of this cluster may have lost keys of `{name}`; replace them by the source's with `admin replication resync {name}`, or use them as they are after `admin replication remove {name}`"
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn begin_promotion(&mut self, copy: u64, switch_id: u64) -> Result<(), Rejection> {
        self.check_promotable()?;
        if copy != self.copy {
            return Err(Rejection::Superseded);
        }
        if switch_id != 0 && switch_id != self.switch_id {
            return refuse("this switch was aborted; begin it again");
        }
        if !self.is_promoted() {
            (self.state, self.is_paused) = (LinkState::Promoting, false);
            self.progress.error.clear();
            self.restart();
        }
        Ok(())
    }

    pub(super) fn end_promotion(
        &mut self,
        source_version: Timestamp,
        local_version: Timestamp,
    ) -> Result<(), Rejection> {
        if self.state == LinkState::Promoting {
            self.state = LinkState::Promoted { local_version };
            self.progress.source_version = source_version;
        }
        if self.is_promoted() { Ok(()) } else { Err(Rejection::Superseded) }
    }
}
