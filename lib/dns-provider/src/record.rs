//! Zones, names, and the values of records in their different forms.

use std::collections::BTreeSet;
use std::fmt;

use hickory_proto::rr::rdata::{A, AAAA, CNAME, TXT};
use hickory_proto::rr::{self, Name, RData};

use crate::error::Error;

/// A longer text consists of several strings (RFC 1035, section 3.3).
const STRING_BYTES_MAX: usize = 255;

/// A zone that a provider manages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Zone {
    pub name: String,
    /// The zone's id in the provider's API, or its name if the provider has no ids.
    pub(crate) id: String,
}

impl Zone {
    pub(crate) fn without_id(name: &str) -> Self {
        Self { name: name.to_owned(), id: name.to_owned() }
    }

    /// Returns `name` without the zone, or `@` for the zone's own name.
    pub(crate) fn relative<'a>(&self, name: &'a str) -> Option<&'a str> {
        if name == self.name { Some("@") } else { name.strip_suffix(&self.name)?.strip_suffix('.') }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.relative(name).is_some()
    }

    pub(crate) fn validate_member(&self, name: &str) -> Result<(), Error> {
        parse_name(name)?;
        if !self.contains(name) {
            return Err(Error::Invalid(format!("{name} is not in the zone {}", self.name)));
        }
        Ok(())
    }
}

/// Parses a name. A valid name needs no escaping in a URL or a zone file.
pub(crate) fn parse_name(name: &str) -> Result<Name, Error> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'*');
    let is_plain = name.split('.').all(|label| !label.is_empty() && label.bytes().all(is_allowed));
    match Name::from_ascii(format!("{name}.")) {
        Ok(parsed) if is_plain => Ok(parsed),
        _ => Err(Error::Invalid(format!("invalid domain name {name:?}"))),
    }
}

/// Converts a name to lower case and Punycode, and removes the dot at its end.
pub(crate) fn normalize_name(name: &str) -> String {
    let encode = |label: &str| match idna::punycode::encode_str(label) {
        Some(encoded) if !label.is_ascii() => format!("xn--{encoded}"),
        _ => label.to_owned(),
    };
    Vec::from_iter(name.trim_end_matches('.').to_lowercase().split('.').map(encode)).join(".")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordType {
    A,
    Aaaa,
    Cname,
    Txt,
}

impl RecordType {
    pub(crate) fn code(self) -> rr::RecordType {
        match self {
            Self::A => rr::RecordType::A,
            Self::Aaaa => rr::RecordType::AAAA,
            Self::Cname => rr::RecordType::CNAME,
            Self::Txt => rr::RecordType::TXT,
        }
    }

    /// Returns the canonical form of values that are to be written.
    pub(crate) fn validate(self, values: &BTreeSet<String>) -> Result<BTreeSet<String>, Error> {
        if self == Self::Cname && values.len() > 1 {
            return Err(Error::Invalid("a name can only have one CNAME record".to_owned()));
        }
        values.iter().map(|value| Ok(value_of(&self.data(value)?))).collect()
    }

    /// Converts a value for a DNS message.
    pub(crate) fn data(self, value: &str) -> Result<RData, Error> {
        let data = match self {
            Self::A => value.parse().ok().map(|address| RData::A(A(address))),
            Self::Aaaa => value.parse().ok().map(|address| RData::AAAA(AAAA(address))),
            Self::Cname => parse_name(&normalize_name(value)).ok().map(|name| RData::CNAME(CNAME(name))),
            Self::Txt if value.is_empty() || !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) => None,
            Self::Txt => TXT::try_new(value.as_bytes().chunks(STRING_BYTES_MAX)).ok().map(RData::TXT),
        };
        data.ok_or_else(|| Error::Invalid(format!("invalid value {value:?} for a record of type {self}")))
    }

    /// Formats a valid value as in a zone file: texts have quotes, and names end with a dot.
    pub(crate) fn to_zone_file(self, value: &str) -> String {
        match self {
            Self::A | Self::Aaaa => value.to_owned(),
            Self::Cname => format!("{value}."),
            Self::Txt => {
                let strings = value.as_bytes().chunks(STRING_BYTES_MAX).map(String::from_utf8_lossy);
                let quoted = strings.map(|text| format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")));
                quoted.collect::<Vec<_>>().join(" ")
            }
        }
    }

    /// Returns the canonical form of a value that a provider has sent. A text may have quotes or not.
    pub(crate) fn read(self, text: &str) -> Result<String, Error> {
        let data = match self {
            Self::A | Self::Aaaa => self.data(text).ok(),
            Self::Cname => return Ok(normalize_name(text)),
            Self::Txt if text.starts_with('"') => RData::try_from_str(self.code(), text).ok(),
            Self::Txt => return Ok(text.to_owned()),
        };
        let invalid = || Error::Failed(format!("the DNS provider returned an invalid {self} record: {text:?}"));
        data.as_ref().map(value_of).ok_or_else(invalid)
    }
}

impl fmt::Display for RecordType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.code().into())
    }
}

/// Returns the canonical form of a value in a DNS message.
pub(crate) fn value_of(data: &RData) -> String {
    match data {
        RData::CNAME(target) => normalize_name(&target.to_ascii()),
        RData::TXT(text) => String::from_utf8_lossy(&text.txt_data.concat()).into_owned(),
        other => other.to_string(),
    }
}
