#!/usr/bin/env bash
# Tests `cargo package`, and that the unpacked crates find each other as docs/INSTALL.md describes.
# With --verify, they are also compiled.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

package() {
    echo "cargo package $*"
    cargo package --quiet --locked --allow-dirty --no-verify --target-dir "$scratch" "$@"
}

cd "$root"
package
package -p combctl
package -p comb -p combctl
(cd tools/combctl && package)
package --workspace

cd "$scratch"
for crate in comb combctl comb-{storage,broker,cluster,server}; do
    tar --extract --file package/$crate-[0-9]*.crate --one-top-level=$crate --strip-components=1
    cmp "$root/LICENSE" $crate/LICENSE
done
diff --recursive "$root/tools/combctl/src" combctl/src
for file in "$root"/src/*.rs; do cmp "$file" "comb/src/${file##*/}"; done
patches=()
for layer in storage broker cluster server; do
    diff --recursive --exclude='Cargo.*' --exclude=.cargo_vcs_info.json "$root/src/$layer" comb-$layer
    patches+=(--config "patch.crates-io.comb-$layer.path='$scratch/comb-$layer'")
done
for crate in comb combctl; do
    cargo tree --quiet --locked --depth 1 --manifest-path $crate/Cargo.toml "${patches[@]}" | grep "comb-server v.*/comb-server)"
    [ "${1:-}" != --verify ] || cargo check --locked --manifest-path $crate/Cargo.toml --target-dir target "${patches[@]}"
done

# A build can have only one mimalloc, so Comb must accept that of a program that embeds it, and leave its features alone.
for version in 0.1 3; do
    cargo new --quiet --vcs none embedding-${version%.*}
    cd embedding-${version%.*}
    printf 'comb = { path = "%s" }\nmimalloc = "%s"\n' "$root" $version >>Cargo.toml
    cp "$root/Cargo.lock" .
    cargo tree --quiet --invert mimalloc --depth 0 --format '{p} [{f}]' | grep -x "mimalloc v$version\..* \[default\]"
    cd ..
done
