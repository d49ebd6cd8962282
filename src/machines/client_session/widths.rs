//! The shard count and routing rule (the *width*) that a client declares it used for its keyed
//! publishes.
//!
//! Invariant: once a client has declared a stream's width, its keyed publishes are accepted only if that is the
//! stream's actual width. A later declaration for the stream replaces the earlier one.

use std::collections::HashMap;

use felix_uring_protocol::wire::routing::Routing;

/// The most streams of the catalog whose width one QUIC stream may declare.
pub(crate) const MAX_DECLARED_WIDTHS: usize = 4096;

/// How many shards a stream has, and how keys choose one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Width {
    pub shards: u32,
    pub routing: Routing,
}

/// The widths that a client has declared on one QUIC stream.
#[derive(Debug, Default)]
pub struct DeclaredWidths {
    /// Nested by namespace and stream name, so that a lookup need not allocate a combined key.
    by_namespace: HashMap<String, HashMap<String, Width>>,
    count: usize,
}

/// The client has already declared [`MAX_DECLARED_WIDTHS`] widths on this QUIC stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("widths of more than {MAX_DECLARED_WIDTHS} streams were declared on one client stream")]
pub struct TooManyWidths;

impl DeclaredWidths {
    /// Records that the client routes its following keyed publishes to `stream` by `width`.
    pub fn declare(
        &mut self,
        namespace: &str,
        stream: &str,
        width: Width,
    ) -> Result<(), TooManyWidths> {
        let known = self.by_namespace.get_mut(namespace);
        if let Some(declared) = known.and_then(|streams| streams.get_mut(stream)) {
            *declared = width;
            return Ok(());
        }
        if self.count >= MAX_DECLARED_WIDTHS {
            return Err(TooManyWidths);
        }
        self.count += 1;
        let streams = self.by_namespace.entry(namespace.to_owned()).or_default();
        streams.insert(stream.to_owned(), width);
        Ok(())
    }

    /// Whether the client's declaration for `stream`, if any, matches the stream's actual `width`.
    pub fn agrees(&self, namespace: &str, stream: &str, width: Width) -> bool {
        let streams = self.by_namespace.get(namespace);
        let declared = streams.and_then(|streams| streams.get(stream));
        declared.is_none_or(|declared| {
            // With one shard, the routing rule makes no difference.
            declared.shards == width.shards
                && (width.shards <= 1 || declared.routing == width.routing)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn width(shards: u32, routing: Routing) -> Width {
        Width { shards, routing }
    }

    #[test]
    fn only_a_declared_width_that_differs_is_stale() {
        let mut widths = DeclaredWidths::default();
        let four = width(4, Routing::Modulo);
        assert!(widths.agrees("n", "s", four), "nothing was declared");
        widths.declare("n", "s", four).unwrap();
        assert!(widths.agrees("n", "s", four));
        assert!(!widths.agrees("n", "s", width(5, Routing::Modulo)));
        assert!(!widths.agrees("n", "s", width(4, Routing::JumpHash)));
        assert!(widths.agrees("n", "other", width(5, Routing::Modulo)));
        assert!(widths.agrees("m", "s", width(5, Routing::Modulo)));
        widths.declare("n", "s", width(5, Routing::Modulo)).unwrap();
        assert!(
            widths.agrees("n", "s", width(5, Routing::Modulo)),
            "the last one holds"
        );
        widths
            .declare("n", "one", width(1, Routing::Modulo))
            .unwrap();
        assert!(widths.agrees("n", "one", width(1, Routing::JumpHash)));
    }

    #[test]
    fn the_number_of_declared_widths_is_bounded() {
        let mut widths = DeclaredWidths::default();
        let one = width(1, Routing::Modulo);
        for n in 0..MAX_DECLARED_WIDTHS {
            widths.declare("n", &n.to_string(), one).unwrap();
        }
        assert_eq!(widths.declare("n", "more", one), Err(TooManyWidths));
        assert_eq!(widths.declare("n", "7", width(2, Routing::Modulo)), Ok(()));
        assert!(!widths.agrees("n", "7", one));
    }
}
