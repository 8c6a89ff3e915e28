//! Parses the header `Accept` (RFC 9110, section 12.5.1).

use axum::http::{HeaderMap, header};

/// The weight from 0 to 1 with which a request names a type; 0 if only a wildcard includes it.
pub fn weight(headers: &HeaderMap, media_type: &str) -> f32 {
    let lines = headers.get_all(header::ACCEPT).iter().filter_map(|line| line.to_str().ok());
    let of_range = |range: &str| {
        let mut parts = range.split(';').map(str::trim);
        parts.next().filter(|named| named.eq_ignore_ascii_case(media_type))?;
        let given = parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('='));
        Some(given.and_then(|number| number.parse::<f32>().ok()).unwrap_or(1.0))
    };
    lines.flat_map(|line| line.split(',')).find_map(of_range).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_types_have_a_weight() {
        let accept = "A/B; charset=utf-8, a/c;q=0, a/d ; Q=0.5, */*";
        let headers = HeaderMap::from_iter([(header::ACCEPT, accept.parse().unwrap())]);
        let weights = ["a/b", "a/c", "a/d", "a/e"].map(|named| weight(&headers, named));
        assert_eq!(weights, [1.0, 0.0, 0.5, 0.0]);
    }
}
