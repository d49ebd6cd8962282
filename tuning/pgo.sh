#!/bin/sh
# Builds felix-uring and felix-bench into target/pgo with profile-guided and link-time optimisation.
#
#   pgo.sh
#
# It builds twice, and runs local clusters in between, so the host needs io_uring and about 10 GB of free space.
# It also needs the llvm-profdata of rustc's LLVM: `rustup component add llvm-tools`, or name it in LLVM_PROFDATA.

set -eu
case "${1:-}" in
    '') ;;
    -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' "$0"; exit 0 ;;
    *) echo "pgo.sh: unknown argument $1 (see --help)" >&2; exit 2 ;;
esac
cd "$(dirname "$0")/.."

host=$(rustc -vV | sed -n 's/^host: //p')
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
profdata=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata}
"$profdata" merge --version 2>/dev/null | grep -q "LLVM version $llvm\." || {
    echo "pgo.sh: $profdata is not the llvm-profdata of LLVM $llvm;" \
        "run 'rustup component add llvm-tools', or set LLVM_PROFDATA" >&2
    exit 1
}

out=$PWD/target/pgo
built=$out/build/$host/lto
# A new path for each profile, because cargo rebuilds only if the flags change.
work=$(mktemp -d)
trap 'rm -rf "$work" "$out/data"' EXIT
mkdir -p "$out/data"

# build RUSTC-FLAG CARGO-FLAG...: both builds select the same packages, so that their functions have the same names.
# With --target, the flag does not reach build scripts.
build() {
    flag=$1
    shift
    RUSTFLAGS="${RUSTFLAGS:-} $flag" cargo build --profile lto --locked --target "$host" --target-dir "$out/build" \
        -p felix-uring -p felix-bench "$@"
}

train() {
    echo "pgo.sh: training with felix-bench $*"
    LLVM_PROFILE_FILE="$work/%m.profraw" "$built/felix-bench" "$@" --data-dir "$out/data" >"$work/log" 2>&1 ||
        { cat "$work/log" >&2; exit 1; }
}

forward() { train forward --no-probe --rounds 1 --warmup 0 --duration 3s ${mtu:+--mtu "$mtu"} "$@"; }
singles() { forward --payload-bytes 100 --batch 1 "$@"; }

# The load tool contains the broker, so one instrumented program is enough.
build -Cprofile-generate --bin felix-bench

# Packets of Ethernet's size need a network namespace.
mtu=1500
unshare -rn true 2>/dev/null || mtu=''
# What no load reaches is optimised for size, so each part of the data path has one.
forward --verify subscribe
forward --shards 16 --brokers 3 --replicas 3 --ack quorum
singles --connections 16 --in-flight 1
singles --connections 8 --in-flight 64 --shards 256 --brokers 3 --replicas 3 --ack quorum
singles --connections 8 --in-flight 64 --shards 16 --cores-per-broker 2 --verify subscribe
singles --connections 8 --in-flight 64 --direct --idempotent
train cache --duration 2s
train subscribe --subscribers 10 --rounds 1 --duration 1s
train replicate --behind 256MiB --rounds 1
train append --cold-reads --rounds 1 --duration 500ms

"$profdata" merge -o "$work/all.profdata" "$work"/*.profraw
build "-Cprofile-use=$work/all.profdata" --bin felix-uring --bin felix-bench
install "$built/felix-uring" "$built/felix-bench" "$out"
echo "wrote $out/felix-uring and $out/felix-bench"
