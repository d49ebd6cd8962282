//! The filter of `--log` and of the setting `log`.

use tracing_subscriber::filter::{ParseError, Targets};

/// Parses a level, or `module=level` pairs with commas between them.
pub fn parse_filter(text: &str) -> Result<Targets, ParseError> {
    // `Targets` would read an empty part as the level `error`, and a space as part of a module's name.
    let parts = text.split(',').map(str::trim);
    let parts = Vec::from_iter(parts.filter(|part| !part.is_empty()));
    parts.join(",").parse()
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn spaces_and_spare_commas_change_nothing() {
        for text in ["info,a::b=debug", " info, a::b=debug ", "info,,a::b=debug,"] {
            let filter = parse_filter(text).unwrap();
            assert!(filter.would_enable("a::b::c", &Level::DEBUG), "{text:?}");
            assert!(filter.would_enable("a", &Level::INFO), "{text:?}");
            assert!(!filter.would_enable("a", &Level::DEBUG), "{text:?}");
        }
    }
}
