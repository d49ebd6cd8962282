//! Times, sizes and counts: parsed from the command line, and formatted for reports.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::format_description::well_known::Rfc3339;

/// Parses a duration such as `10s`, `500ms`, `250us` or `2m`. A plain number is seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    felix_uring_protocol::units::parse_duration(text).map_err(|error| error.to_string())
}

/// `1024`, `64K`, `1M`, `1GiB`: bytes, with binary multiples.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
    felix_uring_protocol::units::parse_size(text).map_err(|error| error.to_string())
}

/// `1000`, `50k`, `1.5M`, with an optional `/s`: a rate, with decimal multiples.
pub(crate) fn parse_rate(text: &str) -> Result<f64, String> {
    let text = text.trim().trim_end_matches("/s");
    let (number, factor) = match text.chars().last() {
        Some('k' | 'K') => (&text[..text.len() - 1], 1e3),
        Some('m' | 'M') => (&text[..text.len() - 1], 1e6),
        _ => (text, 1.0),
    };
    match number.parse::<f64>() {
        Ok(rate) if rate > 0.0 && rate.is_finite() => Ok(rate * factor),
        _ => Err("must be a rate such as 1000, 50k or 1.5M/s".to_string()),
    }
}

/// Parses seconds since 1970, or a time as in RFC 3339.
pub(crate) fn parse_time(text: &str) -> Result<SystemTime, String> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(UNIX_EPOCH + Duration::from_secs(seconds.into())),
        Err(_) => time::OffsetDateTime::parse(text, &Rfc3339)
            .map(SystemTime::from)
            .map_err(|_| "write seconds since 1970, or a time like 2030-01-31T12:00:00Z".into()),
    }
}

/// Formats a number of microseconds in us, ms or s, depending on its size.
pub(crate) fn micros(us: f64) -> String {
    match us {
        us if us < 1_000.0 => format!("{us:.0} us"),
        us if us < 1e6 => format!("{:.2} ms", us / 1e3),
        us => format!("{:.2} s", us / 1e6),
    }
}

/// Formats a whole number with thousands separators.
pub(crate) fn count(n: f64) -> String {
    let digits = format!("{:.0}", n.max(0.0));
    let mut out = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i) % 3 == 0 {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units() {
        assert_eq!(parse_duration("10s"), Ok(Duration::from_secs(10)));
        assert_eq!(parse_duration("1.5"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_duration("250us"), Ok(Duration::from_micros(250)));
        assert!(parse_duration("10x").is_err() && parse_duration("s").is_err());
        assert_eq!(parse_bytes("1K"), Ok(1024));
        assert_eq!(parse_bytes("16KiB"), Ok(16_384));
        assert!(parse_bytes("99999999999G").is_err() && parse_bytes("").is_err());
        assert_eq!(parse_bytes("1 GB"), Ok(1 << 30));
        assert_eq!(parse_duration("7d"), Ok(Duration::from_secs(7 * 86_400)));
        assert_eq!(parse_rate("50k/s"), Ok(50_000.0));
        assert!(parse_rate("0").is_err() && parse_rate("fast").is_err());
    }

    #[test]
    fn a_time_has_two_spellings() {
        assert_eq!(
            parse_time("1970-01-01T02:00:00+01:00").unwrap(),
            parse_time("3600").unwrap()
        );
        assert!(parse_time("noon").is_err());
    }

    #[test]
    fn numbers_read_well() {
        assert_eq!(count(1_234_567.4), "1,234,567");
        assert_eq!(count(999.0), "999");
        assert_eq!(micros(12.4), "12 us");
        assert_eq!(micros(1_250.0), "1.25 ms");
        assert_eq!(micros(2e6), "2.00 s");
    }
}
