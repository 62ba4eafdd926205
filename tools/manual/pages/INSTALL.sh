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
inline 'systemctl restart comb'
export COMB_URL="https://localhost:$COMB_PORT" COMB_CA_CERT=cert.pem
COMB_TOKEN="$(combctl token --secret-file token.secret --subject operator --role admin)" ready
run 'combctl push orders 1 || echo "status $?"'
expect '^status 4$'
