# The three hosts are loopback addresses.
for number in 0 1 2; do
    replace "node$((number + 1)).example.com" "127.0.0.$((number + 1))"
    replace "node$((number + 1)).example.com:6732" "127.0.0.$((number + 1)):${ports[number + 3]}"
done

# on N: makes host N the current one, with its certificates and the page's configuration.
on() {
    host=$1
    local address="127.0.0.$((host + 1))"
    echo "data = \"$HOME/data$host\"" >etc/comb/comb.toml
    adapted "$(sed "s/node1/node$((host + 1))/; s/0\.0\.0\.0/$address/" blocks/set-up-a-cluster.1.toml)" |
        sed "s,etc/comb/cluster,certs/$address," >>etc/comb/comb.toml
}

block set-up-a-cluster 1
on 0
block set-up-a-cluster 2
ready
combctl push orders 1
for number in 1 2; do
    on $number
    systemctl start comb
done
block set-up-a-cluster 3
for number in 2 1 0; do
    on $number
    block rolling-restart
done
holds orders 1
stop

replace 'cluster trial' 'cluster trial --port 0 --json >trial.json &'
block try-it 1
until [ -s trial.json ]; do
    kill -0 $!
    sleep 0.1
done
mapfile -t followers < <(jq -r '.nodes[] | select(.role != "leader").url' trial.json)
COMB_URL="${followers[0]}"
replace localhost:6633 "${followers[0]}"
replace localhost:6634 "${followers[1]}"
replace PROCESS "$(jq '.nodes[] | select(.role == "leader").process' trial.json)"
block try-it 2
expect 19.99
