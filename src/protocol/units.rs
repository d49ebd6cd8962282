//! Sizes and durations as people write them: one grammar for flags, files and the load tool.

use std::time::Duration;

use bytesize::ByteSize;

/// Text that is no size or no duration; the message says what to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnitError(&'static str);

const NO_SIZE: UnitError = UnitError("must be a size such as 100, 64KiB or 1.5 GB");
const NO_TIME: UnitError = UnitError("must be a time such as 500ms, 10s, 1h 30m or 7d");

/// The leading number without its underscores, and the rest.
fn split(text: &str) -> (String, &str) {
    let text = text.trim();
    let text = text.strip_prefix('+').unwrap_or(text);
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, '.' | '_'));
    (
        text[..text.len() - rest.len()].replace('_', ""),
        rest.trim(),
    )
}

/// Bytes: `4096`, `64K`, `1GiB`, `1.5 GB`. Every multiple is binary, so `1 GB` is `1GiB`.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    let (number, unit) = split(text);
    match unit.to_ascii_lowercase().trim_end_matches(['i', 'b']) {
        "" | "byte" | "bytes" => number.parse().or(Err(NO_SIZE)),
        prefix => match format!("{number} {prefix}ib").parse() {
            // The library saturates.
            Ok(ByteSize(u64::MAX)) => Err(UnitError("is too large")),
            Ok(ByteSize(bytes)) => Ok(bytes),
            Err(_) => Err(NO_SIZE),
        },
    }
}

/// `250us`, `1.5s`, `1h 30m`, `7 days`. A plain number is seconds.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let (number, rest) = split(text);
    let rest = if rest.is_empty() { "s" } else { rest };
    if rest
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return Err(UnitError("has the ambiguous unit M; write min or months"));
    }
    let parse = |number: &str| {
        humantime::parse_duration(&format!("{number}{}", rest.to_lowercase())).or(Err(NO_TIME))
    };
    if number.contains('.') && rest.chars().all(char::is_alphabetic) {
        // The library refuses `.5s` and `0.001h`.
        let count: f64 = number.parse().or(Err(NO_TIME))?;
        Duration::try_from_secs_f64(count * parse("1")?.as_secs_f64()).or(Err(NO_TIME))
    } else if rest.starts_with(char::is_alphabetic) {
        parse(&number)
    } else {
        Err(NO_TIME)
    }
}

/// A duration as a whole number of `unit`s, which is also what a plain number counts.
#[doc(hidden)]
pub fn count_of(unit: Duration, text: &str) -> Option<u64> {
    if let (number, "") = split(text) {
        return number.parse().ok();
    }
    let (nanos, unit) = (parse_duration(text).ok()?.as_nanos(), unit.as_nanos());
    u64::try_from(nanos / unit)
        .ok()
        .filter(|_| nanos % unit == 0)
}

/// Whole seconds, where a forgotten unit could delete records: a plain number is refused.
#[doc(hidden)]
pub fn seconds_with_unit(text: &str) -> Option<u64> {
    count_of(Duration::from_secs(1), text).filter(|_| !split(text).1.is_empty())
}

/// Parses a flag that counts from 1 to `max` units of `unit_ms`.
#[doc(hidden)]
pub fn time_flag(unit_ms: u64, max: u64) -> impl Fn(&str) -> Result<u64, String> + Clone {
    let unit = Duration::from_millis(unit_ms);
    move |text| {
        let count = count_of(unit, text).filter(|count| (1..=max).contains(count));
        count.ok_or_else(|| {
            format!(
                "must be 1 to {max} times {}",
                humantime::format_duration(unit)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_multiple_of_a_size_is_binary() {
        for text in "1GiB|1 GB|1g|1Gi| 1024 mb |1\u{a0}GB|1_073_741_824|+1073741824B".split('|') {
            assert_eq!(parse_size(text), Ok(1 << 30), "{text}");
        }
        assert_eq!(parse_size("1.5K"), Ok(1536));
        for text in "|GB|-1|1.5|1,5 GB|1 000|1 5K|1x|7d|99999999999G".split('|') {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_exact_or_refused() {
        for text in "90|90.|90S|1.5m|1m 30s|.025h|90_000 ms|+90 seconds".split('|') {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(90)), "{text}");
        }
        for text in "|s|-1s|1M|1 5m|1,5h|1h30|1GB|99999999999999999999d".split('|') {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        let millis =
            ["7", "2s", "1500us", "1.5"].map(|text| count_of(Duration::from_millis(1), text));
        assert_eq!(millis, [Some(7), Some(2000), None, None]);
        assert_eq!(["7", "7d"].map(seconds_with_unit), [None, Some(604_800)]);
    }
}
