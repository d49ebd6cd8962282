//! The filter of `--log` and of the setting `log`.

use std::str::FromStr;

use tracing_subscriber::filter::Targets;

/// Parses a level, or `module=level` pairs with commas between them.
pub(crate) fn parse_filter(text: &str) -> Result<Targets, String> {
    // `Targets` would read an empty part as the level `error`, and a space as part of a module's name.
    let parts = text.split(',').map(str::trim);
    let parts = Vec::from_iter(parts.filter(|part| !part.is_empty()));
    let filter = Targets::from_str(&parts.join(",")).map_err(|error| error.to_string())?;
    // It also takes any text for a module, so a level in quotes would turn logging off.
    let is_path = |name: &str| {
        name.chars()
            .all(|c| c.is_alphanumeric() || "_-:".contains(c))
    };
    if let Some((name, _)) = filter.iter().find(|(name, _)| !is_path(name)) {
        return Err(format!("{name:?} is neither a level nor a module"));
    }
    Ok(filter)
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

    #[test]
    fn text_that_names_no_module_is_refused() {
        for text in ["\"info\"", "*=debug", "a[span]=debug", "info a=debug"] {
            assert!(parse_filter(text).is_err(), "{text}");
        }
    }
}
