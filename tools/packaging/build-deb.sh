#!/usr/bin/env bash
# Builds the Debian package into target/debian and prints its path. Needs dpkg-dev, binutils, python3 and xz-utils.
# Usage: build-deb.sh [--bin DIRECTORY] [CARGO-DEB FLAG...]
# --bin packages the combd, combctl and combload in that directory instead of building them with build-combd.sh.
. "$(dirname "${BASH_SOURCE[0]}")/tools.sh"

# Without dpkg-shlibdeps, cargo-deb would omit the dependency on the C library.
for program in dpkg-shlibdeps python3 strip xz; do
    command -v $program >/dev/null || { echo "$program is missing; install dpkg-dev, binutils, python3 and xz-utils" >&2; exit 1; }
done
if [ "${1:-}" = --bin ]; then
    binaries="$(realpath -e "${2:?--bin needs a directory}")"
    shift 2
else
    "$root/tools/packaging/build-combd.sh" >&2
    binaries="$target/dist"
fi
cd "$root"
with_cargo_deb

# cargo-deb reads the assets under `target/release` from this directory, so the real build keeps its symbols.
staging="$(mktemp -d)"
trap 'rm -rf "$staging"' EXIT
assets="$staging/release"
install -D --strip --target-directory "$assets" "$binaries"/{combd,combctl,combload}
"$assets/combctl" man "$assets/man"
gzip -9n "$assets"/man/*
for shell in bash zsh fish; do
    "$assets/combctl" completions $shell >"$assets/combctl.$shell"
done

tools/manual/stage.py "$assets/manual"
gzip -9n <CHANGELOG.md >"$assets/changelog.gz"
gzip -9n >"$assets/changelog.Debian.gz" <<EOF
comb ($("$assets/combd" --version | cut -d ' ' -f 2)-1) unstable; urgency=medium

  * New upstream release; see CHANGELOG.md.

 -- $(sed -n 's/^maintainer = "\(.*\)"$/\1/p' Cargo.toml)  $(date -uR -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}")
EOF

# The licences of the statically linked crates require their notices in a binary distribution.
shopt -s nullglob nocaseglob
{
    cat src/server/http/routes/console/assets/licenses.txt
    cargo tree --locked -p comb -p combctl -p combload --edges normal,no-proc-macro --no-dedupe \
        --prefix none --format '{p} {l}' | grep -Ev '^(comb(ctl|load)? |$)' | sort -u |
        while read -r name version licence; do
            printf '\n==== %s %s: %s\n\n' "$name" "$version" "$licence"
            for file in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${version#v}"/{,*/}{LICEN[CS]E,NOTICE}*; do
                [ ! -f "$file" ] || cat "$file"
            done
        done
} | gzip -9n >"$assets/third-party-licenses.gz"

mkdir -p "$target/debian"
CARGO_TARGET_DIR="$staging" cargo-deb -p comb --locked --no-build --no-strip --compress-type xz --compress-system --output "$target/debian/" "$@"
