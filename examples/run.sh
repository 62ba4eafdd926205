#!/usr/bin/env bash
# Runs every example against a fresh daemon, and exits with 0 if all their checks pass.
# Arguments: names of examples, like outbox; all without them.
. "$(dirname "${BASH_SOURCE[0]}")/../tools/python-client/common.sh"

# EXAMPLES_FROM selects the examples of another source tree; the daemon is always built from this one.
tree="${EXAMPLES_FROM:-$root}"
examples="$tree/examples"
if [ "$#" -eq 0 ]; then
    set -- curl local_transaction outbox idempotent_provider blind_provider reproducible_work
    [ ! -f "$examples/key_value_effect.py" ] || set -- "$@" key_value_effect
fi
# The examples of the first release use the published client, and take the URL as an argument.
if [ -d "$tree/tools/sdk/python" ]; then with_python "$tree/tools/sdk/python"; else with_python "queen-mq==2.6.0"; fi
with_daemon
export PYTHONDONTWRITEBYTECODE=1
for example in "$@"; do
    printf '\n== %s\n' "$example"
    if [ "$example" = curl ]; then
        # The one that docs/features/EVIDENCE.md begins with, as it stands there. Releases keep that page in different folders.
        awk '$0 == "```sh curl" { inside = 1; next } inside && /^```/ { exit } inside' "$(find "$tree/docs" -name EVIDENCE.md)" >"$scratch/curl.sh"
        COMB_URL="$url" bash -eu "$scratch/curl.sh" | tee "$scratch/curl.out"
        echo
        grep --quiet '"complete":true' "$scratch/curl.out"
    else
        COMB_URL="$url" "$python" "$examples/$example.py" "$url"
    fi
done
printf '\n%s examples held what they claim\n' "$#"
