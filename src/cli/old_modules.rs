//! Keeps log filters working that name a module by its path in an earlier release.

use tracing_subscriber::filter::Directive;

/// Modules that were in both `felix_uring` and `felix_uring_broker`, and where their log lines come from today.
const OF_BOTH: [(&str, &str); 7] = [
    ("auth", "felix_uring_protocol::auth"),
    ("catalog", "felix_uring_protocol::catalog"),
    ("catalog::engine", "felix_uring_protocol::catalog::etcd"),
    ("driver::core", "felix_uring_engine::event_loop"),
    ("driver::core::runtime", "felix_uring_server::host"),
    ("driver::quic", "felix_uring_server::quic"),
    ("logging", "felix_uring_server::logging"),
];

/// Modules that were only in `felix_uring`.
const OF_ROOT: [(&str, &str); 7] = [
    ("admin", "felix_uring_server::admin"),
    ("catalog::etcd", "felix_uring_server::etcd"),
    ("cli", "felix_uring_cli"),
    ("cluster", "felix_uring_server::cluster"),
    ("config", "felix_uring_server::config"),
    ("driver", "felix_uring_server::lifecycle"),
    ("preflight", "felix_uring_server::preflight"),
];

/// Modules that were in `felix_uring_protocol` and in `felix_uring_server`.
const OF_PROTOCOL: [(&str, &str); 1] = [("catalog::engine", "felix_uring_protocol::catalog::etcd")];
const OF_SERVER: [(&str, &str); 1] = [("cli", "felix_uring_cli")];

/// The directives that select today what those of `filter` selected before.
pub(super) fn directives(filter: &str) -> impl Iterator<Item = Directive> + use<> {
    let mut renamed: Vec<_> = filter.split(',').flat_map(|it| rename(it.trim())).collect();
    // A directive replaces an earlier one for the same module, and the one with the longer old path has to win.
    renamed.sort_by_key(|(old_length, _)| *old_length);
    renamed.into_iter().filter_map(|(_, it)| it.parse().ok())
}

/// Today's spellings of `directive`, each with the length of the old path below its crate.
fn rename(directive: &str) -> Vec<(usize, String)> {
    let (target, rest) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
    let (package, path) = target.split_once("::").unwrap_or((target, ""));
    let modules = match package {
        "felix_uring_broker" => OF_BOTH.to_vec(),
        // Targets match by prefix, so these two packages alone still select what they did.
        "felix_uring" if target.contains("::") => [OF_BOTH, OF_ROOT].concat(),
        "felix_uring_protocol" if path.starts_with("catalog::en") => OF_PROTOCOL.to_vec(),
        "felix_uring_server" => OF_SERVER.to_vec(),
        _ => return Vec::new(),
    };
    let renamed = modules.iter().filter_map(|(old, new)| {
        let below = path
            .strip_prefix(old)
            .or(old.starts_with(path).then_some(""))?;
        Some((path.len(), format!("{new}{below}{rest}")))
    });
    renamed.collect()
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::layer::SubscriberExt;

    /// Whether `filter` lets through the debug lines of peer links, of the real host, of the start and of etcd.
    fn selects(filter: &str) -> [bool; 4] {
        let filter =
            super::directives(filter).fold(EnvFilter::new(filter), EnvFilter::add_directive);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            [
                enabled!(target: "felix_uring_engine::event_loop::links::link", Level::DEBUG),
                enabled!(target: "felix_uring_server::host", Level::DEBUG),
                enabled!(target: "felix_uring_server::lifecycle::serve", Level::DEBUG),
                enabled!(target: "felix_uring_server::etcd::client", Level::DEBUG),
            ]
        })
    }

    #[test]
    fn a_filter_follows_the_commands_and_the_machines_for_etcd() {
        for (old, new) in [
            ("felix_uring_server=debug", "felix_uring_cli=debug"),
            (
                "felix_uring_server::cli::log=off",
                "felix_uring_cli::log=off",
            ),
            (
                "felix_uring_protocol::catalog::engine::planner=debug",
                "felix_uring_protocol::catalog::etcd::planner=debug",
            ),
        ] {
            assert_eq!(
                Vec::from_iter(super::directives(old)),
                [new.parse().unwrap()]
            );
        }
    }

    #[test]
    fn a_filter_of_an_earlier_release_selects_the_same_lines() {
        for (filter, expected) in [
            ("felix_uring=debug", [true, true, true, true]),
            ("felix_uring_broker=debug", [true, true, false, false]),
            ("felix_uring::driver", [true, true, true, false]),
            (
                "felix_uring::driver::serve=debug",
                [false, false, true, false],
            ),
            (
                "felix_uring_broker::driver::core::links=debug",
                [true, false, false, false],
            ),
            ("felix_uring::catalog=debug", [false, false, false, true]),
            (
                "felix_uring::driver::core=off,felix_uring::driver=debug",
                [false, false, true, false],
            ),
            (
                "felix_uring=debug,felix_uring_engine=off",
                [false, true, true, true],
            ),
        ] {
            assert_eq!(selects(filter), expected, "{filter}");
        }
    }
}
