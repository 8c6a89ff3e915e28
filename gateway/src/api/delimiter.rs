//! Checks the delimiter of a range read.

use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::RangeRequest;
use rangedb_types::delimiter::Delimiter;
use rangedb_types::limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX};
use rangedb_types::{FeatureGate, FeatureLevel, Span};

/// The delimiter of a request whose bounds are valid, if it has one.
pub fn of_request(
    request: &RangeRequest,
    levels: &FeatureGate,
) -> Result<Option<Delimiter>, Failure> {
    let RangeRequest { start, end, prefix, delimiter, .. } = request;
    if delimiter.is_empty() && prefix.is_empty() {
        return Ok(None);
    }
    let span = Span { start: start.to_vec(), end: end.to_vec() };
    if prefix.len() > KEY_BYTES_MAX || !Span::of_prefix(prefix).covers(&span) {
        let message =
            "the prefix must fit into a key, and all keys from `start` to `end` must begin with it";
        return Err(Failure::invalid("prefix", message));
    }
    let Some(checked) = Delimiter::new(delimiter, prefix.len()) else {
        let message = format!(
            "the delimiter has {} bytes; it must have 1 to {DELIMITER_BYTES_MAX}",
            delimiter.len()
        );
        return Err(Failure::invalid("delimiter", message));
    };
    if request.count_only {
        return Err(Failure::invalid("delimiter", "a read that counts has no delimiter"));
    }
    // An older node would return all keys.
    if !levels.is_active(FeatureLevel::SIXTH) {
        let message = "a delimiter needs feature level 6; finish the upgrade with `admin upgrade finalise` first";
        return Err(Failure::NotAvailable { feature: "delimiter", message: message.to_owned() });
    }
    Ok(Some(checked))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{ClusterLevels, SupportedLevels};

    fn at(level: FeatureLevel, request: &RangeRequest) -> Result<Option<Delimiter>, Failure> {
        let levels = ClusterLevels { target: level, active: level };
        of_request(request, &FeatureGate::new(SupportedLevels::THIS_RELEASE, levels))
    }

    fn list() -> RangeRequest {
        let (start, end, prefix, delimiter) = ("a/".into(), "a0".into(), "a/".into(), "/".into());
        RangeRequest { start, end, prefix, delimiter, ..RangeRequest::default() }
    }

    #[test]
    fn a_delimiter_is_refused_while_older_nodes_may_run() {
        assert_eq!(at(FeatureLevel::SIXTH, &list()), Ok(Delimiter::new(b"/", 2)));
        assert!(matches!(at(FeatureLevel(5), &list()), Err(Failure::NotAvailable { .. })));
        assert_eq!(at(FeatureLevel(5), &RangeRequest::default()), Ok(None));
    }

    #[test]
    fn an_invalid_delimiter_or_prefix_is_refused() {
        for request in [
            RangeRequest { delimiter: "".into(), ..list() },
            RangeRequest { delimiter: vec![b'/'; DELIMITER_BYTES_MAX + 1].into(), ..list() },
            RangeRequest { start: "a".into(), ..list() },
            RangeRequest { end: "".into(), ..list() },
            RangeRequest { count_only: true, ..list() },
        ] {
            let checked = at(FeatureLevel::SIXTH, &request);
            assert!(matches!(checked, Err(Failure::Invalid { .. })), "{request:?}");
        }
    }
}
