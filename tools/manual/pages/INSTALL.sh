omit with-cargo 1 "tools/packaging/test-install.sh runs it"
omit debian-package 1 "it changes the system; tools/packaging/test-deb.sh tests the unpacked package"
omit container 1 "it needs a container engine"
omit source-packages 1 "it is a full build; see tools/packaging/test-cargo.sh --verify"

adapted "$(cat "$ROOT/tools/packaging/comb.toml")" >etc/comb/comb.toml
systemctl start comb
ready
inline 'sudo -u comb combctl --data /var/lib/comb/data verify'

replace 'chgrp comb' "chgrp $(id -g)"
block first-secure-setup 1
# Unlike the stand-in, systemctl returns only after recovery.
replace 'combctl status' 'combctl status --wait 1m'
block first-secure-setup 2
block first-secure-setup 3
COMB_TOKEN="$(cat "$HOME/output")"
combctl push orders.eu 1
run 'combctl push payments 1 || echo "status $?"'
expect '^status 4$'
