#!/bin/sh
# Replaces psql in tests: prints the file in the working directory that has the name of the query.
cat >/dev/null
exec cat "${PGAPPNAME##* }"
