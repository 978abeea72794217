//! Deserializes JSON like the Go standard library, because Docker clients and daemons rely on its
//! special rules.
//!
//! The case of field names is ignored. A field that is `null` is treated as missing. If a value in
//! a map is `null`, it becomes the default value of its type.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize as _, forward_to_deserialize_any};
use serde_json::{Error, Map, Value};

/// The most values in the body of a request. Parsed values can need 50 times the memory of their text.
pub const VALUES_MAX: usize = 500_000;

/// Returns whether a text has more than [`VALUES_MAX`] values, without parsing it.
#[must_use]
pub fn has_too_many_values(text: &[u8]) -> bool {
    let (mut is_in_string, mut is_escaped) = (false, false);
    // A value follows each of these characters, unless its list or map is empty.
    let precedes_value = |byte: &&u8| {
        let is_plain = !std::mem::take(&mut is_escaped);
        is_escaped = is_plain && **byte == b'\\';
        is_in_string ^= is_plain && **byte == b'"';
        !is_in_string && matches!(byte, b',' | b'[' | b'{')
    };
    text.len() > VALUES_MAX && text.iter().filter(precedes_value).nth(VALUES_MAX).is_some()
}

/// The reason why JSON cannot be deserialized.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("invalid JSON: {0}")]
    Syntax(Error),
    #[error("unexpected content after JSON: send a single value")]
    Trailing,
    #[error("{0}")]
    Mismatch(Error),
}

/// Deserializes a value from JSON text.
pub fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ReadError> {
    from_value(parse(bytes)?).map_err(ReadError::Mismatch)
}

fn parse(bytes: &[u8]) -> Result<Value, ReadError> {
    let mut values = serde_json::Deserializer::from_slice(bytes);
    let value = Value::deserialize(&mut values).map_err(ReadError::Syntax)?;
    values.end().map_err(|_| ReadError::Trailing)?;
    Ok(value)
}

/// Like [`read`], for JSON that is already parsed.
pub fn from_value<T: DeserializeOwned>(value: Value) -> Result<T, Error> {
    T::deserialize(GoCompatibleDeserializer(value))
}

/// A JSON value that is deserialized like in Go.
struct GoCompatibleDeserializer(Value);

impl<'de> Deserializer<'de> for GoCompatibleDeserializer {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Object(members) => visitor.visit_map(map_access(members.into_iter().collect())),
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Self))),
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => number.deserialize_any(visitor),
            Value::String(text) => visitor.visit_string(text),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // Call `visit_map` directly to keep the binary small. `deserialize_any` can call any
        // `visit_*` method, so the compiler would generate all of them for every struct.
        visitor.visit_map(map_access(struct_members(self.0, fields)?))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        Self(if self.0.is_null() { Value::Object(Map::new()) } else { self.0 }).deserialize_any(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        Self(if self.0.is_null() { Value::Array(Vec::new()) } else { self.0 }).deserialize_any(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str bytes byte_buf unit unit_struct tuple
        tuple_struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for GoCompatibleDeserializer {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn map_access<'de>(members: Vec<(String, Value)>) -> impl MapAccess<'de, Error = Error> {
    MapDeserializer::new(members.into_iter().map(|(name, value)| (name, GoCompatibleDeserializer(value))))
}

/// Returns the members of an object that match the names in `fields`, ignoring case. If several
/// members match the same field, the one with the exact name takes precedence.
fn struct_members(object: Value, fields: &[&str]) -> Result<Vec<(String, Value)>, Error> {
    let members = match object {
        Value::Object(members) => members,
        Value::Null => Map::new(),
        other => return Err(Error::custom(format_args!("expected an object instead of {other}"))),
    };
    let mut named = Vec::with_capacity(members.len());
    let mut others = Vec::new();
    for (name, value) in members.into_iter().filter(|(_, value)| !value.is_null()) {
        if fields.contains(&name.as_str()) {
            named.push((name, value));
        } else {
            others.push((name, value));
        }
    }
    for (name, value) in others {
        if let Some(&field) = fields.iter().find(|field| field.eq_ignore_ascii_case(&name))
            && named.iter().all(|(taken, _)| taken != field)
        {
            named.push((field.to_owned(), value));
        }
    }
    Ok(named)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Outer {
        name: String,
        inner: Option<Vec<Inner>>,
        labels: BTreeMap<String, String>,
        ports: BTreeMap<String, Vec<Inner>>,
    }

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Inner {
        ratio: f32,
        count: u8,
    }

    #[test]
    fn struct_fields_match_in_any_case_but_map_keys_stay_unchanged() {
        let text = r#"{"NAME": "n", "name": "m", "inner": [{"RATIO": 0.5, "Count": 2, "count": 3}],
            "labels": {"Name": "kept", "name": "too"}}"#;
        let outer: Outer = read(text.as_bytes()).unwrap();
        assert_eq!(outer.inner, Some(vec![Inner { ratio: 0.5, count: 2 }]));
        assert_eq!(outer.labels, BTreeMap::from([("Name".into(), "kept".into()), ("name".into(), "too".into())]));
    }

    #[test]
    fn null_is_the_default_value() {
        let outer: Outer =
            read(br#"{"Name": null, "Inner": null, "Labels": {"a": null}, "Ports": {"80": null}}"#).unwrap();
        assert_eq!((outer.name.as_str(), outer.inner), ("", None));
        assert_eq!(outer.labels, BTreeMap::from([("a".into(), String::new())]));
        assert_eq!(outer.ports, BTreeMap::from([("80".into(), Vec::new())]));
        assert_eq!(read::<Vec<Outer>>(b"null").unwrap(), []);
    }

    #[test]
    fn invalid_json_is_rejected() {
        for (text, want) in [
            ("{", "invalid JSON"),
            ("{} {}", "after JSON"),
            (r#"{"inner": [{"count": 256}]}"#, "256"),
            ("[]", "expected an object instead of []"),
        ] {
            let error = read::<Outer>(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
    }

    #[test]
    fn invalid_command_error_names_the_expected_types() {
        let error = read::<crate::container::ContainerConfig>(br#"{"Cmd": 5}"#).unwrap_err().to_string();
        assert!(error.contains("expected a string or an array of strings"), "{error}");
    }
}
