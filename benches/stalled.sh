#!/bin/bash
# Stalls one of the two disks of a host for 30 s under guests, on six real processes, and prints their longest wait.
# Needs nbdkit, nbdfuse, fio, jq and /dev/fuse. DEPTH=N makes them keep N requests outstanding, without pauses. See README.md here.
set -euo pipefail

dir=${1:?usage: benches/stalled.sh NEW-DIRECTORY [XSAN]}
program=${2:-$(dirname "$0")/../target/release/xsan}

mkdir "$dir"
dir=$(realpath "$dir")
declare -A disks
cluster=

stop() {
  kill -CONT "${disks[@]}" || true
  kill "$cluster" || true
  wait "$cluster" || true
  for mount in "$dir"/*.mount; do fusermount3 -uz "$mount" || umount -l "$mount" || true; done
  # nbdkit would wait for its client, and nbdfuse does not always exit after a lazy unmount.
  for job in $(jobs -p); do kill -KILL "$job" || true; done
  wait
  rm -rf "$dir"
}
trap stop EXIT

xsan() { "$program" --admin "$dir/cluster/$1/admin.sock" "${@:2}"; }
is_settled() { xsan n1 status --output json | jq -e '.health == "ok" and .jobs == []'; }
retry() { for _ in {1..240}; do "$@" &>/dev/null && return || sleep 0.5; done && "$@"; }

"$program" dev --dir "$dir/cluster" --processes --nodes 6 --device-size 1GiB &>"$dir/cluster.out" &
cluster=$!
guests=(fio --ioengine=nbd --thread --group_reporting --size=32M --output-format=json --output="$dir/fio.json")
volumes=()
for name in vm{1..8}; do
  retry xsan n1 volume create "$name" --size 32MiB
  volumes+=("--name=$name" "--uri=nbd+unix:///$name?socket=$dir/cluster/n1/nbd.sock")
done
for host in n1 n2; do
  mkdir "$dir/$host.mount"
  nbdkit --foreground --unix "$dir/$host.sock" memory 1G &
  disks[$host]=$!
  retry test -S "$dir/$host.sock"
  nbdfuse "$dir/$host.mount/disk" --unix "$dir/$host.sock" &
  retry test -e "$dir/$host.mount/disk"
  xsan "$host" device add "$dir/$host.mount/disk" >/dev/null
done
# The rebalance begins once the map has been stable for 2 s.
sleep 5
"${guests[@]}" --rw=write --bs=1M --end_fsync=1 "${volumes[@]}"

load=(--thinktime=30ms)
[[ -z ${DEPTH:-} ]] || load=("--iodepth=$DEPTH")
for host in n2 n1; do
  retry is_settled
  "${guests[@]}" --rw=randrw --bssplit=4k/95:256k/5 "${load[@]}" --fsync=8 --time_based --runtime=38 "${volumes[@]}" &
  sleep 3
  kill -STOP "${disks[$host]}"
  sleep 30
  offline=$(xsan n3 device list --output json | jq 'map(select(.missing)) | length')
  kill -CONT "${disks[$host]}"
  wait $!
  longest=$(sed -n '/^{/,$p' "$dir/fio.json" | jq '.jobs[0] | [.read, .write, .sync | .lat_ns.max] | max / 1e6 | round')
  echo "a disk of $host stalled (the guests run on n1): longest wait $longest ms, disks offline: $offline"
done
echo "hosts marked down: $(xsan n3 events --output json | grep -c 'and is down' || true)"
