#!/bin/bash
# Drains a host of seven real processes whose disks are rate-limited, for comparison with the simulator's hardware model.
# Needs nbdkit, nbdfuse, fio, jq and /dev/fuse. DATA=SIZE changes the amount of data. See README.md here.
set -euo pipefail

dir=${1:?usage: benches/throttled.sh NEW-DIRECTORY [XSAN]}
program=${2:-$(dirname "$0")/../target/release/xsan}
readonly HOSTS=7 DISKS=4 DATA=${DATA:-864M} BYTES_PER_SECOND=2000000

mkdir "$dir"
dir=$(realpath "$dir")
servers=()
cluster=

stop() {
  if [[ -n $cluster ]]; then kill "$cluster" || true; wait "$cluster" || true; fi
  for mount in "$dir"/*.mount; do fusermount3 -uz "$mount" || true; done
  kill "${servers[@]}" || true
  wait
  rm -rf "$dir"
}
trap stop EXIT

xsan() { "$program" --admin "$dir/cluster/n$1/admin.sock" "${@:2}"; }

retry() {
  for _ in {1..600}; do
    if "$@" &>/dev/null; then return; fi
    sleep 0.5
  done
  "$@"
}

"$program" dev --dir "$dir/cluster" --processes --nodes $HOSTS --device-size 1GiB &>"$dir/cluster.out" &
cluster=$!
retry xsan $HOSTS volume create vm --size 1GiB
files=$(xsan 1 device list --output json | jq -r '.[].id')
for host in $(seq $HOSTS); do
  for number in $(seq $DISKS); do
    disk=$dir/n$host-$number
    mkdir "$disk.mount"
    nbdkit --foreground --unix "$disk.sock" --filter=log --filter=rate memory 1G \
      logfile="$disk.log" rate=100G rate-file="$dir/rate" &
    servers+=($!)
    retry test -S "$disk.sock"
    nbdfuse "$disk.mount/disk" --unix "$disk.sock" &
    servers+=($!)
    retry test -e "$disk.mount/disk"
    xsan "$host" device add "$disk.mount/disk" >/dev/null
  done
done
for device in $files; do xsan 1 device remove "$device" &>/dev/null; done

xsan 1 volume attach vm >/dev/null
fio --name=fill --ioengine=nbd --uri="nbd+unix:///vm?socket=$dir/cluster/n1/nbd.sock" --rw=write --bs=1M --size="$DATA" --end_fsync=1 >/dev/null

# nbdkit reads the file at most every 10 s, on a request.
echo $((8 * BYTES_PER_SECOND)) >"$dir/rate"
sleep 25
began=$(date '+%F %T')
xsan 1 node drain n$HOSTS &>/dev/null

# Requests of at least 64 KiB are the drain's. As in the model, its time runs from the first read to the last write.
awk -v began="$began" -v source="/n$HOSTS-" -v rate=$BYTES_PER_SECOND -v disks=$DISKS '
  function hex(text, value, at) {
    for (at = 1; at <= length(text); at++) value = value * 16 + index("0123456789abcdef", substr(text, at, 1)) - 1
    return value
  }
  $1 " " $2 < began { next }
  { split($2, clock, ":"); now = clock[1] * 3600 + clock[2] * 60 + clock[3]; bytes = hex(substr($7, 9)) }
  $4 == "Read" && bytes >= 65536 && index(FILENAME, source) {
    if (!first || now < first) first = now
    total += bytes
    if ((read[FILENAME] += bytes) > most) most = read[FILENAME]
  }
  $4 == "Write" && bytes >= 65536 && now > last { last = now }
  END {
    printf "%.0f MiB in %.1f s; bound %.1f s; the fullest disk has %.0f MiB, and needs %.1f s\n",
      total / 2^20, last - first, total / disks / rate, most / 2^20, most / rate
  }' "$dir"/*.log
