#!/bin/sh
# Builds a .deb and a tarball of felix-uring for this host's architecture and C library.
#
#   package.sh [--pgo | --programs DIR] [--out DIR]
#
#   --pgo            also optimise by a profile, as for a release; `pgo.sh --help` says what that needs
#   --programs DIR   take felix-uring and felix-bench from DIR instead of building them with link-time optimisation
#   --out DIR        where the two files go (default: target/dist)
#
# Needs cargo, python3, binutils and dpkg-dev, and no privilege. DEB_MAINTAINER sets the package's maintainer.

set -eu
umask 022
project=$(cd "$(dirname "$0")/.." && pwd)
programs='' pgo=''
out=$project/target/dist

while [ $# -gt 0 ]; do
    case "$1" in
        --pgo) pgo=yes ;;
        --programs) programs=${2:?needs a directory}; shift ;;
        --out) out=${2:?needs a directory}; shift ;;
        -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' "$0"; exit 0 ;;
        *) echo "package.sh: unknown argument $1 (see --help)" >&2; exit 2 ;;
    esac
    shift
done

if [ -n "$pgo" ] && [ -n "$programs" ]; then
    echo "package.sh: --pgo builds the programs; leave out --programs" >&2
    exit 2
fi

for tool in cargo python3 strip dpkg-deb dpkg-shlibdeps; do
    command -v "$tool" >/dev/null || { echo "package.sh: no $tool; see --help for what is needed" >&2; exit 1; }
done
if [ -n "$pgo" ]; then
    sh "$project/tuning/pgo.sh"
    programs=$project/target/pgo
elif [ -z "$programs" ]; then
    (cd "$project" && cargo build --profile lto --locked --target-dir target \
        -p felix-uring -p felix-bench --bin felix-uring --bin felix-bench)
    programs=$project/target/lto
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
version=$("$programs/felix-uring" --version)
version=$(echo "$version" | cut -d ' ' -f 2)
name=felix-uring-$version-$(uname -m)-linux

# stage PREFIX: the files, in the layout of /usr/local.
stage() {
    doc=$1/share/doc/felix-uring
    mkdir -p "$1/bin" "$doc" "$1/share/felix-uring"
    for program in felix-uring felix-bench; do
        # Symbols stay, so that a backtrace names functions.
        strip --strip-debug -o "$1/bin/$program" "$programs/$program"
        "$programs/$program" generate --dir "$1/share"
    done
    gzip -9n "$1"/share/man/man1/*.1
    install -Dm644 -t "$1/lib/systemd/system" "$project"/tuning/*.service
    # The sysctl file changes the whole host, so copying it to /etc/sysctl.d is left to the operator.
    for file in alerts.yml alerts.test.yml dashboard.json broker.toml catalog.toml felix-uring.sysctl.conf tune.sh; do
        cp "$project/tuning/$file" "$1/share/felix-uring"
    done
    cp -R "$project/tuning/container" "$1/share/felix-uring"
    # The pages keep their places, so that their relative links work.
    (cd "$project" && cp -R --parents README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md bench/README.md docs "$doc")
    cp "$project/LICENSE" "$doc/copyright"
    python3 "$project/tuning/licences.py" >"$doc/THIRD-PARTY-LICENSES"
    cp "$(cd "$project" && rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" \
        "$doc/RUST-LIBRARY-LICENSES.html" 2>/dev/null ||
        echo "package.sh: this toolchain has no COPYRIGHT-library.html; RUST-LIBRARY-LICENSES.html is left out" >&2
    ln -s ../../felix-uring "$doc/tuning"
    chmod -R u=rwX,go=rX "$1"
}

# build_deb PREFIX: moves the staged files to /usr of a package.
build_deb() {
    root=$work/debian/felix-uring
    mkdir -p "$root/DEBIAN" "$root/etc/felix-uring"
    mv "$1" "$root/usr"
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    sed -i 's|/usr/local/|/usr/|' "$root"/usr/lib/systemd/system/*.service
    install -m755 "$project"/tuning/debian/* "$root/DEBIAN"
    # dpkg-shlibdeps insists on this file.
    touch "$work/debian/control"
    libraries=$(cd "$work" && dpkg-shlibdeps -O "$root"/usr/bin/*)
    cat >"$root/DEBIAN/control" <<CONTROL
Package: felix-uring
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: ${DEB_MAINTAINER:-felix-uring developers <root@localhost>}
Installed-Size: $(du -sk "$root/usr" | cut -f 1)
Depends: ${libraries#shlibs:Depends=}, passwd
Recommends: ca-certificates
Section: net
Priority: optional
Description: thread-per-core io_uring message broker
 A broker that speaks Felix's client and broker-to-broker protocols,
 and its load tool.
CONTROL
    dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$out"
}

mkdir -p "$out"
stage "$work/$name"
tar -C "$work" --owner=0 --group=0 --sort=name -czf "$out/$name.tar.gz" "$name"
echo "wrote $out/$name.tar.gz"
build_deb "$work/$name"
