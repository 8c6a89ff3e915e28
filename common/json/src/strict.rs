//! Reads documents of users, more strictly than `serde_json` does by itself.
//!
//! The reader restricts which JSON value may stand for which Rust type, and limits the length of lists. Invariants: a
//! struct is read only from an object, and an enum only from a string; a long string is cut before an error can quote
//! it, because serde's messages take up to seven times the length of what they quote.

use serde::de::value::StrDeserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor,
};
use std::borrow::Cow;
use std::fmt;

/// Maximum number of elements of a list. An element may take more memory than its text.
pub const ELEMENTS_MAX: usize = 10_000;
/// How much of a string an error quotes. The names of all members and variants are shorter.
const QUOTED_BYTES_MAX: usize = 40;
/// Up to this, a number with a fraction or an exponent is exact.
const EXACT_FLOAT_MAX: f64 = (1_u64 << 53) as f64;
/// Programs on Windows put it before UTF-8 (RFC 8259, section 8.1).
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Reads one document. Enums must consist of names only. An error has the line and column.
pub fn from_slice<'de, T: Deserialize<'de>>(text: &'de [u8]) -> serde_json::Result<T> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let mut deserializer = serde_json::Deserializer::from_slice(text);
    let document = T::deserialize(Strict(&mut deserializer))?;
    deserializer.end()?;
    Ok(document)
}

/// What a type has asked for, if that is neither an object nor a name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// A string of any length, or any value.
    Data,
    Integer,
    Other,
}

/// Wraps a deserializer, and the seeds and maps that it passes values through.
struct Strict<T>(T);

macro_rules! ask_for {
    (|$visitor:ident| $wrapped:expr => $($method:ident($($ignored:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $ignored,)* $visitor: V) -> Result<V::Value, D::Error> {
            self.0.deserialize_any($wrapped)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Strict<D> {
    type Error = D::Error;

    ask_for!(|it| Checked(it, Wanted::Data) => deserialize_any() deserialize_str() deserialize_string());
    ask_for!(|it| Checked(it, Wanted::Data) => deserialize_bytes() deserialize_byte_buf());
    ask_for!(|it| Object(it) => deserialize_map() deserialize_struct(&'static str, &'static [&'static str]));
    ask_for!(|it| Variant(it) => deserialize_enum(&'static str, &'static [&'static str]));
    ask_for!(|it| Checked(it, Wanted::Integer) => deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64());
    ask_for!(|it| Checked(it, Wanted::Integer) => deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64());
    ask_for!(|it| Checked(it, Wanted::Other) => deserialize_bool() deserialize_f32() deserialize_f64() deserialize_char());
    ask_for!(|it| Name(it) => deserialize_identifier());
    ask_for!(|it| Checked(it, Wanted::Other) => deserialize_unit() deserialize_unit_struct(&'static str));
    ask_for!(|it| Checked(it, Wanted::Other) => deserialize_seq() deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize));

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Checked(visitor, Wanted::Other))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        // A `RawValue` asks for its text by a name that no type has.
        if name.starts_with('$') {
            return self.0.deserialize_newtype_struct(name, visitor);
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_ignored_any(visitor)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Strict<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Strict(deserializer))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Strict<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(Strict(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Strict(seed))
    }
}

/// A list, and the number of its elements so far.
struct Counted<A>(A, usize);

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Counted<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let element = self.0.next_element_seed(Strict(seed))?;
        self.1 += usize::from(element.is_some());
        if self.1 > ELEMENTS_MAX {
            let message = format!("a list has more than {ELEMENTS_MAX} elements; use gRPC");
            return Err(Error::custom(message));
        }
        Ok(element)
    }
}

/// Passes only an object on to the visitor of a struct, whose code for other values is then not compiled.
struct Object<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for Object<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Strict(map))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        Err(E::invalid_type(Unexpected::Str(&cut(text)), &self))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<V::Value, A::Error> {
        Err(Error::invalid_type(Unexpected::Other("list"), &self))
    }
}

/// Passes only a string on to the visitor of an enum.
struct Variant<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for Variant<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        self.0.visit_enum(StrDeserializer::new(&cut(text)))
    }

    fn visit_map<A: MapAccess<'de>>(self, _: A) -> Result<V::Value, A::Error> {
        Err(Error::invalid_type(Unexpected::Other("object"), &self))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<V::Value, A::Error> {
        Err(Error::invalid_type(Unexpected::Other("list"), &self))
    }
}

/// Passes on the name of a member, which is always a string.
struct Name<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for Name<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        self.0.visit_str(&cut(text))
    }
}

/// Passes any value on to the visitor of another type.
struct Checked<V>(V, Wanted);

macro_rules! pass_on {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.0.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Checked<V> {
    type Value = V::Value;

    pass_on!(visit_u64(it: u64) visit_i64(it: i64) visit_bool(it: bool) visit_unit() visit_none());

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        if self.1 == Wanted::Data { self.0.visit_str(text) } else { self.0.visit_str(&cut(text)) }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Strict(map))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Counted(list, 0))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<V::Value, E> {
        // Many languages write a computed integer as `30000.0`, which is an integer in JSON Schema, too.
        let is_integer = number.fract() == 0.0 && number.abs() <= EXACT_FLOAT_MAX;
        if self.1 == Wanted::Integer && is_integer {
            return self.0.visit_i64(number as i64);
        }
        self.0.visit_f64(number)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Strict(deserializer))
    }
}

fn cut(text: &str) -> Cow<'_, str> {
    if text.len() <= QUOTED_BYTES_MAX {
        return Cow::Borrowed(text);
    }
    Cow::Owned(format!("{}...", &text[..text.floor_char_boundary(QUOTED_BYTES_MAX)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(default, deny_unknown_fields)]
    struct Document {
        text: Option<String>,
        number: u32,
        flag: bool,
        kind: Option<Kind>,
        parts: Vec<Document>,
    }

    #[derive(Debug, Deserialize, PartialEq)]
    enum Kind {
        One,
    }

    fn read(text: &str) -> Result<Document, String> {
        from_slice(text.as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn values_keep_their_content() {
        let long = "é\"".repeat(100);
        let text = format!(
            "\u{feff}{{\"text\":{long:?},\"number\":3e4,\"flag\":true,\"kind\":\"One\",\"parts\":[{{\"text\":null}}]}}"
        );
        let (kind, parts) = (Some(Kind::One), vec![Document::default()]);
        let expected = Document { text: Some(long), number: 30_000, flag: true, kind, parts };
        assert_eq!(read(&text), Ok(expected));
    }

    /// Regression: the first was read as the next integer, and the second as a fraction.
    #[test]
    fn a_long_integer_with_a_decimal_point_keeps_its_last_digit() {
        let numbers: Vec<u64> = from_slice(b"[9007199254740972.0, 4006555990247806.0]").unwrap();
        assert_eq!(numbers, [9_007_199_254_740_972, 4_006_555_990_247_806]);
    }

    #[test]
    fn a_value_has_one_form() {
        for (text, words) in [
            ("[]", "list, expected an object at line 1"),
            (r#"{"parts":[["a",1]]}"#, "list, expected an object"),
            ("null", "null, expected an object"),
            (r#"{"kind":{"One":null}}"#, "object, expected a string"),
            (r#"{"kind":0}"#, "expected a string"),
            (r#"{"number":1.5}"#, "expected u32"),
            (r#"{"number":-1.0}"#, "expected u32"),
            (r#"{"flag":true,"flag":true}"#, "duplicate field `flag`"),
            ("{} {}", "trailing characters"),
        ] {
            let refused = read(text).unwrap_err();
            assert!(refused.contains(words), "{text}: {refused}");
        }
    }

    #[test]
    fn errors_quote_only_the_start_of_a_string() {
        let long = "\u{7f}é".repeat(10_000);
        for place in [
            "@",
            "{@:1}",
            r#"{"number":@}"#,
            r#"{"flag":@}"#,
            r#"{"kind":@}"#,
            r#"{"kind":{@:1}}"#,
            r#"{"parts":@}"#,
            r#"{"parts":[@]}"#,
            r#"{"parts":[{@:1}]}"#,
        ] {
            let refused = read(&place.replace('@', &format!("\"{long}\""))).unwrap_err();
            assert!(refused.len() < 300 && refused.contains(" column "), "{place}: {refused}");
        }
    }

    #[test]
    fn lists_are_limited() {
        let list = |length| read(&format!("{{\"parts\":[{}]}}", vec!["{}"; length].join(",")));
        assert_eq!(list(ELEMENTS_MAX).unwrap().parts.len(), ELEMENTS_MAX);
        assert!(list(ELEMENTS_MAX + 1).unwrap_err().contains("10000 elements"));
    }
}
