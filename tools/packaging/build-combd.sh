#!/usr/bin/env bash
# Builds combd, combctl and combload with the profile `dist`, and combd with profile-guided optimization.
# Usage: build-combd.sh. The programs are then in target/dist.
#
# It compiles an instrumented combd, runs benches/builds/training.py against it, and compiles it again with the counts.
# Needs python3, openssl, 4 GB in the temporary directory, and the llvm-profdata of the compiler's LLVM version.
. "$(dirname "${BASH_SOURCE[0]}")/tools.sh"

for program in python3 openssl; do
    command -v $program >/dev/null || { echo "$program is missing; install it" >&2; exit 1; }
done
cd "$root"
with_llvm_profdata

work="$target/profile-guided"
rm -rf "$work"
mkdir -p "$work/bin"
build=(cargo build --locked --profile dist -p comb -p combctl -p combload)

# Cargo does not see the wrapper's flags. The dependencies are therefore reused, and the libraries must be removed by hand.
remove_libraries() {
    cargo clean --quiet --profile dist --package=comb{,-storage,-broker,-cluster,-server}
}

# The tools keep the plain libraries, because the training would mark their code as cold.
remove_libraries
"${build[@]}" --bin combctl --bin combload
cp "$target"/dist/{combctl,combload} "$work/bin"

build_combd() {
    remove_libraries
    COMB_RUSTC_FLAG="$1" RUSTC_WORKSPACE_WRAPPER="$root/tools/packaging/rustc-with-flag.sh" \
        "${build[@]}" --bin combd
}
build_combd "-Cprofile-generate=$work/counts"
mv "$target/dist/combd" "$work/bin"
benches/run.py training --bin "$work/bin"
llvm-profdata merge --output="$work/combd.profdata" "$work/counts"
build_combd "-Cprofile-use=$work/combd.profdata"
