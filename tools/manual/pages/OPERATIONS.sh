omit file-systems 1 "it needs Btrfs"

block run-a-daemon
block configuration
test "$(grep -cE '^body_bytes = (16777216|"16MiB")' output)" = 3
cat blocks/browsers.1.toml >>comb.toml
block checking-a-configuration
block disk-space
expect orders
