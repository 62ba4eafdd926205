#!/bin/sh
# A compiler wrapper for build-combd.sh. Unlike RUSTFLAGS, it changes only the crates of the workspace.
case "$COMB_RUSTC_FLAG $* " in
# The counters are placed when the libraries are compiled. Optimizing the linked program again would not change the counts.
-Cprofile-generate*" --crate-type bin "*) set -- "$@" -Copt-level=0 ;;
# The counts of the start-up code in main.rs therefore do not match, which is harmless.
-Cprofile-use*" --crate-type bin "*) set -- "$@" -Cllvm-args=-no-pgo-warn-mismatch ;;
esac
# LLVM 22.1.2 (Rust 1.95) crashes if a switch with branch weights loses all of its cases (llvm-project issue 190901).
# Copying a loop for each case of a switch produces such code, so that optimization is turned off, as it is at level 2.
case "$COMB_RUSTC_FLAG" in
-Cprofile-use*) set -- "$@" -Cllvm-args=-unswitch-threshold=0 ;;
esac
exec "$@" "$COMB_RUSTC_FLAG"
