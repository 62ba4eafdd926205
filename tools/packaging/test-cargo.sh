#!/usr/bin/env bash
# Tests `cargo package`, and that a packaged combctl cannot resolve to the unrelated `comb` on crates.io.
# With --verify, the two archives are also compiled.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

package() {
    echo "cargo package $*"
    cargo package --quiet --locked --allow-dirty --no-verify --target-dir "$scratch" "$@"
}

cd "$root"
package
package -p combctl
package -p comb -p combctl
package --workspace
(cd tools/combctl && package)
[ "${1:-}" != --verify ] || cargo package --locked --allow-dirty -p comb -p combctl

cd "$scratch"
for crate in comb combctl; do
    tar --extract --file package/$crate-[0-9]*.crate --one-top-level=$crate --strip-components=1
    cmp "$root/LICENSE" $crate/LICENSE
done
diff --recursive "$root/src" comb/src
diff --recursive "$root/tools/combctl/src" combctl/src

cd combctl
cargo tree --quiet --locked --depth 1 --config 'patch.crates-io.comb.path="../comb"' | grep "comb v.*/comb)"
if cargo tree >"$scratch/tree" 2>&1; then
    echo "the packaged combctl accepts the comb of crates.io" >&2
    exit 1
fi
# The feature matters only if crates.io has this version too.
grep -E 'queue-daemon|failed to select a version for the requirement `comb = ' "$scratch/tree" || { cat "$scratch/tree" >&2; exit 1; }
