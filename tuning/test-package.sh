#!/bin/sh
# Packages the programs of directory $1, unpacks the .deb outside the checkout, and starts a broker on
# loopback from the packaged samples with the unit's own command lines. Installs nothing.

set -eu
here=$(cd "$(dirname "$0")" && pwd)
# Not /tmp, which may be in memory.
work=$(mktemp -d /var/tmp/felix-package.XXXXXX)
broker=''
trap '[ -z "$broker" ] || kill -9 "$broker" || true; rm -rf "$work"' EXIT

fail() {
    echo "FAIL: $*" >&2
    exit 1
}

sh "$here/package.sh" --programs "${1:?the directory of the programs}" --out "$work"
commit=$(git -C "$here" rev-parse --short=10 HEAD 2>/dev/null || true)
cd "$work"
root=$work/root
etc=$root/etc/felix-uring
dpkg-deb --extract ./*.deb "$root"
mkdir local
tar -C local --strip-components=1 -xf ./*.tar.gz
PATH=$root/usr/bin:$PATH

for prefix in "$root/usr" local; do
    for program in felix-uring felix-bench; do
        "$prefix/bin/$program" --version | grep -q "$commit" || fail "$program --version lacks $commit"
        ! readelf -S "$prefix/bin/$program" | grep -q debug_info || fail "$program has debug sections"
        grep -q -- --queue-depth "$prefix/share/bash-completion/completions/$program" || fail "completions of $program"
    done
    for file in alerts.yml dashboard.json; do
        [ -s "$prefix/share/felix-uring/$file" ] || fail "no $file"
    done
    zgrep -q FELIX_QUEUE_DEPTH "$prefix/share/man/man1/felix-uring-serve.1.gz" || fail "the man page of serve"
    python3 "$here/check_links.py" "$prefix" || fail "dead links in the manual of $prefix"

    # Panic messages name the source directories of crates: evidence of what is linked that cargo has no part in.
    licences=$prefix/share/doc/felix-uring/THIRD-PARTY-LICENSES
    linked=$(grep -aohE '/registry/src/[^/]+/[A-Za-z0-9_.+-]+/' "$prefix"/bin/* | cut -d / -f 5 | sort -u)
    [ "$(echo "$linked" | wc -l)" -gt 20 ] || fail "the programs name too few crates: $linked"
    for crate in $linked; do
        grep -qxF "Crate: $crate" "$licences" || fail "no licence of $crate"
    done
    ! grep -qE '^Crate: (proptest|cc|serde_derive)-[0-9]' "$licences" || fail "licences of crates that are not linked"
    for text in 'Permission is hereby granted, free of charge' 'TERMS AND CONDITIONS FOR USE' 'Brian Smith'; do
        grep -q "$text" "$licences" || fail "the licences lack the text: $text"
    done
done

tune=$(sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' "$root/usr/lib/systemd/system/felix-uring-tune.service")
"$root$tune" --help | grep -q -- --apply || fail "the unit for tuning names no packaged script: $tune"

# Moves the paths of a packaged file below the unpacked root.
rooted() {
    sed -E "s#(/usr/bin|/etc|/var/lib)/felix-uring#$root&#g" "$root/usr/$1"
}

read -r client internal admin <<PORTS
$(python3 -c 'import socket
bound = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(s.getsockname()[1] for s in bound))')
PORTS
export FELIX_CLIENT_LISTEN="127.0.0.1:$client" FELIX_INTERNAL_LISTEN="127.0.0.1:$internal"
export FELIX_ADMIN_LISTEN="127.0.0.1:$admin"
rooted share/felix-uring/broker.toml >"$etc/broker.toml"
# A cluster of one: the sample's first node, on loopback, and no replicas.
{
    printf 'generation = 1\n[[node]]\nid = "broker-1"\nclient = "%s"\ninternal = "%s"\n' \
        "$FELIX_CLIENT_LISTEN" "$FELIX_INTERNAL_LISTEN"
    rooted share/felix-uring/catalog.toml | sed -n '/^replicas/d; /^consistency/d; /^\[\[tenant/,$p'
} >"$etc/catalog.toml"
felix-uring certs --dir "$etc" --node broker-1 --signing-key k1 >/dev/null
mv "$etc"/broker-1/* "$etc"
install -d -m 750 "$root/var/lib/felix-uring"

rooted lib/systemd/system/felix-uring.service >unit
sh -c "$(sed -n 's/^ExecStartPre=-//p' unit | grep . || echo false)" || fail ExecStartPre
start=$(sed -n 's/^ExecStart=//p' unit)

# refuses STATUS COMMAND: the main process itself ends with a status after which systemd does not restart it.
refuses() {
    status=0
    timeout 60 sh -c "$2" 2>refusal || status=$?
    [ "$status" = "$1" ] || fail "status $status, not $1, of $2: $(cat refusal)"
    grep -qE "^RestartPreventExitStatus=.*\b$1\b" unit || fail "the unit restarts after status $1"
}
refuses 2 "FELIX_QUEUE_DEPTH=none exec $start"
refuses 6 "ulimit -n 20; exec $start"

# With -D the broker stays this shell's child.
sh -c "exec strace -D -f -qq -o calls $start" &
broker=$!
felix-uring status --wait --timeout 30s "$FELIX_ADMIN_LISTEN" || fail "ExecStart gave no healthy broker"
felix-uring status --json "$FELIX_ADMIN_LISTEN" | grep -q "$commit" || fail "the status lacks $commit"
kill "$broker"
stopping=$broker
broker=''
wait "$stopping" || fail "the broker did not stop in order"

sed -n 's/^[0-9]\+ \+\([a-z0-9_]\+\)(.*/\1/p' calls | sort -u >made
grep -qx io_uring_enter made || fail "strace saw no core"
# Where clone3 is refused, glibc uses clone.
jq -r '.syscalls[].names[], "clone3"' "$root/usr/share/felix-uring/container/seccomp.json" >allowed
! grep -vxFf allowed made || fail "the filter for containers denies these system calls"

# The system calls that these names and groups of systemd stand for.
expand() {
    for name; do
        case $name in
            @*) expand $(systemd-analyze syscall-filter "$name" | sed -n 's/^ \+\([@a-z_]\)/\1/p') ;;
            *) echo "$name" ;;
        esac
    done
}
if command -v systemd-analyze >/dev/null; then
    # shellcheck disable=SC2046
    expand $(sed -n 's/^SystemCallFilter=//p' unit) >allowed
    ! grep -vxFf allowed made || fail "the unit's filter denies these system calls"
else
    echo "SKIPPED: without systemd-analyze the unit's system call filter is not checked"
fi
unset FELIX_CLIENT_LISTEN FELIX_INTERNAL_LISTEN FELIX_ADMIN_LISTEN

felix-bench forward --duration 1s --warmup 0s --rounds 1 --no-probe --verify || fail "the packaged load tool"
echo "package: all tests passed"
