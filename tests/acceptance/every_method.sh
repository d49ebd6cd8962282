#!/usr/bin/env bash
# Calls every method of the published Python and Rust clients against a local cluster.
#
#   tests/acceptance/every_method.sh BROKER PYTHON NODES
#
# One broker has a file for its catalog. Several have etcd, and lose a leader at the end.
set -euo pipefail

here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
binary="$1" python="$2" nodes="$3"
[ "$nodes" -eq 1 ] || catalog=etcd
target="$here/../../target/published"
cargo build --quiet --locked --ignore-rust-version --manifest-path "$here/rust/Cargo.toml" --target-dir "$target"

. "$here/cluster.sh"
"$python" "$here/every_method.py" "$dir/up.json"
"$target/debug/every-method" "$dir/up.json"
stop_cluster
exit "$failed"
