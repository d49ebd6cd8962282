//! Reads one TOML table key by key, and reports each wrong type and unknown key with its line number.
//!
//! Serde stops at the first mistake; an operator wants all of them at once. So the caller reads each key that it knows,
//! and `Section::finish` reports the remaining keys as unknown.

use std::collections::BTreeSet;

use std::ops::RangeInclusive;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::fault::{Faults, nearest};

/// A value and the line it stands on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located<T> {
    /// The value.
    pub value: T,
    /// Its line, counted from 1.
    pub line: u32,
}

/// One table being read.
#[derive(Debug)]
pub struct Section<'t, 'i> {
    /// The table's name in messages, such as `[[stream]]`.
    title: &'static str,
    /// The line the table starts on.
    pub line: u32,
    table: &'t DeTable<'i>,
    known: Vec<&'static str>,
    defaultable: &'static [&'static str],
}

impl<'t, 'i> Section<'t, 'i> {
    /// Starts reading `table`, which begins at `line`.
    pub fn new(title: &'static str, line: u32, table: &'t DeTable<'i>) -> Self {
        Self {
            title,
            line,
            table,
            known: Vec::new(),
            defaultable: &[],
        }
    }

    fn get(&mut self, key: &'static str) -> Option<&'t Spanned<DeValue<'i>>> {
        self.known.push(key);
        let dashed = || {
            key.contains('_')
                .then(|| self.table.get(key.replace('_', "-").as_str()))?
        };
        let value = self.table.get(key).or_else(dashed)?;
        let is_default =
            self.defaultable.contains(&key) && value.get_ref().as_str() == Some("default");
        (!is_default).then_some(value)
    }

    /// The value of `key` if `read` accepts its type. Any other type is reported.
    fn typed<T>(
        &mut self,
        faults: &mut Faults,
        key: &'static str,
        want: &str,
        read: impl FnOnce(&'t DeValue<'i>) -> Option<T>,
    ) -> Option<Located<T>> {
        let found = self.get(key)?;
        self.convert(faults, key, found, want, read)
    }

    fn convert<T>(
        &self,
        faults: &mut Faults,
        key: &str,
        found: &'t Spanned<DeValue<'i>>,
        want: &str,
        read: impl FnOnce(&'t DeValue<'i>) -> Option<T>,
    ) -> Option<Located<T>> {
        let line = faults.line_of(found.span().start);
        let value = read(found.get_ref());
        if value.is_none() {
            let cause = format!("{} {key} is {}", self.title, found.get_ref().type_str());
            faults.at(line, cause, format!("write {want}"));
        }
        value.map(|value| Located { value, line })
    }

    /// The table's keys, spelt with `_`.
    pub(super) fn keys(&self) -> BTreeSet<String> {
        let keys = self.table.keys();
        keys.map(|key| key.get_ref().replace('-', "_")).collect()
    }

    /// Makes these keys read as absent if their value is `"default"`.
    pub(super) fn allow_default(&mut self, keys: &'static [&'static str]) {
        self.defaultable = keys;
    }

    /// Reports that a required key is missing.
    pub fn missing(&self, faults: &mut Faults, key: &str, example: &str) {
        faults.at(
            self.line,
            format!("{} has no {key}", self.title),
            format!("add `{key} = {example}`"),
        );
    }

    /// A string, when the key is there.
    pub fn text(&mut self, faults: &mut Faults, key: &'static str) -> Option<Located<&'t str>> {
        self.typed(faults, key, "text in quotes", DeValue::as_str)
    }

    /// A string that must be there.
    pub fn required_text(
        &mut self,
        faults: &mut Faults,
        key: &'static str,
        example: &str,
    ) -> Option<Located<&'t str>> {
        if !self.table.contains_key(key) {
            self.known.push(key);
            self.missing(faults, key, example);
            return None;
        }
        self.text(faults, key)
    }

    /// A whole number inside `range`, when the key is there.
    pub fn number(
        &mut self,
        faults: &mut Faults,
        key: &'static str,
        range: RangeInclusive<u64>,
    ) -> Option<Located<u64>> {
        let found = self.typed(faults, key, "a whole number", DeValue::as_integer)?;
        let (integer, line) = (found.value, found.line);
        let digits = integer.as_str();
        let parsed = u64::from_str_radix(digits, integer.radix()).ok();
        match parsed.filter(|value| range.contains(value)) {
            Some(value) => Some(Located { value, line }),
            None => {
                let (low, high) = (range.start(), range.end());
                faults.at(
                    line,
                    format!("{} {key} is {digits}", self.title),
                    format!("use a whole number from {low} to {high}"),
                );
                None
            }
        }
    }

    /// Bytes as a number or with a unit, when the key is there.
    pub(super) fn size(&mut self, faults: &mut Faults, key: &'static str, max: u64) -> Option<u64> {
        let found = self.get(key)?;
        let Some(text) = found.get_ref().as_str() else {
            return Some(self.number(faults, key, 0..=max)?.value);
        };
        let bytes = felix_uring_protocol::units::parse_size(text)
            .ok()
            .filter(|bytes| *bytes <= max);
        if bytes.is_none() {
            faults.at(
                faults.line_of(found.span().start),
                format!("{} {key} is {text:?}", self.title),
                format!("use a size such as \"10GiB\", from 0 to {max} bytes"),
            );
        }
        bytes
    }

    /// A required point in time, in Unix seconds.
    pub(super) fn required_time(&mut self, faults: &mut Faults, key: &'static str) -> Option<u64> {
        const EXAMPLE: &str = "2026-01-31T12:00:00Z";
        let Some(found) = self.get(key) else {
            self.missing(faults, key, EXAMPLE);
            return None;
        };
        let text = match found.get_ref() {
            &DeValue::Datetime(mut moment) => {
                // TOML may leave out the seconds, but RFC 3339 may not.
                if let Some(time) = &mut moment.time {
                    time.second.get_or_insert(0);
                }
                moment.to_string()
            }
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(number) => number.to_string(),
            other => other.type_str().to_owned(),
        };
        let seconds = super::policy::parse_time(&text);
        if seconds.is_none() {
            faults.at(
                faults.line_of(found.span().start),
                format!("{} {key} is {text:?}", self.title),
                format!("write a time with its zone, {EXAMPLE}, or seconds since the epoch"),
            );
        }
        seconds
    }

    /// `true` or `false`, when the key is there.
    pub fn flag(&mut self, faults: &mut Faults, key: &'static str) -> Option<Located<bool>> {
        self.typed(faults, key, "true or false", DeValue::as_bool)
    }

    /// A list of strings, if the key is present. Each element of another type is reported separately.
    pub fn text_list(
        &mut self,
        faults: &mut Faults,
        key: &'static str,
    ) -> Option<Vec<Located<&'t str>>> {
        let want = "a list: [\"a\", \"b\"]";
        let array = self.typed(faults, key, want, DeValue::as_array)?.value;
        let text = |it| self.convert(faults, key, it, "text in quotes", DeValue::as_str);
        Some(array.iter().filter_map(text).collect())
    }

    /// The tables of `[[key]]`, none when the key is absent.
    pub fn tables(
        &mut self,
        faults: &mut Faults,
        key: &'static str,
        title: &'static str,
    ) -> Vec<Section<'t, 'i>> {
        let want = format!("tables that start with {title}");
        let Some(Located { value: array, .. }) = self.typed(faults, key, &want, DeValue::as_array)
        else {
            return Vec::new();
        };
        let table = |it| self.convert(faults, key, it, &want, DeValue::as_table);
        let section = |it: Located<_>| Section::new(title, it.line, it.value);
        array.iter().filter_map(table).map(section).collect()
    }

    /// Reports an unknown-key error for every key that the caller has not read.
    pub fn finish(mut self, faults: &mut Faults) {
        self.known.dedup();
        for key in self.table.keys() {
            let name: &str = key.get_ref();
            let usual = name.replace('-', "_");
            if self.known.contains(&name) || self.known.contains(&usual.as_str()) {
                if usual != name && self.table.contains_key(usual.as_str()) {
                    faults.at(
                        faults.line_of(key.span().start),
                        format!("{} has both {name} and {usual}", self.title),
                        "keep one of them",
                    );
                }
                continue;
            }
            let remedy = match nearest(name, self.known.iter().copied()) {
                Some(near) => format!("did you mean {near}?"),
                None => format!("known keys are {}", self.known.join(", ")),
            };
            let line = faults.line_of(key.span().start);
            faults.at(
                line,
                format!("{} has an unknown key {name:?}", self.title),
                remedy,
            );
        }
    }
}
