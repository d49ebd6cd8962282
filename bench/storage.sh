#!/usr/bin/env bash
# Storage figures of a whole broker, each the median of ROUNDS (5) rounds. Needs jq and curl.
#
#   bench/storage.sh start DIR [GB]       a start after kill -9 with GB (15) stored, in turns with an empty directory
#   bench/storage.sh written DIR [MB/s]   device bytes for each byte of log at full load. With a rate, on a loop
#                                         device in DIR that a cgroup limits to it (as root)
#
# BIN is where the programs are (target/release). SHARDS (1) and LOAD (flags of `felix-bench forward`) shape the load.
set -euo pipefail

bin=${BIN:-$(dirname "${BASH_SOURCE[0]}")/../target/release}
rounds=${ROUNDS:-5}
read -ra flags <<<"${LOAD:-}"
[[ ${1:-} =~ ^(start|written)$ && -d ${2:-} ]] || { sed -n '2,8s/^# \?//p' "$0" >&2; exit 2; }
work=$(mktemp -d "$2/storage.XXXXXX")
broker='' cgroup=''

# Starts a broker on a directory, and sets `took_ms`.
up() {
    local started
    started=$(date +%s%3N)
    exec 3< <(
        [[ -z $cgroup ]] || echo $BASHPID >"$cgroup/cgroup.procs"
        exec "$bin/felix-uring" cluster up --dir "$1" --shards "${SHARDS:-1}" --ready-timeout-s 3600 --json 2>"$work/log"
    )
    read -r cluster <&3 || { cat "$work/log" >&2; exit 1; }
    took_ms=$(($(date +%s%3N) - started))
    broker=$(field '.nodes[0].pid')
}

crash() {
    kill -9 "$broker"
    broker=''
    cat <&3 >/dev/null
}

clean_up() {
    [[ -z $broker ]] || crash
    # The kernel closes the files of a ring a moment after its process has ended.
    ! mountpoint -q "$work/disk" || umount --lazy "$work/disk"
    rm -rf "$work"
    [[ -z $cgroup ]] || { sleep 1 && rmdir "$cgroup"; }
}
trap clean_up EXIT

field() { jq -r "$1" <<<"$cluster"; }
metric() { curl -fsS --noproxy '*' "http://$(field '.nodes[0].admin')/metrics" | awk -v n="^felix_storage_$1" '$1 ~ n { s += $2 } END { printf "%.0f\n", s }'; }
resident_kib() { awk '/^RssAnon/ { print $2 }' "/proc/$broker/status"; }

load() {
    FELIX_TOKEN=$(field .token) "$bin/felix-bench" forward --addr "$(field '.nodes[0].client')" --ca "$(field .ca)" \
        --stream sharded --no-probe --verify none --rounds 1 --warmup 100ms --duration "$1" "${flags[@]}" \
        >"$work/load" 2>&1 || { cat "$work/load" >&2; exit 1; }
}

# Prints median, lowest and highest of an awk expression over the rounds.
report() {
    awk "{ print $2 }" "$work/rounds" | sort -g |
        awk -v what="$1" '{ v[NR] = $1 } END { printf "%s: %.2f (%.2f to %.2f)\n", what, v[int((NR + 1) / 2)], v[1], v[NR] }'
}

start() {
    local stored=0 empty
    up "$work/full"
    while ((stored < ${1:-15} * 10 ** 9)); do
        load 2s
        stored=$(metric appended_bytes)
    done
    crash
    for _ in $(seq "$rounds"); do
        up "$work/empty"
        empty="$took_ms $(resident_kib)"
        crash
        rm -r "$work/empty/node-1/data"
        up "$work/full"
        echo "$empty $took_ms $(resident_kib) $stored" >>"$work/rounds"
        load 200ms
        stored=$((stored + $(metric appended_bytes)))
        crash
    done
    report 'GB stored' '$5 / 1e9'
    report 'start, s' '$3 / 1000'
    report 'start when empty, s' '$1 / 1000'
    report 'ratio' '$3 / $1'
    report 'MiB of memory for each GiB' '($4 - $2) * 2^20 / $5'
}

written() {
    mkdir "$work/disk"
    if [[ -n ${1:-} ]]; then
        truncate -s "$((1300 + $1 * 14))M" "$work/image"
        mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$work/image"
        mount -o loop "$work/image" "$work/disk"
    fi
    local device before
    device=$(findmnt -nro MAJ:MIN -T "$work/disk")
    if [[ -n ${1:-} && -d /sys/fs/cgroup/blkio ]]; then
        cgroup=$(mktemp -d /sys/fs/cgroup/blkio/felix.XXXXXX)
        echo "$device ${1}000000" >"$cgroup/blkio.throttle.write_bps_device"
    elif [[ -n ${1:-} ]]; then
        cgroup=$(mktemp -d /sys/fs/cgroup/felix.XXXXXX)
        echo "$device wbps=${1}000000" >"$cgroup/io.max"
    fi
    totals() { echo "$(awk '{ print $7 }' "/sys/dev/block/$device/stat") $(metric appended_bytes) $(metric commits)"; }
    for _ in $(seq "$rounds"); do
        up "$work/disk/cluster"
        # Uses up the segments that were zeroed while the broker was idle.
        while (($(metric appended_bytes) < 450 * 10 ** 6)); do load 2s; done
        sleep 1
        before=$(totals)
        load 8s
        sleep 1
        echo "$before $(totals)" >>"$work/rounds"
        crash
        rm -r "$work/disk/cluster"
    done
    report 'MB/s of log' '($5 - $2) / 8.1e6'
    report 'KiB a commit' '($5 - $2) / ($6 - $3) / 1024'
    report 'device bytes for each byte of log' '($4 - $1) * 512 / ($5 - $2)'
}

"$1" "${3:-}"
