#!/bin/bash
# Runs a mount whose master and worker appear to be on another host. Use it as a peer in `efc-bench`
# to measure the cost of encryption:
#
#   efc-bench --tests seq,small --rounds 5 --phases cold,warm,hot \
#     --peer 'clear=bench/two-hosts.sh clear {datadir} {mountpoint} {cachedir}' \
#     --peer 'tls=bench/two-hosts.sh tls {datadir} {mountpoint} {cachedir}'
#
# The mode `replaced` is like `tls`, but continuously rotates the authority and all certificates.
# The cluster runs in its own network namespace, connected by a veth pair. efc-bench passes the path
# of the program in the variable EFC.
set -euo pipefail
mode=$1 data=$2 mountpoint=$3 dir=$4
efc=${EFC:-efc}
name=efcb$$

cleanup() {
  # Use SIGKILL, because after SIGTERM a worker would wait for its clients.
  kill -KILL $(jobs -p) 2>/dev/null || true
  wait
  ip link del "$name" 2>/dev/null || true
  ip netns del "$name" 2>/dev/null || true
}
trap cleanup EXIT
trap 'exit 143' TERM INT

issue() {
  for role in master worker client; do
    "$efc" pki issue "$role" "$role" --authority "$1" --to "$dir/$role" >/dev/null
  done
}

# Rotates the authority in a loop, following the procedure in docs/guides/security.md.
replace() {
  cd "$dir"
  while sleep 1; do
    "$efc" pki init new >/dev/null
    cp new/ca.crt new.crt
    cat authority/ca.crt new.crt >both.crt
    cp both.crt authority/ca.crt
    issue authority
    cp both.crt new/ca.crt
    issue new
    cp new.crt new/ca.crt
    issue new
    rm -r authority
    mv new authority
  done
}

ip netns add "$name"
ip link add "$name" type veth peer name "${name}n" netns "$name"
ip addr add 10.231.0.1/24 dev "$name"
ip link set "$name" up
ip -n "$name" addr add 10.231.0.2/24 dev "${name}n"
ip -n "$name" link set "${name}n" up
ip -n "$name" link set lo up

case $mode in
  clear) master=--insecure worker=--insecure client=insecure ;;
  tls | replaced)
    "$efc" pki init "$dir/authority" >/dev/null
    issue "$dir/authority"
    master=--pki=$dir/master worker=--pki=$dir/worker client=pki=$dir/client
    ;;
  *) echo "usage: two-hosts.sh clear|tls|replaced DATA MOUNTPOINT DIR" >&2; exit 2 ;;
esac

inside() { exec nsenter --net="/run/netns/$name" "$efc" "$@"; }
inside master --node-id 1 --data-dir "$dir/m" --listen 10.231.0.2:7480 "$master" >"$dir/master.log" 2>&1 &
inside worker --master 10.231.0.2:7480 --listen 10.231.0.2:7100 --cache-memory 2GiB --allow-local-sources "$worker" >"$dir/worker.log" 2>&1 &
until grep -q '"data"' "$dir/worker.log"; do
  [ "$(jobs -rp | wc -l)" = 2 ] || { cat "$dir"/*.log >&2; exit 1; }
  sleep 0.1
done
[ "$mode" = replaced ] && replace &
"$efc" mount "file://$data" "$mountpoint" -f -o "master=10.231.0.2:7480,$client" &
wait $!
