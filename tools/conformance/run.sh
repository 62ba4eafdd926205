#!/usr/bin/env bash
# Runs Schemathesis against /openapi.json of a fresh daemon on a loopback port, with sample data and authentication on.
# COMBD selects a binary. Arguments go to `schemathesis run`, for example `--seed 7 --max-examples 200`.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

with_python --no-compile "schemathesis==4.32.5" "hypothesis==6.177.3" "pyjwt==2.10.1"
"$python" -c 'import secrets; print(secrets.token_hex())' >"$scratch/secret"
with_key
# Long polls end at once.
with_daemon --auth-secret-file "$scratch/secret" --limits-poll-ms-default 1 --limits-poll-ms-max 1

cd "$scratch"
set -a
claims='{"sub": "billing-ops", "role": "admin", "reconcile": True, "exp": int(time.time()) + 86400}'
TOKEN="$("$python" -c "import jwt, time; print(jwt.encode($claims, input()))" <secret)"
"$python" "$root/tools/conformance/populate.py" "$url" >variables
. ./variables
# A random Comb-Revision would end each request before the rest of it is examined. tests/api/revisions.rs covers the header.
curl --silent --show-error --fail "$url/openapi.json" |
    jq '.paths[][].parameters |= map(select(.name != "Comb-Revision"))' >openapi.json
export SCHEMATHESIS_HOOKS="$root/tools/conformance/hooks.py" PYTHONDONTWRITEBYTECODE=1 PYTHONHASHSEED=0
run() {
    timeout 600 venv/bin/schemathesis --config-file "$root/tools/conformance/schemathesis.toml" run openapi.json --url "$url" "$@"
}
# Deletions come last, so that the other requests find the sample data.
run --exclude-method DELETE "$@"
run --include-method DELETE "$@"
curl --silent --show-error --fail --output /dev/null "$url/health"
