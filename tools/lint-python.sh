#!/usr/bin/env bash
# Runs ruff on all Python files and mypy on those that are not tests. ruff.toml lists the untyped scripts that are exempt.
. "$(dirname "${BASH_SOURCE[0]}")/python-client/common.sh"

cd "$root"
with_python "ruff==0.17.8" "mypy==2.5.0" ./tools/sdk/python --requirement tools/sdk/tests/requirements.txt \
    --requirement benches/compare/workers/requirements.txt
"$python" -m ruff check --no-cache
sources="$("$python" -m ruff check --show-files | sed "s|^$root/||" | grep '\.py$' | grep -Ev '(^|/)(tests?/|test_|conftest\.py)')"
# Each directory is checked separately, because scripts in different directories may have the same module name.
for directory in $(xargs dirname <<<"$sources" | sort -u); do
    grep "^$directory/[^/]*$" <<<"$sources" | xargs "$python" -m mypy --strict --follow-imports=silent --cache-dir "$scratch/mypy"
done
