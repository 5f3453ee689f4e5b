//! A deserializer that converts each TOML value to the type of its field, wherever the meaning is beyond doubt.
//!
//! | the field is | it also takes |
//! |---|---|
//! | an integer | digits in quotes, a whole float, and a quantity if the key names a [`Unit`] |
//! | a string | a number, as it is written |
//! | a boolean | `"on"`, `"yes"`, `"true"`, `1` and their opposites |
//! | a list | one value |
//! | an enum | its variant in any letter case |
//!
//! A key may be in any letter case, have `-` for `_`, and lack its unit if the value has one.

use std::fmt;
use std::ops::Range;

use mooseng_types::switch;
use serde::de::value::{StrDeserializer, UsizeDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Error as _, Visitor};
use toml::de::{DeTable, DeValue};

use super::unit::Unit;

/// How much of a key or a value an error repeats.
const SHOWN_MAX: usize = 60;
/// Floats are exact up to here.
const FLOAT_EXACT_MAX: f64 = 9e15;

/// A problem, and its byte offset in the text if that is known yet.
#[derive(Debug)]
pub(super) struct Error {
    pub(super) at: Option<usize>,
    pub(super) problem: String,
}

impl Error {
    /// Places the error at the value of `key`, unless it has a place.
    fn of_key(self, key: &str, at: usize) -> Self {
        match self.at {
            Some(_) => self,
            None => Self { at: Some(at), problem: format!("{key}: {}", self.problem) },
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)
    }
}

impl std::error::Error for Error {}

impl de::Error for Error {
    fn custom<T: fmt::Display>(problem: T) -> Self {
        Self { at: None, problem: problem.to_string() }
    }
}

/// The top-level keys of a file that a type gets.
#[derive(Clone, Copy)]
pub(super) enum Keys {
    Only(&'static [&'static str]),
    Except(&'static [&'static str]),
}

impl Keys {
    fn include(self, written: &str) -> bool {
        let key = written.to_ascii_lowercase().replace('-', "_");
        match self {
            Self::Only(keys) => keys.contains(&key.as_str()),
            Self::Except(keys) => !keys.contains(&key.as_str()),
        }
    }
}

/// Parses TOML text. Each override is a key and a value that replace the text's. It gets an offset past the end of the
/// text, by which later steps recognise it.
pub(super) fn parse<T: DeserializeOwned>(
    text: &str,
    overrides: &[(String, String)],
    keys: Keys,
) -> Result<T, Error> {
    let syntax = |error: toml::de::Error| Error {
        at: error.span().map(|span| span.start),
        problem: error.message().into(),
    };
    let written = DeTable::parse(text).map_err(syntax)?.into_inner();
    let mut table: DeTable<'_> = written.into_iter().filter(|(key, _)| keys.include(key.get_ref())).collect();
    for (at, (key, value)) in (text.len() + 1..).zip(overrides) {
        table.remove(key.as_str());
        let value = DeValue::String(value.as_str().into());
        table.insert(toml::Spanned::new(at..at, key.as_str().into()), toml::Spanned::new(at..at, value));
    }
    let root = toml::Spanned::new(0..text.len(), DeValue::Table(table));
    T::deserialize(Value { text, value: &root, unit: None, needs_unit: false })
}

/// A value and its place in the text, for a program that edits the file. The fields are the start, the end and the
/// value.
#[derive(Debug, serde::Deserialize)]
pub struct Spanned<T>(usize, usize, T);

impl<T> Spanned<T> {
    /// Returns the bytes of the text that hold the value, with any quotes.
    #[must_use]
    pub const fn span(&self) -> Range<usize> {
        self.0..self.1
    }

    /// Returns the value.
    #[must_use]
    pub const fn get_ref(&self) -> &T {
        &self.2
    }
}

/// Returns the keys of a struct that derives `Deserialize`.
#[must_use]
pub fn keys<T: DeserializeOwned>() -> &'static [&'static str] {
    struct Probe<'a>(&'a mut &'static [&'static str]);

    impl<'de> Deserializer<'de> for Probe<'_> {
        type Error = Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
            Err(Error::custom("only the keys are wanted"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            keys: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Error> {
            *self.0 = keys;
            self.deserialize_any(visitor)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut keys: &[&str] = &[];
    // The probe always fails, after it has recorded the keys.
    drop(T::deserialize(Probe(&mut keys)));
    keys
}

#[derive(Clone, Copy)]
struct Value<'a> {
    /// The whole file.
    text: &'a str,
    value: &'a toml::Spanned<DeValue<'a>>,
    unit: Option<Unit>,
    /// The key was written without its unit of time, so a bare number could mean anything.
    needs_unit: bool,
}

impl<'a> Value<'a> {
    /// Returns the content of a string, or a number as it is written.
    fn word(self) -> Option<&'a str> {
        match self.value.get_ref() {
            DeValue::String(text) => Some(text.as_ref()),
            DeValue::Integer(_) | DeValue::Float(_) => self.text.get(self.value.span()),
            _ => None,
        }
    }

    /// Returns the value if it is a whole number without a unit.
    fn whole_number(self) -> Option<i128> {
        match self.value.get_ref() {
            DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix()).ok(),
            // `1.000` is not accepted, because its writer may mean a thousand.
            DeValue::Float(number) if !number.as_str().ends_with(".000") => {
                let number = number.as_str().parse::<f64>().ok();
                number
                    .filter(|number| number.fract() == 0.0 && number.abs() <= FLOAT_EXACT_MAX)
                    .map(|number| number as i128)
            }
            DeValue::String(text) => text.trim().parse().ok(),
            _ => None,
        }
    }

    fn integer<'de, V: Visitor<'de>>(self, visitor: V, min: i128, max: i128) -> Result<V::Value, Error> {
        let Some(word) = self.word() else { return self.deserialize_any(visitor) };
        let invalid =
            |problem: &str| Error::custom(format_args!("{:?} is invalid ({problem})", shorten(word)));
        let plain_number = if self.needs_unit { None } else { self.whole_number() };
        let number = match (plain_number, self.unit) {
            (Some(number), _) => number,
            (None, Some(unit)) => unit.convert(word).map_err(|problem| invalid(&problem))?.into(),
            (None, None) => return Err(invalid("give a whole number")),
        };
        match (u64::try_from(number), i64::try_from(number)) {
            (Ok(unsigned), _) if number <= max => visitor.visit_u64(unsigned),
            (Err(_), Ok(signed)) if number >= min => visitor.visit_i64(signed),
            _ if number < min => Err(invalid("it is too small")),
            _ => Err(invalid("it is too large")),
        }
    }
}

macro_rules! integers {
    ($($method:ident $type:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.integer(visitor, <$type>::MIN.into(), <$type>::MAX.into())
        }
    )*};
}

impl<'de> Deserializer<'de> for Value<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value.get_ref() {
            DeValue::String(text) => visitor.visit_str(text),
            DeValue::Integer(_) => self.integer(visitor, i64::MIN.into(), u64::MAX.into()),
            DeValue::Float(number) => visitor.visit_f64(number.as_str().parse().map_err(Error::custom)?),
            DeValue::Boolean(value) => visitor.visit_bool(*value),
            DeValue::Datetime(time) => visitor.visit_string(time.to_string()),
            DeValue::Array(_) => self.deserialize_seq(visitor),
            DeValue::Table(_) => self.deserialize_struct("", &[], visitor),
        }
    }

    integers!(deserialize_u8 u8, deserialize_u16 u16, deserialize_u32 u32, deserialize_u64 u64);
    integers!(deserialize_i8 i8, deserialize_i16 i16, deserialize_i32 i32, deserialize_i64 i64);

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.word().and_then(switch::parse) {
            Some(value) => visitor.visit_bool(value),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.word() {
            Some(word) => visitor.visit_str(word),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items: Vec<_> = match self.value.get_ref() {
            DeValue::Array(items) => items.iter().collect(),
            DeValue::String(text) if text.is_empty() => Vec::new(),
            _ => vec![self.value],
        };
        visitor.visit_seq(Items { list: self, items: items.into_iter() })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let DeValue::Table(table) = self.value.get_ref() else { return self.deserialize_any(visitor) };
        let mut in_order: Vec<_> = table.iter().collect();
        in_order.sort_by_key(|(written, _)| written.span().start);
        let mut entries: Vec<Entry<'_>> = Vec::new();
        for (written, value) in in_order {
            let at = written.span().start;
            let (key, has_unit) = find_key(written.get_ref(), keys);
            let is_override = at > self.text.len();
            if is_override {
                entries.retain(|entry| entry.key != key);
            } else if keys.contains(&key) && entries.iter().any(|entry| entry.key == key) {
                return Err(Error { at: Some(at), problem: format!("{key} is given twice") });
            }
            let unit = Unit::of(key).map(|(_, unit)| unit);
            let needs_unit = !has_unit && matches!(unit, Some(Unit::Time(_)));
            entries.push(Entry { key, at, value: Value { value, unit, needs_unit, ..self } });
        }
        visitor.visit_map(Entries { entries: entries.into_iter(), current: None })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some(word) = self.word() else { return self.deserialize_any(visitor) };
        let variant = variants.iter().copied().find(|variant| is_spelling_of(word, variant));
        visitor.visit_enum(StrDeserializer::new(variant.unwrap_or_else(|| shorten(word))))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name != "Spanned" {
            return self.deserialize_seq(visitor);
        }
        let Range { start, end } = self.value.span();
        visitor.visit_seq(SpannedFields { offsets: [start, end].into_iter(), value: self })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    serde::forward_to_deserialize_any! {
        f32 f64 char bytes byte_buf unit unit_struct tuple map identifier
    }
}

/// Returns the key that `written` stands for, and `false` if it lacks that key's unit. An unknown key stays as it is.
fn find_key<'a>(written: &'a str, keys: &[&'static str]) -> (&'a str, bool) {
    if let Some(key) = keys.iter().copied().find(|key| is_spelling_of(written, key)) {
        return (key, true);
    }
    let has_stem = |key: &&str| Unit::of(key).is_some_and(|(stem, _)| is_spelling_of(written, stem));
    match keys.iter().copied().find(has_stem) {
        Some(key) => (key, false),
        // Without a list of keys the table is a map, whose keys must stay whole. Otherwise the key is only for an
        // error.
        None if keys.is_empty() => (written, true),
        None => (shorten(written), true),
    }
}

fn is_spelling_of(written: &str, name: &str) -> bool {
    let fold = |byte: u8| if byte == b'-' { b'_' } else { byte.to_ascii_lowercase() };
    written.trim().bytes().map(fold).eq(name.bytes().map(fold))
}

fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(SHOWN_MAX)]
}

struct Items<'a> {
    list: Value<'a>,
    items: std::vec::IntoIter<&'a toml::Spanned<DeValue<'a>>>,
}

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.items.next().map(|value| seed.deserialize(Value { value, ..self.list })).transpose()
    }
}

struct SpannedFields<'a> {
    offsets: std::array::IntoIter<usize, 2>,
    value: Value<'a>,
}

impl<'de> de::SeqAccess<'de> for SpannedFields<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        match self.offsets.next() {
            Some(offset) => seed.deserialize(UsizeDeserializer::new(offset)).map(Some),
            None => seed.deserialize(self.value).map(Some),
        }
    }
}

struct Entry<'a> {
    key: &'a str,
    at: usize,
    value: Value<'a>,
}

struct Entries<'a> {
    entries: std::vec::IntoIter<Entry<'a>>,
    current: Option<Entry<'a>>,
}

impl<'de> de::MapAccess<'de> for Entries<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.current = self.entries.next();
        let Some(Entry { key, at, .. }) = self.current else { return Ok(None) };
        let found = seed.deserialize(StrDeserializer::<Error>::new(key));
        found.map(Some).map_err(|error| Error { at: Some(at), ..error })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let entry = self.current.take().ok_or_else(|| Error::custom("a value has no key"))?;
        seed.deserialize(entry.value).map_err(|error| error.of_key(entry.key, entry.at))
    }
}
