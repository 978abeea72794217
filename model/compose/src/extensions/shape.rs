//! Lets one declaration both parse a value and describe it, so that the reference and the schema cannot be wrong.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use skep_model::units::{ByteSize, Nanos};

use crate::document::{YamlField, YamlMapReader, YamlValue};

/// The forms that a value may have.
pub(crate) enum Shape {
    Text,
    Flag,
    /// A whole number in this range.
    Integer(u32, u32),
    Duration,
    Size,
    /// One of these words.
    Choice(&'static [&'static str]),
    List(Box<Self>),
    /// A map of texts, whose keys the user chooses.
    Names,
    /// A map whose keys the user chooses, with values of this shape.
    Section(Box<Self>),
    Map(Vec<Key>),
    Either(Box<Self>, Box<Self>),
}

/// A key of a [`Shape::Map`].
pub(crate) struct Key {
    pub(crate) name: &'static str,
    /// The lines of its doc comment, in Markdown.
    pub(crate) doc: &'static [&'static str],
    pub(crate) shape: Shape,
    pub(crate) is_required: bool,
}

impl Key {
    pub(crate) fn of<T: Parse>(name: &'static str, doc: &'static [&'static str]) -> Self {
        Self { name, doc, shape: T::shape(), is_required: T::missing().is_none() }
    }

    /// Returns the whole doc comment.
    pub(crate) fn text(&self) -> String {
        let lines: Vec<&str> = self.doc.iter().map(|line| line.trim_prefix(' ')).collect();
        lines.join("\n")
    }

    /// Returns the first paragraph of the doc comment, on one line.
    pub(crate) fn summary(&self) -> String {
        self.text().split("\n\n").next().unwrap_or_default().replace('\n', " ")
    }

    /// Returns the other spelling that is accepted: `max_pause` for `max-pause`.
    pub(crate) fn alias(&self) -> Option<String> {
        (self.name.contains('-') && !self.name.starts_with("x-")).then(|| self.name.replace('-', "_"))
    }

    /// Takes this key from `keys`, the keys of the map `parent`.
    pub(crate) fn take<T: Parse>(&self, parent: &YamlField<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<T> {
        // After its last entry was removed, `allow:` must not open a route to everybody.
        let blank = keys.without_value(self.name).filter(|_| !self.name.starts_with("x-")).map(YamlField::key_location);
        let found = keys.take(self.name).or_else(|| keys.take(&self.alias()?));
        if let Some(location) = blank {
            anyhow::bail!("{location}: has no value: add one, or remove the key");
        }
        // An unset variable becomes an empty text.
        let is_empty = |field: &YamlField<'_>| field.text().is_ok_and(|text| text.is_empty());
        if let Some(field) = found.filter(|field| !(self.is_required && is_empty(field))) {
            return T::parse(&field);
        }
        T::missing().ok_or_else(|| parent.error_here(format_args!("{} is missing. {}", self.name, self.summary())))
    }
}

/// A value in one of Skep's extensions.
pub(crate) trait Parse: Sized {
    fn shape() -> Shape;

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self>;

    /// Returns the value for a missing key, or `None` if the key is required.
    fn missing() -> Option<Self> {
        None
    }
}

/// A [`Shape::Map`] whose keys can be part of a larger map.
pub(crate) trait Keys: Sized {
    fn keys() -> Vec<Key>;

    /// Takes its keys from `keys`, the keys of the map `parent`, and leaves the others.
    fn take(parent: &YamlField<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<Self>;
}

impl<T: Keys> Parse for T {
    fn shape() -> Shape {
        Shape::Map(T::keys())
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        let mut keys = field.keys()?;
        // A misspelt key is the usual reason for a missing one, and its error is more helpful.
        let value = T::take(field, &mut keys);
        keys.finish().and(value)
    }
}

/// Declares structs that implement [`Keys`]. A field that has another name in YAML is written `field as "name"`.
macro_rules! keys {
    ($(
        $(#[$meta:meta])*
        struct $name:ident { $($(#[doc = $doc:literal])+ $field:ident $(as $key:literal)?: $type:ty,)* }
    )*) => {$(
        $(#[$meta])*
        pub(crate) struct $name { $($(#[doc = $doc])+ pub(crate) $field: $type,)* }

        impl Keys for $name {
            fn keys() -> Vec<Key> {
                vec![$(keys!(@key $type, [$($key,)? stringify!($field)], $($doc)+)),*]
            }

            fn take(parent: &YamlField<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<Self> {
                // Take all keys before the first error, so that none of them counts as unknown.
                $(let $field = keys!(@key $type, [$($key,)? stringify!($field)], $($doc)+).take(parent, keys);)*
                Ok(Self { $($field: $field?,)* })
            }
        }
    )*};
    (@key $type:ty, $names:expr, $($doc:literal)+) => {
        Key::of::<$type>($names[0], &[$($doc),+])
    };
}
pub(crate) use keys;

/// Implements [`Parse`] for a type that a method of [`YamlField`] parses.
macro_rules! parse_with {
    ($type:ty, $shape:expr, $method:ident $(, $missing:expr)?) => {
        impl Parse for $type {
            fn shape() -> Shape {
                $shape
            }

            fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
                field.$method()
            }

            $(fn missing() -> Option<Self> {
                Some($missing)
            })?
        }
    };
}

parse_with!(String, Shape::Text, text);
parse_with!(bool, Shape::Flag, flag, false);
parse_with!(u16, Shape::Integer(0, u16::MAX.into()), number);
parse_with!(u32, Shape::Integer(0, u32::MAX), number);
parse_with!(NonZeroU32, Shape::Integer(1, u32::MAX), number);
parse_with!(Nanos, Shape::Duration, duration);
parse_with!(ByteSize, Shape::Size, bytes);
parse_with!(BTreeMap<String, String>, Shape::Names, labels, BTreeMap::new());

impl<T: Parse> Parse for Option<T> {
    fn shape() -> Shape {
        T::shape()
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        T::parse(field).map(Some)
    }

    fn missing() -> Option<Self> {
        Some(None)
    }
}

impl<T: Parse> Parse for Vec<T> {
    fn shape() -> Shape {
        Shape::List(Box::new(T::shape()))
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        field.items()?.iter().map(T::parse).collect()
    }

    fn missing() -> Option<Self> {
        Some(Self::new())
    }
}

/// A value that is either a scalar, or a list or a map.
pub(crate) enum Form<S, L> {
    Short(S),
    Long(L),
}

impl<S: Parse, L: Parse> Parse for Form<S, L> {
    fn shape() -> Shape {
        Shape::Either(Box::new(S::shape()), Box::new(L::shape()))
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        match field.node.kind {
            YamlValue::Scalar(_) => S::parse(field).map(Self::Short),
            YamlValue::List(_) | YamlValue::Map(_) => L::parse(field).map(Self::Long),
        }
    }
}

/// A list of texts, or one text without the brackets.
pub(crate) struct Texts(pub(crate) Vec<String>);

impl Parse for Texts {
    fn shape() -> Shape {
        Form::<String, Vec<String>>::shape()
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        field.texts().map(Self)
    }

    fn missing() -> Option<Self> {
        Some(Self(Vec::new()))
    }
}

/// A value with its place in the file, for errors that only show later.
pub(crate) struct Located<T> {
    pub(crate) value: T,
    location: String,
}

impl<T> Located<T> {
    pub(crate) fn error(&self, reason: impl std::fmt::Display) -> anyhow::Error {
        anyhow::anyhow!("{}: {reason}", self.location)
    }
}

impl<T: Parse> Parse for Located<T> {
    fn shape() -> Shape {
        T::shape()
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        Ok(Self { value: T::parse(field)?, location: field.location() })
    }
}
