#!/bin/sh
# A compiler wrapper for build-combd.sh. Unlike RUSTFLAGS, it changes only the crates of the workspace.
case "$COMB_RUSTC_FLAG $* " in
# The counters are placed when the library is compiled. Optimizing the linked program again would not change the counts.
-Cprofile-generate*" --crate-type bin "*) exec "$@" "$COMB_RUSTC_FLAG" -Copt-level=0 ;;
esac
exec "$@" "$COMB_RUSTC_FLAG"
