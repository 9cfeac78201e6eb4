# Builds a small Linux guest in $run, with the distribution's kernel in $kernel. Sourced after lib.sh, never run.
# shellcheck shell=bash disable=SC2154 # The caller sets both.

# add PROGRAM...: copies programs and their libraries to the guest.
add() {
  local program
  for program; do
    install -D "$(command -v "$program")" "$run/tree/usr/bin/${program##*/}"
    { ldd "$(command -v "$program")" 2>/dev/null | grep -o '/[^ ]*' || true; } | xargs -r cp -L --parents -t "$run/tree"
  done
}

# The distribution's kernel is only unpacked.
unpack_kernel() {
  local meta=linux-image-cloud-amd64 image packages
  ! grep -qsE '^ID(_LIKE)?=.*ubuntu' /etc/os-release || meta=linux-image-virtual
  meta=${XSAN_KERNEL:-$meta}
  image=$(apt-cache depends "$meta" | tail -n +2 | grep -o -m 1 'linux-image-[0-9].*') || die "apt knows no $meta" "Run apt-get update."
  mapfile -t packages < <(apt-cache depends "$image" | grep -oE 'linux-(modules|binary)-[0-9].*')
  (cd "$run" && apt-get -qq download "$image" "${packages[@]}" 2>/dev/null) || die "cannot download $image" "Run apt-get update."
  for image in "$run"/*.deb; do dpkg-deb --extract "$image" "$run/kernel"; done
  [[ -e $run/kernel/lib/modules ]] || ln -s usr/lib "$run/kernel/lib"
  depmod --basedir "$run/kernel" "$(ls "$run/kernel/lib/modules")"
  mv "$run/kernel" "$kernel"
}

# pack_initramfs INIT [MODULE...]: writes $run/initrd, with busybox, what was added, and the modules in the order of their loading.
pack_initramfs() {
  local module
  [[ -e $kernel ]] || unpack_kernel
  mkdir -p "$run/tree"/{bin,modules}
  add busybox
  mv "$run/tree/usr/bin/busybox" "$run/tree/bin/"
  cp "$1" "$run/tree/init"
  modprobe --dirname "$kernel" --set-version "$(ls "$kernel/lib/modules")" --config /dev/null --all --show-depends \
    virtio_pci virtio_blk "${@:2}" 2>/dev/null | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' >"$run/modules" || true
  while read -r module; do
    case $module in
      *.xz) xz -dc "$module" ;;
      *.zst) zstd -dc "$module" ;;
      *) cat "$module" ;;
    esac >"$run/tree/modules/$(printf %02d "$(find "$run/tree/modules" | wc -l)")-$(basename "${module%.ko*}").ko"
  done <"$run/modules"
  (cd "$run/tree" && find . | busybox cpio -o -H newc 2>/dev/null) >"$run/initrd"
}
