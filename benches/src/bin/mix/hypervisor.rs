//! A stand-in for libvirt on each host: a directory with libvirt's layout, and a script in place of `virsh`.

use crate::word;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use xsan_benches::process::Result;

/// Except for restarts and drills, daemons only read through it, so it also works while their writes are rejected.
const VIRSH: &str = r#"#!/bin/sh
cd "${0%/*}/etc/libvirt/qemu" || exit
run=../../../run/libvirt/qemu
case "$1 $2" in
  'list --uuid') for file in *.xml; do [ -e "$run/${file%.xml}" ] && sed -n 's/.*<uuid>\([^<]*\)<.*/\1/p' "$file"; done; exit 0 ;;
  list*) for file in *.xml; do [ -e "$file" ] && echo "${file%.xml}"; done; exit 0 ;;
  define*) cat "$3" >.defined && exec mv .defined "$(sed -n 's/^<name>\([^<]*\)<.*/\1/p' .defined).xml"; exit ;;
  nodeinfo*) exec echo 'Memory size: 67108864 KiB' ;;
  net-list*) exec printf 'lan\nxsan-drill\n' ;;
  domcapabilities* | net-create*) exit 0 ;;
esac
file=$(grep -sl "<uuid>$3<" ./*.xml)
name=$(basename "${file:-$3}" .xml)
xml=$(cat "$name.xml" 2>/dev/null) || { echo "error: failed to get domain '$3'" >&2; exit 1; }
case $1 in
  domstate) if [ -e "$run/$name" ]; then echo 'running (booted)'; else echo 'shut off (shutdown)'; fi ;;
  dumpxml) printf %s "$xml" ;;
  dominfo) echo 'Managed save: no' ;;
  domfsfreeze | domfsthaw) echo '1 filesystem(s)' ;;
  start) touch "$run/$name" ;;
  destroy) rm "$run/$name" ;;
  undefine) rm "$name.xml" ;;
  *) echo "error: unknown command '$1'" >&2; exit 1 ;;
esac
"#;

pub struct Hypervisor {
    pub root: PathBuf,
}

impl Hypervisor {
    pub fn of(dir: &Path, host: usize) -> Self {
        Self { root: dir.join(format!("hypervisor{host}")) }
    }

    pub fn install(&self) -> Result<()> {
        for dir in ["etc/libvirt/qemu", "run/libvirt/qemu", "var/lib/libvirt/qemu/nvram"] {
            fs::create_dir_all(self.root.join(dir))?;
        }
        fs::write(self.root.join("virsh"), VIRSH)?;
        Ok(fs::set_permissions(self.root.join("virsh"), PermissionsExt::from_mode(0o755))?)
    }

    /// For the daemon and the commands of its host.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let path = format!("{}:{}", word(&self.root), std::env::var("PATH").unwrap_or_default());
        vec![("PATH", path), ("XSAN_HYPERVISOR_ROOT", word(&self.root))]
    }

    pub fn definition(&self, name: &str) -> PathBuf {
        self.root.join(format!("etc/libvirt/qemu/{name}.xml"))
    }

    /// It exists while the guest runs.
    pub fn process(&self, name: &str) -> PathBuf {
        self.root.join("run/libvirt/qemu").join(name)
    }

    pub fn nvram(&self, name: &str) -> PathBuf {
        self.root.join(format!("var/lib/libvirt/qemu/nvram/{name}_VARS.fd"))
    }

    pub fn tpm(&self, uuid: &str) -> PathBuf {
        self.root.join(format!("var/lib/libvirt/swtpm/{uuid}/tpm2/tpm2-00.permall"))
    }

    /// Replaces or removes a file in one step, because a daemon may read it at any time.
    pub fn set(&self, file: &Path, content: Option<&[u8]>) -> Result<()> {
        let Some(content) = content else {
            return if file.exists() { Ok(fs::remove_file(file)?) } else { Ok(()) };
        };
        let new = self.root.join("new");
        fs::write(&new, content)?;
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        Ok(fs::rename(new, file)?)
    }

    /// Removes a guest with its files.
    pub fn undefine(&self, name: &str, uuid: &str) -> Result<()> {
        let files = [self.definition(name), self.process(name), self.nvram(name), self.tpm(uuid)];
        files.iter().try_for_each(|file| self.set(file, None))
    }
}
