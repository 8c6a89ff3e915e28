//! The changes of exports.

use super::{Context, RECORDS_MAX, Records, check_claim, refuse};
use crate::claims::ClaimKind;
use crate::links::change::{Rejection, check_name};
use crate::links::export::{Export, HOLD_MAX, HOLD_MIN};
use rangedb_types::Timestamp;
use rangedb_types::limits::check_key;
use rangedb_types::text::excerpt;
use std::time::Duration;

impl Records {
    pub(super) fn allow(
        &mut self,
        name: &str,
        prefix: &[u8],
        hold_time: Duration,
        context: &Context,
    ) -> Result<(), Rejection> {
        check_name(name)?;
        if !prefix.is_empty() {
            check_key(prefix).map_err(|error| Rejection::Invalid(error.to_string()))?;
        }
        if !hold_time.is_zero() && !(HOLD_MIN..=HOLD_MAX).contains(&hold_time) {
            return Err(Rejection::Invalid("a hold lasts from 5 seconds to 24 hours".to_owned()));
        }
        check_claim(&self.claims_with(&context.other_claims), ClaimKind::Export, prefix)?;
        if self.export(name).is_err() {
            if self.exports.len() >= RECORDS_MAX {
                return refuse(format!("there are {RECORDS_MAX} exports; remove one first"));
            }
            self.exports.push(Export {
                id: context.next_id,
                name: name.to_owned(),
                prefix: prefix.to_vec(),
                history_id: context.now.0,
                target_cluster_id: String::new(),
                held_version: Timestamp::ZERO,
                hold_expires: Timestamp::ZERO,
                hold_time: HOLD_MAX,
                frozen: None,
                switch_id: 0,
                sent_version: if context.has_third_level { context.now } else { Timestamp::ZERO },
            });
        }
        let export = self.export_with(self.export(name)?.id)?;
        if export.prefix != prefix {
            return refuse(format!(
                "the export `{name}` has the prefix `{}`; choose another name, or remove it first",
                excerpt(&export.prefix)
            ));
        }
        if !hold_time.is_zero() {
            export.hold_time = hold_time;
        }
        let version = if export.is_held(context.now) { export.held_version } else { context.now };
        export.hold(version, context.now);
        Ok(())
    }

    /// Without a hold a link goes on until a range refuses its version.
    pub(super) fn hold(
        &mut self,
        id: u64,
        target_cluster_id: &str,
        version: Timestamp,
        context: &Context,
    ) -> Result<(), Rejection> {
        let export = self.export_with(id)?;
        if !export.admits(target_cluster_id) {
            return refuse("another cluster uses the export");
        }
        if version > context.now {
            return Err(Rejection::Invalid("the version lies in the future".to_owned()));
        }
        target_cluster_id.clone_into(&mut export.target_cluster_id);
        if context.has_third_level && !export.records_sent_version() {
            // The export is older than the level.
            export.sent_version = context.timestamps_until;
        } else if context.has_third_level && version.is_zero() {
            export.sent_version = export.sent_version.max(context.now);
        }
        let version = if version.is_zero() { context.now } else { version };
        if version >= context.oldest_kept {
            export.hold(version, context.now);
        }
        Ok(())
    }

    /// The sender finds out from the records whether the export is gone, or has gone back in time.
    pub(super) fn send(&mut self, id: u64, after: Timestamp, version: Timestamp) {
        if let Ok(export) = self.export_with(id)
            && export.records_sent_version()
            && !export.is_behind(after)
        {
            export.sent_version = export.sent_version.max(version);
        }
    }

    pub(super) fn freeze(
        &mut self,
        name: &str,
        switch_id: u64,
        version: Timestamp,
        context: &Context,
    ) -> Result<(), Rejection> {
        let Export { id, prefix, .. } = self.export(name)?;
        let mut others = self.claims_with(&context.other_claims);
        others.retain(|claim| (claim.kind, claim.id) != (ClaimKind::Switch, *id));
        check_claim(&others, ClaimKind::Switch, prefix)?;
        let export = self.export_with(*id)?;
        if switch_id < export.switch_id || (export.frozen.is_none() && !version.is_zero()) {
            return refuse("this switch was aborted; begin it again");
        }
        export.switch_id = switch_id;
        export.frozen = export.frozen.filter(|known| !known.is_zero()).or(Some(version));
        Ok(())
    }

    pub(super) fn thaw(&mut self, name: &str, switch_id: u64) -> Result<(), Rejection> {
        let export = self.export_with(self.export(name)?.id)?;
        if export.frozen.is_some() && switch_id <= export.switch_id {
            return refuse("another switch has begun meanwhile; complete or abort that one");
        }
        (export.frozen, export.switch_id) = (None, export.switch_id.max(switch_id));
        Ok(())
    }
}
