//! The parameters of a URL's query. Each is declared once, for the parser and for the OpenAPI description.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::time::Duration;

use felix_uring_client::PositionOrAge;
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use percent_encoding::percent_decode_str;

use crate::problem::Problem;

const HOUR_MS: i64 = 3_600_000;
/// Brokers would shorten a longer claim or delay to this.
const LONGEST_CLAIM_MS: i64 = 12 * HOUR_MS;

pub(crate) struct Parameter {
    pub name: &'static str,
    pub about: &'static str,
    /// `None` for text.
    pub range: Option<RangeInclusive<i64>>,
}

pub(crate) const KEY: Parameter = Parameter {
    name: "key",
    about: "Any bytes, which choose the shard. Records without a key go to shard 0.",
    range: None,
};
pub(crate) const SHARD: Parameter = Parameter {
    name: "shard",
    about: "Only this shard. A page needs it if the stream has several.",
    range: Some(0..=MAX_STREAM_SHARDS as i64 - 1),
};
pub(crate) const FROM: Parameter = Parameter {
    name: "from",
    about: "`earliest` (the default), `latest`, an offset, a time with its zone, or an age such as `15m`.",
    range: None,
};
pub(crate) const LIMIT: Parameter = Parameter {
    name: "limit",
    about: "The most records in the answer: by default 100 in a page, and 1 in a poll.",
    range: Some(1..=1000),
};
pub(crate) const WAIT_MS: Parameter = Parameter {
    name: "wait_ms",
    about: "How long to wait for a record. By default the answer comes at once.",
    range: Some(0..=60_000),
};
pub(crate) const VISIBILITY_MS: Parameter = Parameter {
    name: "visibility_ms",
    about: "How long the claims last from now. By default the stream's settings decide.",
    range: Some(1..=LONGEST_CLAIM_MS),
};
pub(crate) const DELAY_MS: Parameter = Parameter {
    name: "delay_ms",
    about: "How long the records rest before they come again. By default the stream's settings decide.",
    range: Some(1..=LONGEST_CLAIM_MS),
};
pub(crate) const TTL_MS: Parameter = Parameter {
    name: "ttl_ms",
    about: "How long the value lasts. By default it lasts forever.",
    range: Some(1..=10 * 366 * 24 * HOUR_MS),
};
pub(crate) const ADD: Parameter = Parameter {
    name: "add",
    about: "What is added, 1 by default. It may be negative.",
    range: Some(i64::MIN..=i64::MAX),
};

enum Value<'a> {
    Number(i64),
    Bytes(Cow<'a, [u8]>),
}

pub(crate) struct Query<'a>(Vec<(&'static str, Value<'a>)>);

/// Forms write a space as `+`. A library for forms would also replace bytes that are not UTF-8, and so change a key.
fn decoded(text: &str) -> Cow<'_, [u8]> {
    if text.contains('+') {
        return Vec::from_iter(percent_decode_str(&text.replace('+', " "))).into();
    }
    percent_decode_str(text).into()
}

impl Parameter {
    fn parse<'a>(&self, text: &'a str) -> Result<Value<'a>, Problem> {
        let bytes = decoded(text);
        let Some(range) = &self.range else {
            return Ok(Value::Bytes(bytes));
        };
        let number = String::from_utf8_lossy(&bytes).parse().ok();
        let number = number.filter(|number| range.contains(number));
        number.map(Value::Number).ok_or_else(|| {
            let (name, least, most) = (self.name, range.start(), range.end());
            Problem::invalid(format!(
                "{name} must be a whole number from {least} to {most}"
            ))
        })
    }
}

impl<'a> Query<'a> {
    /// An unknown parameter is refused, because a misspelt `ttl_ms` or `key` would otherwise go unnoticed.
    pub(crate) fn parse(text: &'a str, known: &[&Parameter]) -> Result<Self, Problem> {
        let mut query = Self(Vec::new());
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let parameter = known.iter().find(|known| known.name == name);
            let Some(parameter) = parameter.filter(|parameter| query.get(parameter).is_none())
            else {
                let names = Vec::from_iter(known.iter().map(|known| known.name));
                return Err(Problem::invalid(format!(
                    "a parameter is unknown or repeated; this request takes [{}]",
                    names.join(", ")
                )));
            };
            query.0.push((parameter.name, parameter.parse(value)?));
        }
        Ok(query)
    }

    fn get(&self, parameter: &Parameter) -> Option<&Value<'a>> {
        let given = self.0.iter().find(|(name, _)| *name == parameter.name);
        given.map(|(_, value)| value)
    }

    pub(crate) fn bytes(&self, parameter: &Parameter) -> Option<&[u8]> {
        match self.get(parameter)? {
            Value::Bytes(bytes) => Some(bytes),
            Value::Number(_) => None,
        }
    }

    /// `T` must hold the parameter's range.
    pub(crate) fn number<T: TryFrom<i64>>(&self, parameter: &Parameter) -> Option<T> {
        match self.get(parameter)? {
            Value::Number(number) => T::try_from(*number).ok(),
            Value::Bytes(_) => None,
        }
    }

    /// Zero if the parameter is not given.
    pub(crate) fn duration(&self, parameter: &Parameter) -> Duration {
        Duration::from_millis(self.number(parameter).unwrap_or(0))
    }

    pub(crate) fn start(&self) -> Result<PositionOrAge, Problem> {
        let text = String::from_utf8_lossy(self.bytes(&FROM).unwrap_or(b"earliest"));
        let refusal = |why| Problem::invalid(format!("from: {why}; a plus sign is written %2B"));
        text.parse().map_err(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_keeps_every_byte() {
        let all = Vec::from_iter(0..=u8::MAX);
        let encoded = percent_encoding::percent_encode(&all, percent_encoding::NON_ALPHANUMERIC);
        let text = format!("key={encoded}+a=b");
        let query = Query::parse(&text, &[&KEY]).unwrap();
        assert_eq!(query.bytes(&KEY).unwrap(), [&all[..], b" a=b"].concat());
    }

    #[test]
    fn unknown_repeated_and_excessive_parameters_are_refused() {
        assert_eq!(
            Query::parse("limit=7&", &[&LIMIT]).unwrap().number(&LIMIT),
            Some(7)
        );
        for text in [
            "ttl=1",
            "limit=1&limit=1",
            "limit=0",
            "limit=1001",
            "limit",
            "limit=1.5",
        ] {
            assert!(Query::parse(text, &[&LIMIT]).is_err(), "{text}");
        }
    }
}
