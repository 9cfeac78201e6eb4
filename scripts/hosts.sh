# Hosts on one machine, each with its own XSAN and libvirt daemons. They are numbered from 1 to 9. Sourced after lib.sh, never run.
# shellcheck shell=bash
PATH=$PATH:/usr/sbin:/sbin
namespace=() daemon=()

# prepare_hosts NAME: installs libvirt, builds the program, and creates $run.
prepare_hosts() {
  ((EUID == 0)) || die "this test needs root"
  [[ $(uname -m) == x86_64 ]] || die "this test needs x86-64"
  ensure_packages libvirtd:libvirt-daemon /usr/share/doc/libvirt-daemon-driver-qemu:libvirt-daemon-driver-qemu virsh:libvirt-clients jq:jq ip:iproute2 pkill:procps swtpm_setup:swtpm-tools
  ensure_packages pkg-config:pkg-config /usr/include/libvirt/libvirt.h:libvirt-dev
  build_xsan release --features libvirt
  run=$(mktemp -d "${TMPDIR:-/var/tmp}/xsan-$1.XXXXXX")
  trap 'rm -rf --one-file-system "$run"' EXIT
  chmod 755 "$run"
  mkdir "$run/bin"
  cp "$XSAN" "$run/bin/xsan"
  export run PATH=$run/bin:$PATH
}

# isolated COMMAND...: runs it as process 1 of new namespaces. All processes and mounts end with it.
isolated() { unshare --mount --net --pid --fork --kill-child --mount-proc sh -c 'ip link add name lan up type bridge && exec "$@"' sh "$@"; }

# run_scenarios [SCENARIO...]: runs the calling script for each of these, or of $scenarios, with new hosts.
# shellcheck disable=SC2154
run_scenarios() {
  (($# > 0)) || set -- "${scenarios[@]}"
  for scenario; do
    [[ " ${scenarios[*]} " == *" $scenario "* ]] || die "the scenarios are: ${scenarios[*]}"
    rm -rf --one-file-system "$run"/h?
    isolated "$0" "$scenario"
  done
}

# on HOST COMMAND...
on() { nsenter --target "${namespace[$1]}" --mount --uts --net "${@:2}"; }
fail() {
  tail -n 15 "$run"/h?/{xsan,resume}.log "$run"/h?/var/log/libvirt/qemu/*.log "$run/console" 2>/dev/null || true
  on 1 xsan health || true
  die "$*"
}
must() { "$@" >"$run/output" 2>&1 || fail "$*: $(cat "$run/output")"; }
eventually() {
  local end=$((SECONDS + 180))
  until "$@" >"$run/output" 2>&1; do
    ((SECONDS < end)) || fail "$*: $(cat "$run/output")"
    sleep 0.2
  done
}
start_daemon() {
  nsenter --target "${namespace[$1]}" --mount --uts --net xsan node run --config /var/lib/xsan/xsan.toml >>"$run/h$1/xsan.log" 2>&1 &
  daemon[$1]=$!
}
kill_daemon() {
  kill -KILL "${daemon[$1]}"
  wait "${daemon[$1]}" 2>/dev/null || true
}
is_up() { on "$2" xsan node list --output json | jq -e ".[] | select(.name == \"h$1\" and .state == \"up\")"; }

# signal_host HOST SIGNAL: signals all its processes.
signal_host() { pkill "-$2" --ns "${namespace[$1]}" --nslist uts; }

# power_on HOST: it has its own name, boot ID, address, /run, /var, /dev/shm and /etc. Only /var and /etc outlast it.
power_on() {
  local dir=$run/h$1 place
  unshare --mount --uts --net sleep infinity &
  namespace[$1]=$!
  disown
  eventually grep -qx sleep "/proc/${namespace[$1]}/comm"
  ip link add name "h$1-${namespace[$1]}" up master lan type veth peer name eth0 address "02:00:00:00:00:0$1" netns "${namespace[$1]}"
  must on "$1" sh -c "hostname h$1 && ip address add 10.0.0.$1/24 dev eth0 && ip link set eth0 up && ip link set lo up"
  must on "$1" mount -t overlay none -o "lowerdir=/etc,upperdir=$dir/etc,workdir=$dir/work" /etc
  rm -rf "$dir/run" && mkdir "$dir/run"
  cat /proc/sys/kernel/random/uuid >"$dir/run/boot_id"
  must on "$1" mount --bind "$dir/run/boot_id" /proc/sys/kernel/random/boot_id
  must on "$1" mount -t tmpfs none /dev/shm
  # libvirt would probe QEMU again for each call if only root could use KVM.
  [[ ! -e /dev/kvm ]] || { install -m 0 /dev/null "$dir/run/kvm" && must on "$1" mount --bind "$dir/run/kvm" /dev/kvm; }
  for place in run var/lib var/log var/cache; do must on "$1" mount --bind "$dir/$place" "/$place"; done
}

# boot_host HOST [PEER]: a new host joins the cluster of PEER, or creates one.
boot_host() {
  local dir=$run/h$1 peer=${2:-$1} how=(cluster init)
  mkdir -p "$dir"/{var/lib,var/log/libvirt/qemu,var/cache,etc/libvirt/hooks/qemu.d,work}
  install "$ROOT/packaging/libvirt-hook" "$dir/etc/libvirt/hooks/qemu.d/xsan"
  printf 'host_uuid = "%s"\nauth_unix_rw = "none"\nauth_unix_ro = "none"\n' "$(cat /proc/sys/kernel/random/uuid)" >"$dir/etc/libvirt/libvirtd.conf"
  { cat /etc/passwd && echo 'libvirt-qemu:x:64055:64055::/:/bin/false'; } >"$dir/etc/passwd"
  { cat /etc/group && echo 'libvirt-qemu:x:64055:'; } >"$dir/etc/group"
  power_on "$1"
  ((peer == $1)) || how=(node join "$(on "$peer" xsan cluster token --output json | jq -r .token)" --peer "10.0.0.$peer:7400")
  must on "$1" xsan "${how[@]}" --address "10.0.0.$1:7400" --device-size 1GiB --no-start
  start_daemon "$1"
  eventually is_up "$1" "$peer"
}

# start_libvirt HOST [SETTING...]: the settings are further lines of qemu.conf.
start_libvirt() {
  printf '%s\n' 'user = "libvirt-qemu"' 'group = "libvirt-qemu"' 'namespaces = []' 'cgroup_controllers = []' 'security_driver = "none"' \
    'stdio_handler = "file"' 'swtpm_user = "root"' 'swtpm_group = "root"' "${@:2}" | on "$1" tee /etc/libvirt/qemu.conf >/dev/null
  must on "$1" mkdir -p /var/lib/swtpm-localca
  on "$1" libvirtd >"$run/h$1/libvirtd.log" 2>&1 &
  eventually on "$1" virsh list
}
