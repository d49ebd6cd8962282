//! Times and sizes on the command line.

use std::time::Duration;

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
}
