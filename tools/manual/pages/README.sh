omit install-run-and-test 1 "tools/packaging/test-install.sh runs it"
for number in 2 3 4; do omit install-run-and-test $number ".ci/run runs it"; done
start
block send-a-message
expect '"data":\{"total":19.99\}'
