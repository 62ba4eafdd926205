#!/usr/bin/env bash
# Checks the licences, duplicate versions and sources of the dependencies against deny.toml, and their advisories if this
# machine has the RustSec database. `deny.sh advisories` first downloads or updates it, which needs access to GitHub.
. "$(dirname "${BASH_SOURCE[0]}")/tools.sh"

cd "$root"
with_cargo_deny
if [ $# -eq 0 ]; then
    if compgen -G "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs/*/crates" >/dev/null; then
        set -- advisories --disable-fetch
    else
        echo "SKIPPED: advisories, because there is no RustSec database; \`$0 advisories\` downloads it" >&2
    fi
fi
cargo-deny --locked --workspace check licenses bans sources "$@"
