//! The parameters of a query: JSON texts that become constants.

use crate::dialect::Dialect;
use crate::error::QueryError;
use crate::fields::{FieldPath, Fields, Step};
use crate::json::elements;
use crate::limits::PARAMETER_BYTES_MAX;
use crate::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::borrow::Cow;

const FORMS: &str = "a parameter is a string, a number, true, false, null, {\"base64\": \"…\"}, or an array of them";

#[derive(Clone, Debug)]
pub enum Parameter {
    One(Value<'static>),
    List(Vec<Value<'static>>),
}

pub fn parse_all(texts: &[String]) -> Result<Vec<Parameter>, QueryError> {
    if texts.iter().map(String::len).sum::<usize>() > PARAMETER_BYTES_MAX {
        let limit = PARAMETER_BYTES_MAX >> 10;
        return Err(QueryError::Parameters(format!("the parameters have more than {limit} KiB")));
    }
    // In this dialect, `NaN` is not JSON.
    let whole = Fields::new(vec![FieldPath::default()], Dialect::Fifth);
    let parse_one = |(at, text): (usize, &String)| {
        let refuse = |why: &str| QueryError::Parameters(format!("${} {why}", at + 1));
        let parsed = match whole.extract(text.as_bytes()).text(0) {
            [] => return Err(refuse("is not JSON; a string needs double quotes")),
            json => match elements(json) {
                Some(elements) => elements.map(scalar).collect::<Option<_>>().map(Parameter::List),
                None => scalar(json).map(Parameter::One),
            },
        };
        parsed.ok_or_else(|| refuse(&format!("has no supported form: {FORMS}")))
    };
    texts.iter().enumerate().map(parse_one).collect()
}

/// The constant of valid JSON.
fn scalar(json: &[u8]) -> Option<Value<'static>> {
    let value = Value::from_json(json);
    if !matches!(value, Value::Composite(_)) {
        return Some(value.into_owned());
    }
    let member =
        Fields::new(vec![FieldPath(vec![Step::Member("base64".to_owned())])], Dialect::Fifth);
    match member.extract(json).value(0) {
        Value::String(text) if !json.contains(&b',') => {
            Some(Value::String(Cow::Owned(STANDARD.decode(text).ok()?)))
        }
        _ => None,
    }
}
