//! The query of a URI.
//!
//! Invariant: a parameter that a route does not know, or that is given twice, is refused, so that a misspelt limit or
//! bound never has another meaning.

use super::decode::{self, Part};
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use std::str::FromStr;

/// Parameters of every route.
const COMMON: &[&str] = &["encoding", "timeout_ms"];

/// The parameters of a request.
#[derive(Debug, Default)]
pub struct Query {
    parameters: Vec<(&'static str, Vec<u8>)>,
    /// Keys in the path and the query are base64url.
    is_base64: bool,
}

impl Query {
    /// `known` are the names that the route accepts in addition to those of every route.
    pub fn parse(text: &str, known: &[&'static str]) -> Result<Self, Failure> {
        let mut query = Self::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode::percent_decode("query", name, Part::Query)?;
            let names = COMMON.iter().chain(known);
            let Some(name) = names.copied().find(|known| known.as_bytes() == name) else {
                let names = [COMMON, known].concat().join("`, `");
                let message = format!("there is no such parameter here; there are `{names}`");
                return Err(Failure::invalid("query", message));
            };
            if query.bytes(name).is_some() {
                return Err(Failure::invalid(name, "the parameter is given twice"));
            }
            query.parameters.push((name, decode::percent_decode(name, value, Part::Query)?));
        }
        query.is_base64 = match query.bytes("encoding") {
            None => false,
            Some(b"base64url") => true,
            Some(_) => {
                return Err(Failure::invalid("encoding", "the only encoding is `base64url`"));
            }
        };
        Ok(query)
    }

    fn bytes(&self, name: &str) -> Option<&[u8]> {
        let found = self.parameters.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| value.as_slice())
    }

    /// A parameter whose value is a word or a number.
    pub fn parse_value<T: FromStr>(&self, name: &'static str) -> Result<Option<T>, Failure> {
        let Some(value) = self.bytes(name) else { return Ok(None) };
        let parsed = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        parsed.map(Some).ok_or_else(|| Failure::invalid(name, "the value is not valid"))
    }

    /// A parameter that is `true` or `false`, also as Python (`True`) and PHP (`1`) write them. Its name alone means
    /// `true`.
    pub fn flag(&self, name: &'static str) -> Result<bool, Failure> {
        match self.bytes(name) {
            Some(b"" | b"true" | b"True" | b"1") => Ok(true),
            None | Some(b"false" | b"False" | b"0") => Ok(false),
            Some(_) => Err(Failure::invalid(name, "the value is `true` or `false`")),
        }
    }

    /// A parameter that is a key.
    pub fn key(&self, name: &'static str) -> Result<Option<Bytes>, Failure> {
        let Some(value) = self.bytes(name) else { return Ok(None) };
        decode::key_bytes(name, value.to_vec(), self.is_base64).map(Some)
    }

    /// Decodes the key in a path.
    pub fn path_key(&self, text: &str) -> Result<Bytes, Failure> {
        let bytes = decode::percent_decode("key", text, Part::Path)?;
        decode::key_bytes("key", bytes, self.is_base64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Query, Failure> {
        Query::parse(text, &["prefix", "limit", "reverse"])
    }

    #[test]
    fn parameters_have_types() {
        let query = parse("prefix=a%00+b&limit=5&&reverse").unwrap();
        assert_eq!(query.key("prefix").unwrap().unwrap(), "a\0 b");
        assert_eq!(query.parse_value("limit").unwrap(), Some(5_u64));
        assert!(query.flag("reverse").unwrap());
        assert!(!parse("reverse=false").unwrap().flag("reverse").unwrap());
        assert_eq!(parse("").unwrap().key("prefix").unwrap(), None);
        let binary = parse("encoding=base64url&prefix=_-8").unwrap();
        assert_eq!(binary.key("prefix").unwrap().unwrap(), &b"\xff\xef"[..]);
        assert_eq!(binary.path_key("_-8").unwrap(), &b"\xff\xef"[..]);
    }

    #[test]
    fn wrong_parameters_are_named() {
        for (text, field) in [
            ("limt=5", "query"),
            ("limit=5&limit=6", "limit"),
            ("prefix=%f", "prefix"),
            ("encoding=hex", "encoding"),
        ] {
            let refused = parse(text).unwrap_err();
            assert!(matches!(refused, Failure::Invalid { field: named, .. } if named == field));
        }
        assert!(parse("limit=-1").unwrap().parse_value::<u64>("limit").is_err());
        assert!(parse("reverse=yes").unwrap().flag("reverse").is_err());
        assert!(parse("encoding=base64url&prefix=%25").unwrap().key("prefix").is_err());
    }
}
