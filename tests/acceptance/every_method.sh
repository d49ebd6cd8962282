#!/usr/bin/env bash
# Calls every method of the published Python and Rust clients against a local cluster.
# With `preview`, only those of the Rust client, in its preview release.
#
#   tests/acceptance/every_method.sh BROKER PYTHON NODES [preview]
#
# One broker has a file for its catalog. Several have etcd, and lose a leader at the end.
set -euo pipefail

here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
binary="$1" python="$2" nodes="$3" preview="${4:+-$4}"
[ "$nodes" -eq 1 ] || catalog=etcd
# The retries before a fifth attempt would take over a minute.
attempts=3
target="${PUBLISHED:-$here/../../target/published}"
cargo build --quiet --locked --ignore-rust-version --manifest-path "$here/rust$preview/Cargo.toml" \
    --target-dir "$target"

. "$here/cluster.sh"
[ -n "$preview" ] || "$python" "$here/every_method.py" "$dir/up.json"
"$target/debug/every-method$preview" "$dir/up.json"
stop_cluster
exit "$failed"
