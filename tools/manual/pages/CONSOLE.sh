omit changing-the-console 1 "tools/console/check.sh builds and tests the console"

start
replace 'combctl demo' 'combctl demo --seconds 0'
block use-the-web-console
combctl queues list --json | jq -e 'length == 4'
openssl rand -hex 32 >token.secret
block access
