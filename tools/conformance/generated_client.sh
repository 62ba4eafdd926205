#!/usr/bin/env bash
# Generates a Python client from /openapi.json of a fresh daemon with OpenAPI Generator, and pushes, pops and acks with it.
# Needs Java 11 or later. COMBD selects a binary.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

with_python --no-compile "openapi-generator-cli==7.26.0" "pydantic==2.14.4" "python-dateutil==4.0.0" "urllib3==2.8.1"
with_daemon

cd "$scratch"
curl --silent --show-error --fail --output openapi.json "$url/openapi.json"
# The generator runs for seconds, so optimizing its code costs more than it saves.
java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -jar venv/lib/python*/site-packages/openapi_generator_cli/openapi-generator.jar \
    generate --input-spec openapi.json --generator-name python --output client \
    --global-property apiTests=false,modelTests=false,apiDocs=false,modelDocs=false >generator.log 2>&1 ||
    { tail -n 40 generator.log >&2; exit 1; }
PYTHONPATH=client "$python" "$root/tools/conformance/test_generated_client.py" "$url"
