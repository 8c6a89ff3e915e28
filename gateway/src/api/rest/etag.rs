//! Versions as entity tags (RFC 9110, section 8.8.3), and the conditions that use them.
//!
//! A tag is the version in quotes. Invariant: a condition that cannot be expressed is refused, never ignored.

use super::call::Call;
use axum::http::{HeaderName, HeaderValue, header};
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::Condition;
use rangedb_proto::v1::condition::{Absent, Predicate};
use rangedb_types::Timestamp;

/// The tag of a version.
pub fn tag(version: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{version}\"")).expect("digits and quotes are visible ASCII")
}

/// The tags in all lines of a header.
fn tags<'a>(
    call: &'a Call,
    name: HeaderName,
    field: &'static str,
) -> Result<Vec<&'a str>, Failure> {
    let lines = call.headers.get_all(name).into_iter().map(HeaderValue::to_str);
    let lines: Vec<&str> = lines
        .collect::<Result<_, _>>()
        .map_err(|_| Failure::invalid(field, "the header is not text"))?;
    Ok(lines.into_iter().flat_map(|line| line.split(',')).map(str::trim).collect())
}

/// True if the client already has this version, according to `If-None-Match`.
pub fn is_known(call: &Call, version: u64) -> Result<bool, Failure> {
    let version = version.to_string();
    let mut tags = tags(call, header::IF_NONE_MATCH, "If-None-Match")?.into_iter();
    Ok(tags.any(|tag| tag == "*" || tag.trim_start_matches("W/").trim_matches('"') == version))
}

/// Checks `If-Match` of a read that found this version. A weak tag never matches.
/// Fails with `ConditionFailed` if the header names only other tags.
pub fn check_match(call: &Call, version: u64) -> Result<(), Failure> {
    let tags = tags(call, header::IF_MATCH, "If-Match")?;
    if tags.is_empty() || tags.iter().any(|named| *named == "*" || tag(version) == *named) {
        return Ok(());
    }
    Err(Failure::ConditionFailed { current: Some((Bytes::new(), Timestamp(version))) })
}

/// The condition of a write: `If-Match` with a version, or `If-None-Match: *`.
pub fn write_condition(call: &Call) -> Result<Option<Condition>, Failure> {
    let matches = call.header(header::IF_MATCH, "If-Match")?;
    let differs = call.header(header::IF_NONE_MATCH, "If-None-Match")?;
    let predicate = match (matches, differs) {
        (None, None) => return Ok(None),
        (Some(tag), None) => Predicate::VersionIs(version_of(tag)?),
        (None, Some("*")) => Predicate::Absent(Absent {}),
        (None, Some(_)) => {
            let message = "a write accepts only `If-None-Match: *`: the key must not exist";
            return Err(Failure::invalid("If-None-Match", message));
        }
        (Some(_), Some(_)) => {
            return Err(Failure::invalid("If-Match", "use either If-Match or If-None-Match"));
        }
    };
    Ok(Some(Condition { predicate: Some(predicate) }))
}

fn version_of(tag: &str) -> Result<u64, Failure> {
    let version = tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"'));
    version.and_then(|version| version.parse().ok()).ok_or_else(|| {
        let message = "send one version in quotes, as the header ETag of an answer has it";
        Failure::invalid("If-Match", message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    fn call(headers: &[(&str, &str)]) -> Call {
        let mut request = axum::http::Request::get("/keys/a");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        Call::new(request.body(Body::empty()).unwrap(), &[]).unwrap().0
    }

    #[test]
    fn conditions_name_a_version_or_absence() {
        let predicate = |headers: &[(&str, &str)]| {
            write_condition(&call(headers)).map(|condition| condition?.predicate)
        };
        assert_eq!(predicate(&[]).unwrap(), None);
        assert_eq!(predicate(&[("if-match", "\"7\"")]).unwrap(), Some(Predicate::VersionIs(7)));
        assert_eq!(
            predicate(&[("if-none-match", "*")]).unwrap(),
            Some(Predicate::Absent(Absent {}))
        );
        for refused in [
            &[("if-match", "*")][..],
            &[("if-match", "W/\"7\"")],
            &[("if-match", "\"7\", \"8\"")],
            &[("if-match", "\"7\""), ("if-match", "\"8\"")],
            &[("if-none-match", "\"7\"")],
            &[("if-match", "\"7\""), ("if-none-match", "*")],
        ] {
            assert!(predicate(refused).is_err(), "{refused:?}");
        }
    }

    #[test]
    fn known_versions_are_recognised() {
        for (tags, known) in [
            ("\"7\"", true),
            ("W/\"7\"", true),
            ("\"6\", \"7\"", true),
            ("*", true),
            ("\"8\"", false),
        ] {
            assert_eq!(is_known(&call(&[("if-none-match", tags)]), 7).unwrap(), known, "{tags}");
        }
        assert!(!is_known(&call(&[]), 7).unwrap());
        assert_eq!(tag(7), "\"7\"");
    }
}
